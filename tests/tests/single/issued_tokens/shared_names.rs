//! Several sources with one issuer name, as two clusters from kubeadm have.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    issuer::{AUDIENCE, Issuer, unix_seconds},
};
use serde_json::{Value, json};

use super::{
    HOUR, SUBJECT, as_root, assert_accepted, assert_refused, doctor, is_accepted_at, site::ApiServer, start, unbind,
    until_accepted, until_refused,
};

const NAME: &str = "https://kubernetes.invalid";
const OTHER_AUDIENCE: &str = "other";
const NAME_TAKEN: &str = "an earlier source with the same issuer name";
const UNKNOWN_KEY: &str = "not among the issuer's keys";
const UNTRUSTED: &str = "issuer is not trusted";

fn token_for(issuer: &Issuer, audience: &str) -> String {
    issuer.sign(&json!({ "iss": issuer.url(), "sub": SUBJECT, "aud": audience, "exp": unix_seconds() + 600.0 }))
}

fn entry(issuer: &Issuer) -> Value {
    json!({ "url": issuer.url(), "audience": AUDIENCE, "keys": issuer.key_set()["keys"] })
}

async fn restart(cluster: &mut Cluster) -> Result<()> {
    cluster.stop(0).await?;
    cluster.start_member(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_first_source_keeps_its_name_whichever_answers_first() -> Result<()> {
    let mut production = ApiServer::start(NAME).await?;
    let staging = ApiServer::start(NAME).await?;
    production.go_down();
    let mut cluster = start(NAME, &[&production.flag(AUDIENCE), &staging.flag(OTHER_AUDIENCE)])?;
    let foreign = token_for(&staging.issuer, OTHER_AUDIENCE);

    cluster.wait_for_log(0, "until an earlier source has named its issuer").await?;
    assert_refused(&cluster, &foreign, UNTRUSTED).await?;
    // Only staging's keys are saved so far.
    restart(&mut cluster).await?;
    assert_refused(&cluster, &foreign, UNTRUSTED).await?;

    production.publish();
    until_accepted(&cluster, &production.issuer.token(SUBJECT, HOUR)).await?;
    cluster.wait_for_log(0, NAME_TAKEN).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;
    let findings = doctor(&cluster)?;
    ensure!(findings.contains("ignores token keys") && findings.contains(&staging.url), "{findings}");

    production.issuer.rotate();
    production.issuer.withdraw_old_keys();
    production.publish();
    let rotated = production.issuer.token(SUBJECT, HOUR);
    until_accepted(&cluster, &rotated).await?;

    production.go_down();
    restart(&mut cluster).await?;
    assert_accepted(&cluster, &rotated).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await
}

#[tokio::test]
async fn an_issuers_file_that_disappears_keeps_its_names() -> Result<()> {
    let production = Issuer::at(NAME);
    let staging = Issuer::at(NAME);
    let file = production.keys_file().with_file_name("issuers.json");
    fs::write(&file, json!({ "issuers": [entry(&production)] }).to_string())?;
    let mut cluster = start(NAME, &[&format!("--oidc-issuers-file={}", file.display()), &staging.flag()])?;
    let foreign = staging.token(SUBJECT, HOUR);

    fs::remove_file(&file)?;
    until_refused(&cluster, &production.token(SUBJECT, HOUR), UNKNOWN_KEY).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;
    restart(&mut cluster).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;

    fs::write(&file, json!({ "issuers": [] }).to_string())?;
    until_accepted(&cluster, &foreign).await
}

#[tokio::test]
async fn the_issuers_file_comes_first_and_a_copied_key_admits_no_other() -> Result<()> {
    let production = Issuer::at(NAME);
    let listed = Issuer::at(NAME);
    let flagged = Issuer::at(NAME);
    let file = production.keys_file().with_file_name("issuers.json");
    fs::write(&file, json!({ "issuers": [entry(&production), entry(&listed)] }).to_string())?;
    let with_copy = [&production, &flagged].map(|issuer| issuer.key_set()["keys"][0].clone());
    fs::write(flagged.keys_file(), json!({ "keys": with_copy }).to_string())?;

    let cluster = start(NAME, &[&flagged.flag(), &format!("--oidc-issuers-file={}", file.display())])?;
    let own = production.token(SUBJECT, HOUR);
    assert_accepted(&cluster, &own).await?;
    for other in [&listed, &flagged] {
        assert_refused(&cluster, &other.token(SUBJECT, HOUR), UNKNOWN_KEY).await?;
    }

    // An issuer without keys still has its name.
    fs::write(&file, json!({ "issuers": [{ "url": NAME, "audience": AUDIENCE, "keys": [] }] }).to_string())?;
    until_refused(&cluster, &own, UNKNOWN_KEY).await?;
    assert_refused(&cluster, &flagged.token(SUBJECT, HOUR), UNKNOWN_KEY).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_kind_of_source_can_have_a_name_with_its_own_bindings() -> Result<()> {
    // Discovery requires the issuer's URL to be its address, so all the others claim that URL.
    let mut discovered = ApiServer::start(NAME).await?;
    let url = discovered.url.clone();
    discovered.issuer = Issuer::at(&url);
    discovered.publish();
    let kubernetes = ApiServer::start(&url).await?;
    let [production, listed, in_file] = [(); 3].map(|()| Issuer::at(&url));

    let file = production.keys_file().with_file_name("issuers.json");
    let mut named_entry = entry(&listed);
    named_entry["name"] = json!("listed");
    fs::write(&file, json!({ "issuers": [entry(&production), named_entry] }).to_string())?;
    let flags = [
        format!("--oidc-issuers-file={}", file.display()),
        format!("{},name=kubernetes", kubernetes.flag(AUDIENCE)),
        format!("{},name=in-file", in_file.flag()),
        format!("--oidc-issuer=url={url},audience={AUDIENCE},name=discovered"),
    ];
    let cluster = start(&url, &flags.each_ref().map(String::as_str))?;
    assert_accepted(&cluster, &production.token(SUBJECT, HOUR)).await?;

    let named = [
        ("listed", &listed),
        ("kubernetes", &kubernetes.issuer),
        ("in-file", &in_file),
        ("discovered", &discovered.issuer),
    ];
    for (bound_name, bound_issuer) in named {
        as_root(&cluster, &format!("user bind web --issuer={bound_name} --subject={SUBJECT}"))?;
        until_accepted(&cluster, &bound_issuer.token(SUBJECT, HOUR)).await?;
        for (name, issuer) in named {
            let is_accepted = is_accepted_at(cluster.members[0].client, &issuer.token(SUBJECT, HOUR)).await?;
            ensure!(is_accepted == (name == bound_name), "{name} with a binding for {bound_name}");
        }
        unbind(&cluster, bound_name)?;
    }
    ensure!(!cluster.server(0)?.log().contains(NAME_TAKEN) && !doctor(&cluster)?.contains("token keys"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_api_server_that_never_answered_holds_back_only_later_sources_without_a_name() -> Result<()> {
    let kubernetes = ApiServer::start(NAME).await?;
    let [earlier, named, later] =
        ["earlier", "named", "later"].map(|host| Issuer::at(&format!("https://{host}.invalid")));
    kubernetes.go_down();
    let named_flag = format!("{},name={}", named.flag(), named.url());
    let cluster = start(earlier.url(), &[&earlier.flag(), &kubernetes.flag(AUDIENCE), &named_flag, &later.flag()])?;
    for issuer in [&named, &later] {
        as_root(&cluster, &format!("user bind web --issuer={} --subject={SUBJECT}", issuer.url()))?;
    }

    assert_accepted(&cluster, &earlier.token(SUBJECT, HOUR)).await?;
    assert_accepted(&cluster, &named.token(SUBJECT, HOUR)).await?;
    assert_refused(&cluster, &later.token(SUBJECT, HOUR), UNTRUSTED).await?;
    kubernetes.publish();
    until_accepted(&cluster, &later.token(SUBJECT, HOUR)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_audiences_of_one_issuer_work_across_a_rotation() -> Result<()> {
    const AUDIENCES: [&str; 3] = [AUDIENCE, OTHER_AUDIENCE, "third"];
    let mut server = ApiServer::start(NAME).await?;
    let from_file = format!("--oidc-issuer=url={NAME},audience=third,keys={}", server.issuer.keys_file().display());
    let cluster = start(NAME, &[&server.flag(AUDIENCE), &server.flag(OTHER_AUDIENCE), &from_file])?;
    let old_tokens = AUDIENCES.map(|audience| token_for(&server.issuer, audience));
    for token in &old_tokens {
        until_accepted(&cluster, token).await?;
    }
    ensure!(!cluster.server(0)?.log().contains(NAME_TAKEN) && !doctor(&cluster)?.contains("token keys"));

    // The new set shares no key with the old one, and the later sources are asked for it first.
    server.issuer.rotate();
    server.issuer.withdraw_old_keys();
    server.publish();
    for audience in AUDIENCES.into_iter().rev() {
        until_accepted(&cluster, &token_for(&server.issuer, audience)).await?;
    }
    for token in &old_tokens {
        until_refused(&cluster, token, UNKNOWN_KEY).await?;
    }
    ensure!(!doctor(&cluster)?.contains("token keys"));
    Ok(())
}
