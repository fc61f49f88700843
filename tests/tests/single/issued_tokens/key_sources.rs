//! Members follow an issuer's keys, and keep the last good ones.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::{TIMEOUT, connect_tcp},
    cluster::eventually,
    etcdctl::Bare,
    http1::Connection,
    issuer::{AUDIENCE, Issuer},
    process::{Kind, basic_flags, free_ports, run_to_end},
};
use serde_json::json;

use super::{
    HOUR, SUBJECT, assert_accepted, assert_refused, doctor, is_accepted_at, metric,
    site::{ApiServer, Site},
    start, until_accepted, until_refused,
};

const UNKNOWN_KEY: &str = "not among the issuer's keys";

#[tokio::test]
async fn a_key_file_is_followed_and_outlasted() -> Result<()> {
    let mut issuer = Issuer::new();
    let mut cluster = start(issuer.url(), &[&issuer.flag()])?;
    let old = issuer.token(SUBJECT, HOUR);
    issuer.rotate();
    let new = issuer.token(SUBJECT, HOUR);
    assert_refused(&cluster, &new, UNKNOWN_KEY).await?;

    fs::write(issuer.keys_file(), format!("\u{feff}{:#}\n", issuer.key_set()).replace('\n', "\r\n"))?;
    until_accepted(&cluster, &new).await?;
    assert_accepted(&cluster, &old).await?;
    issuer.withdraw_old_keys();
    until_refused(&cluster, &old, UNKNOWN_KEY).await?;

    fs::write(issuer.keys_file(), "{}")?;
    cluster.wait_for_log(0, "missing field `keys`").await?;
    assert_accepted(&cluster, &new).await?;
    cluster.kill(0)?;
    cluster.start_member(0).await?;
    assert_accepted(&cluster, &new).await?;
    assert_refused(&cluster, &old, UNKNOWN_KEY).await?;

    fs::write(issuer.keys_file(), r#"{"keys":[]}"#)?;
    until_refused(&cluster, &new, UNKNOWN_KEY).await
}

#[tokio::test]
async fn every_front_end_accepts_the_first_token_of_a_new_key() -> Result<()> {
    let mut issuer = Issuer::new();
    let (consul, _) = free_ports()?;
    let cluster = start(issuer.url(), &[&issuer.flag(), &format!("--listen-consul-urls=http://{consul}")])?;
    let client = cluster.members[0].client;
    let mut token_of_new_key = || {
        issuer.rotate();
        issuer.publish();
        issuer.token(SUBJECT, HOUR)
    };
    let status = |address, method: &str, path: &str, authorization: &str, body: &str| {
        let connection = Connection::new(connect_tcp(address, TIMEOUT)?);
        anyhow::Ok(connection.call(method, path, &[("Authorization", authorization)], body)?.status)
    };

    ensure!(is_accepted_at(client, &token_of_new_key()).await?);
    // The key is `web/`. The scheme may have any case.
    let range = json!({ "key": "d2ViLw==" }).to_string();
    assert_eq!(status(client, "POST", "/v3/kv/range", &format!("bearer {}", token_of_new_key()), &range)?, 200);
    assert_eq!(status(consul, "GET", "/v1/acl/token/self", &format!("Bearer {}", token_of_new_key()), "")?, 200);
    Bare::conclavectl(client)?.succeed([&format!("--user=web:{}", token_of_new_key()), "get", "web/key"], "")?;
    ensure!(!cluster.server(0)?.log().contains("refused a token"));
    Ok(())
}

#[tokio::test]
async fn a_running_member_gains_and_loses_an_issuer() -> Result<()> {
    let issuer = Issuer::new();
    let file = issuer.keys_file().with_file_name("issuers.json");
    let cluster = start(issuer.url(), &[&format!("--oidc-issuers-file={}", file.display())])?;
    let token = issuer.token(SUBJECT, HOUR);
    assert_refused(&cluster, &token, "issuer is not trusted").await?;
    ensure!(!doctor(&cluster)?.contains("token keys"));
    ensure!(cluster.server(0)?.log().matches("--oidc-issuers-file does not exist").count() == 1);

    let entry = |audience| json!({ "url": issuer.url(), "audience": audience, "keys": issuer.key_set()["keys"] });
    fs::write(&file, json!({ "issuers": [entry("former"), entry(AUDIENCE)] }).to_string())?;
    until_accepted(&cluster, &token).await?;
    fs::write(&file, json!({ "issuers": [{ "max-lifetime": "1m" }] }).to_string())?;
    cluster.wait_for_log(0, "unknown field `max-lifetime`").await?;
    fs::remove_file(&file)?;
    until_refused(&cluster, &token, UNKNOWN_KEY).await?;
    ensure!(!doctor(&cluster)?.contains("token keys"));
    Ok(())
}

#[tokio::test]
async fn keys_are_fetched_at_a_limited_rate_and_survive_a_broken_issuer() -> Result<()> {
    let (discovery, url) = Site::start().await?;
    let (keys, keys_url) = Site::start().await?;
    let mut issuer = Issuer::at(&format!("{url}/tenant/"));
    discovery.state().body = json!({ "issuer": issuer.url(), "jwks_uri": keys_url }).to_string();
    keys.state().body = issuer.key_set().to_string();
    let own_token = issuer.keys_file().with_file_name("token");
    fs::write(&own_token, "\u{feff}own-secret\r\n")?;

    let began = Instant::now();
    let flag = format!("--oidc-issuer=url={},audience={AUDIENCE},token={}", issuer.url(), own_token.display());
    let mut cluster = start(issuer.url(), &[&flag])?;
    until_accepted(&cluster, &issuer.token(SUBJECT, HOUR)).await?;
    let request = discovery.state().requests[0].clone();
    ensure!(
        request.starts_with("GET /tenant/.well-known/openid-configuration ") && request.contains("Bearer own-secret")
    );
    ensure!(!keys.state().requests[0].contains("own-secret"));

    for _ in 0..20 {
        issuer.rotate();
        assert_refused(&cluster, &issuer.token(SUBJECT, HOUR), UNKNOWN_KEY).await?;
    }
    let token = issuer.token(SUBJECT, HOUR);
    keys.state().body = issuer.key_set().to_string();
    until_accepted(&cluster, &token).await?;
    ensure!(keys.state().requests.len() as u64 <= 1 + began.elapsed().as_secs() / 5);

    for (site, body, reason) in [
        (&keys, json!({ "keys": [] }), "lists no keys"),
        (&keys, json!("x".repeat(2 << 20)), "length limit exceeded"),
        (&discovery, json!({ "issuer": url, "jwks_uri": keys_url }), "the issuer calls itself"),
    ] {
        site.state().body = body.to_string();
        cluster.stop(0).await?;
        cluster.start_member(0).await?;
        cluster.wait_for_log(0, reason).await?;
        assert_accepted(&cluster, &token).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn keys_can_come_from_another_address_than_the_issuer() -> Result<()> {
    let issuer = Issuer::at("https://login.invalid/realms/shop");
    let (keys, url) = Site::start().await?;
    keys.state().body = issuer.key_set().to_string();

    let flag = format!("--oidc-issuer=url={},audience={AUDIENCE},keys={url}/certs", issuer.url());
    let cluster = start(issuer.url(), &[&flag])?;
    // Azure gives its managed identities this lifetime.
    until_accepted(&cluster, &issuer.token(SUBJECT, 24 * HOUR + Duration::from_secs(6 * 60))).await?;
    assert_refused(&cluster, &issuer.token(SUBJECT, 26 * HOUR), "longer than max-lifetime").await?;
    ensure!(keys.state().requests.iter().all(|request| request.starts_with("GET /certs ")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_silent_issuer_delays_only_tokens_with_an_unknown_key_and_not_for_long() -> Result<()> {
    let mut server = ApiServer::start("https://kubernetes.invalid").await?;
    let cluster = start(server.issuer.url(), &[&server.flag(AUDIENCE)])?;
    let known = server.issuer.token(SUBJECT, HOUR);
    until_accepted(&cluster, &known).await?;

    server.site.state().is_silent = true;
    let answered = server.site.state().requests.len();
    server.issuer.rotate();
    let unknown = server.issuer.token(SUBJECT, HOUR);
    eventually("unanswered fetch", async || {
        ensure!(!is_accepted_at(cluster.members[0].client, &unknown).await?);
        ensure!(server.site.state().requests.len() > answered);
        Ok(())
    })
    .await?;

    // Both calls end before the fetch times out, which the member would log.
    assert_refused(&cluster, &unknown, UNKNOWN_KEY).await?;
    assert_accepted(&cluster, &known).await?;
    ensure!(!cluster.server(0)?.log().contains("cannot refresh token keys"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn metrics_and_doctor_show_missing_and_stale_keys() -> Result<()> {
    const REFRESHED: &str = "conclave_oidc_last_refresh_timestamp_seconds";
    let server = ApiServer::start("https://kubernetes.invalid").await?;
    server.go_down();
    let mut cluster = start(server.issuer.url(), &[&server.flag(AUDIENCE)])?;
    let token = server.issuer.token(SUBJECT, HOUR);

    assert_refused(&cluster, &token, "keys have not arrived").await?;
    ensure!(metric(&cluster, r#"conclave_oidc_refusals_total{cause="unknown_issuer"}"#)? > 0);
    assert_eq!(metric(&cluster, "conclave_oidc_keys")?, 0);
    assert_eq!(metric(&cluster, REFRESHED)?, 0);
    ensure!(doctor(&cluster)?.contains("has no token keys"));

    server.publish();
    eventually("refreshed keys", async || {
        ensure!(metric(&cluster, REFRESHED)? > 0);
        Ok(())
    })
    .await?;
    assert_eq!(metric(&cluster, "conclave_oidc_keys")?, 1);
    ensure!(!doctor(&cluster)?.contains("token keys"));

    server.go_down();
    cluster.stop(0).await?;
    cluster.start_member(0).await?;
    eventually("finding of stale keys", async || {
        ensure!(doctor(&cluster)?.contains("cannot refresh the token keys"));
        Ok(())
    })
    .await?;
    assert_accepted(&cluster, &token).await
}

#[test]
fn a_wrong_issuer_flag_names_its_mistake() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("key.pem"), "-----BEGIN PUBLIC KEY-----")?;
    let (client, peer) = free_ports()?;
    for (options, reason) in [
        ("url=URL", "give an audience"),
        ("url=URL,audience=URL", "give an audience"),
        ("audience=a", "either url or kubernetes"),
        ("url=URL,audience=a,key=k", "unknown option"),
        ("url=URL,audience=a,audience=b", "given twice"),
        ("url=URL,audience=a,max-lifetime=long", "positive duration"),
        ("url=URL,audience=a,keys=k,ca=c", "nothing is fetched"),
        ("url=http://issuer.invalid,audience=a,ca=absent", "only with https"),
        ("url=URL,audience=a,keys=http://keys.invalid,ca=absent", "only with https"),
        ("kubernetes=URL,audience=a,keys=k", "keys needs url"),
        ("url=URL,audience=a,name=", "must be name=value"),
        ("url=URL,audience=a,keys=absent", "absent: No such file"),
        ("url=URL,audience=a,keys=key.pem", "needs a JSON Web Key Set"),
        ("kubernetes=URL,audience=a,token=absent", "absent: No such file"),
    ] {
        let mut command = Command::new(Kind::Conclave.program()?);
        command.current_dir(&dir).args(basic_flags(&dir.path().join("data"), client, peer));
        command.arg(format!("--oidc-issuer={}", options.replace("URL", &format!("https://{client}"))));
        let output = run_to_end(command)?;
        ensure!(output.status.code() == Some(1) && output.stderr.contains(reason), "{options}: {}", output.stderr);
    }
    Ok(())
}
