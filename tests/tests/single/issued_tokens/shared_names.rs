//! Several sources with one issuer name, as two clusters from kubeadm have.

use std::{fs, path::Path};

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
const NAME_TAKEN: &str = "another source with the same issuer name";
const UNKNOWN_KEY: &str = "not among the issuer's keys";
const UNTRUSTED: &str = "issuer is not trusted";

fn token_for(issuer: &Issuer, audience: &str) -> String {
    issuer.sign(&json!({ "iss": issuer.url(), "sub": SUBJECT, "aud": audience, "exp": unix_seconds() + 600.0 }))
}

fn entry(issuer: &Issuer) -> Value {
    json!({ "url": issuer.url(), "audience": AUDIENCE, "keys": issuer.key_set()["keys"] })
}

fn write_file(file: &Path, entries: &[Value]) -> Result<()> {
    Ok(fs::write(file, json!({ "issuers": entries }).to_string())?)
}

fn named_entry(issuer: &Issuer, name: &str) -> Value {
    let mut entry = entry(issuer);
    entry["name"] = json!(name);
    entry
}

async fn restart(cluster: &mut Cluster) -> Result<()> {
    cluster.stop(0).await?;
    cluster.start_member(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_flags_lock_each_other_out_until_one_states_the_name() -> Result<()> {
    let mut production = ApiServer::start(NAME).await?;
    let staging = ApiServer::start(NAME).await?;
    production.go_down();
    let mut cluster = start(NAME, &[&production.flag(AUDIENCE), &staging.flag(OTHER_AUDIENCE)])?;
    let foreign = token_for(&staging.issuer, OTHER_AUDIENCE);

    cluster.wait_for_log(0, "until another source has answered").await?;
    assert_refused(&cluster, &foreign, UNTRUSTED).await?;
    // Only staging's keys are saved so far.
    restart(&mut cluster).await?;
    assert_refused(&cluster, &foreign, UNTRUSTED).await?;

    production.publish();
    cluster.wait_for_log(0, NAME_TAKEN).await?;
    assert_refused(&cluster, &production.issuer.token(SUBJECT, HOUR), UNKNOWN_KEY).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;
    let findings = doctor(&cluster)?;
    ensure!(findings.contains("ignores token keys") && findings.contains(&staging.url), "{findings}");

    cluster.flags[0] += &format!(",name={NAME}");
    restart(&mut cluster).await?;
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
    write_file(&file, &[named_entry(&production, NAME)])?;
    let mut cluster = start(NAME, &[&format!("--oidc-issuers-file={}", file.display()), &staging.flag()])?;
    let foreign = staging.token(SUBJECT, HOUR);
    assert_accepted(&cluster, &production.token(SUBJECT, HOUR)).await?;

    fs::remove_file(&file)?;
    until_refused(&cluster, &production.token(SUBJECT, HOUR), UNKNOWN_KEY).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;
    restart(&mut cluster).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;

    write_file(&file, &[])?;
    until_accepted(&cluster, &foreign).await
}

#[tokio::test]
async fn a_new_entry_takes_over_no_flag() -> Result<()> {
    let production = Issuer::at(NAME);
    let staging = Issuer::at(NAME);
    let [own, foreign] = [&production, &staging].map(|issuer| issuer.token(SUBJECT, HOUR));
    let file = production.keys_file().with_file_name("issuers.json");
    let mut cluster = start(NAME, &[&production.flag(), &format!("--oidc-issuers-file={}", file.display())])?;

    write_file(&file, &[entry(&staging)])?;
    cluster.wait_for_log(0, NAME_TAKEN).await?;
    assert_accepted(&cluster, &own).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;

    restart(&mut cluster).await?;
    for token in [&own, &foreign] {
        assert_refused(&cluster, token, UNKNOWN_KEY).await?;
    }
    write_file(&file, &[named_entry(&staging, "staging")])?;
    until_accepted(&cluster, &own).await?;
    ensure!(!is_accepted_at(cluster.members[0].client, &foreign).await?);
    Ok(())
}

#[tokio::test]
async fn an_entry_keeps_its_name_against_a_new_one_with_a_copy_of_its_key() -> Result<()> {
    let mut production = Issuer::at(NAME);
    let staging = Issuer::at(NAME);
    let foreign = staging.token(SUBJECT, HOUR);
    let file = production.keys_file().with_file_name("issuers.json");
    write_file(&file, &[entry(&production)])?;
    let cluster = start(NAME, &[&format!("--oidc-issuers-file={}", file.display())])?;

    let mut with_copy = named_entry(&staging, NAME);
    with_copy["keys"] = json!([&production, &staging].map(|issuer| issuer.key_set()["keys"][0].clone()));
    write_file(&file, &[with_copy.clone(), entry(&production)])?;
    cluster.wait_for_log(0, NAME_TAKEN).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await?;

    production.rotate();
    production.withdraw_old_keys();
    let rotated = production.token(SUBJECT, HOUR);
    write_file(&file, &[with_copy.clone(), entry(&production)])?;
    until_accepted(&cluster, &rotated).await?;

    // An issuer without keys still has its name.
    write_file(&file, &[with_copy, json!({ "url": NAME, "audience": AUDIENCE, "keys": [] })])?;
    until_refused(&cluster, &rotated, UNKNOWN_KEY).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_entry_gains_nothing_while_an_api_server_is_silent() -> Result<()> {
    let production = ApiServer::start(NAME).await?;
    let staging = Issuer::at(NAME);
    let foreign = staging.token(SUBJECT, HOUR);
    let file = staging.keys_file().with_file_name("issuers.json");
    write_file(&file, &[entry(&staging)])?;
    production.go_down();
    let cluster = start(NAME, &[&production.flag(AUDIENCE), &format!("--oidc-issuers-file={}", file.display())])?;
    assert_refused(&cluster, &foreign, UNTRUSTED).await?;

    production.publish();
    cluster.wait_for_log(0, NAME_TAKEN).await?;
    assert_refused(&cluster, &foreign, UNKNOWN_KEY).await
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
    write_file(&file, &[entry(&production), named_entry(&listed, "listed")])?;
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
