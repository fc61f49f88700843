//! Members follow an issuer's keys, and keep the last good ones.

use std::{
    fs,
    process::Command,
    sync::{Arc, Mutex, MutexGuard},
    time::Instant,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    issuer::{AUDIENCE, Issuer},
    process::{Kind, basic_flags, free_ports, run_to_end},
};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::{HOUR, SUBJECT, assert_accepted, assert_refused, start, until_accepted, until_refused};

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
async fn a_running_member_gains_and_loses_an_issuer() -> Result<()> {
    let issuer = Issuer::new();
    let file = issuer.keys_file().with_file_name("issuers.json");
    let cluster = start(issuer.url(), &[&format!("--oidc-issuers-file={}", file.display())])?;
    let token = issuer.token(SUBJECT, HOUR);
    assert_refused(&cluster, &token, "issuer is not trusted").await?;
    ensure!(cluster.server(0)?.log().matches("--oidc-issuers-file does not exist").count() == 1);

    let entry = |audience| json!({ "url": issuer.url(), "audience": audience, "keys": issuer.key_set()["keys"] });
    fs::write(&file, json!({ "issuers": [entry("former"), entry(AUDIENCE)] }).to_string())?;
    until_accepted(&cluster, &token).await?;
    fs::write(&file, json!({ "issuers": [{ "max-lifetime": "1m" }] }).to_string())?;
    cluster.wait_for_log(0, "unknown field `max-lifetime`").await?;
    fs::remove_file(&file)?;
    until_refused(&cluster, &token, "issuer is not trusted").await
}

/// A web server that gives the same response to every request.
#[derive(Clone, Default)]
struct Site(Arc<Mutex<SiteState>>);

#[derive(Default)]
struct SiteState {
    body: String,
    /// The head of each request.
    requests: Vec<String>,
}

impl Site {
    async fn start() -> Result<(Self, String)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let site = Self::default();
        tokio::spawn(site.clone().serve(listener));
        Ok((site, url))
    }

    fn state(&self) -> MutexGuard<'_, SiteState> {
        self.0.lock().expect("no holder panics")
    }

    async fn serve(self, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while stream.read_line(&mut head).await.is_ok_and(|length| length > "\r\n".len()) {}
            self.state().requests.push(head);

            let response = format!("HTTP/1.0 200 OK\r\n\r\n{}", self.state().body);
            // The member hangs up on a response that is too long.
            let _ = stream.write_all(response.as_bytes()).await;
        }
    }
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
