//! Tests users, passwords and tokens with the real `etcdctl`. Grants and tokens from one member are valid on all
//! members.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::Cluster,
    etcdctl::Bare,
    http1,
    process::{Kind, Options, Server, root},
};
use conclave_wire::etcdserverpb as pb;
use tonic::{Request, Status};

const CANARY: &str = "canary-that-must-not-be-found";

fn run(ctl: &Bare, line: &str) -> Result<String> {
    ctl.succeed(line.split(' '), "")
}

fn assert_rejected(ctl: &Bare, line: &str, reason: &str) -> Result<()> {
    let words: Vec<_> = line.split(' ').collect();
    let printed = ctl.run(&words, "")?;
    ensure!(!printed.success && printed.errors.iter().any(|error| error.contains(reason)), "{line}: {printed:?}");
    Ok(())
}

/// Creates root and a user with read and write access to the prefix `a`.
fn users(ctl: &Bare) -> Result<()> {
    run(ctl, &format!("user add root:{CANARY}"))?;
    run(ctl, "user grant-role root root")?;
    run(ctl, "user add alice:wonder")?;
    run(ctl, "role add front")?;
    run(ctl, "role grant-permission front readwrite a --prefix")?;
    run(ctl, "user grant-role alice front")?;
    run(ctl, "auth enable").map(drop)
}

async fn token(client: &mut Client, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(client.auth.authenticate(request).await?.into_inner().token)
}

async fn get(client: &mut Client, key: &str, token: &str) -> Result<i64, Status> {
    let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let mut request = Request::new(range);
    request.metadata_mut().insert("token", token.parse().map_err(|_| Status::internal("token is not ASCII"))?);
    Ok(client.kv.range(request).await?.into_inner().count)
}

#[tokio::test]
async fn a_token_is_valid_on_every_member() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &["--bcrypt-cost=4"]).await?;
    let leader = cluster.leader().await?;
    let ctls: Vec<_> = (0..3).map(|n| Bare::new(cluster.members[(leader + n) % 3].client)).collect();
    users(&ctls[1])?;
    let mut clients = Vec::new();
    for member in &cluster.members {
        clients.push(Client::connect(&format!("http://{}", member.client)).await?);
    }
    // A change acknowledged by one member is immediately effective on all.
    for round in 0..20 {
        let (from, to) = (round % 3, (round + 1) % 3);
        let alice = token(&mut clients[from], "alice", "wonder").await?;
        get(&mut clients[to], "a", &alice)
            .await
            .with_context(|| format!("token {alice} from member {from}, used on member {to}"))?;
        let rejection = get(&mut clients[to], "b", &alice).await.expect_err("alice has no access to this key");
        ensure!(rejection.message() == "etcdserver: permission denied", "{rejection:?}");
    }
    let root = format!("--user=root:{CANARY}");
    for round in 0..10 {
        // Granted through one member, used through the next one.
        let (one, next) = (&ctls[round % 3], &ctls[(round + 1) % 3]);
        run(one, &format!("role grant-permission front write k{round} {root}"))?;
        run(next, &format!("put k{round} v --user=alice:wonder"))?;
    }
    // Recreating a user does not revive its old tokens.
    let alice = token(&mut clients[0], "alice", "wonder").await?;
    run(&ctls[0], &format!("user delete alice {root}"))?;
    run(&ctls[0], &format!("user add alice:other {root}"))?;
    for client in &mut clients {
        let rejection = get(client, "a", &alice).await.expect_err("the token belongs to the deleted user");
        ensure!(rejection.message() == "etcdserver: invalid auth token", "{rejection:?}");
    }
    Ok(())
}

/// Permissions survive a crash and a restore. Passwords and tokens never appear in the data directory, log or metrics.
#[tokio::test]
async fn permissions_survive_crashes_and_secrets_never_leak() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let log = dir.path().join("log");
    let options = Options {
        flags: vec!["--bcrypt-cost=4".into(), "--log-level=debug".into()],
        data_dir: Some(dir.path().join("data")),
        log: Some(log.clone()),
        ..Options::default()
    };
    let mut server = Server::start(Kind::Conclave, &options)?;
    users(&Bare::new(server.client))?;
    let mut client = Client::connect(&server.url()).await?;
    let alice = token(&mut client, "alice", "wonder").await?;
    get(&mut client, "a", &alice).await?;
    let root = format!("--user=root:{CANARY}");
    let saved = dir.path().join("saved");
    run(&Bare::new(server.client), &format!("snapshot save {} {root}", saved.display()))?;
    let (_, metrics) = http1::get(server.client, "/metrics")?;
    server.kill()?;
    drop(server);

    let server = Server::start(Kind::Conclave, &options)?;
    let ctl = Bare::new(server.client);
    assert_rejected(&ctl, "get a", "user name is empty")?;
    assert_rejected(&ctl, "get b --user=alice:wonder", "permission denied")?;
    run(&ctl, "get a --user=alice:wonder")?;
    // The token's idle time is unknown after a restart.
    let mut client = Client::connect(&server.url()).await?;
    let rejection = get(&mut client, "a", &alice).await.expect_err("tokens must not survive a restart");
    ensure!(rejection.message() == "etcdserver: invalid auth token", "{rejection:?}");
    drop(server);

    let random = alice.split('.').next().context("malformed token")?;
    for secret in [CANARY, random] {
        ensure!(!metrics.contains(secret), "{secret} is in the metrics");
        let found = Command::new("grep").args(["-rlaF", secret]).arg(dir.path()).output()?;
        ensure!(found.stdout.is_empty(), "{secret} is in {}", String::from_utf8_lossy(&found.stdout));
    }
    ensure!(fs::metadata(&log)?.len() > 0 && is_snapshot(&saved)?, "the log is empty or the snapshot is invalid");
    Ok(())
}

fn is_snapshot(path: &Path) -> Result<bool> {
    Ok(fs::metadata(path)?.len() > 100)
}

/// Each use of a token renews its TTL.
#[tokio::test]
async fn an_unused_token_expires() -> Result<()> {
    let options = Options { flags: vec!["--auth-token-ttl=2".into(), "--bcrypt-cost=4".into()], ..Options::default() };
    let server = Server::start(Kind::Conclave, &options)?;
    users(&Bare::new(server.client))?;
    let mut client = Client::connect(&server.url()).await?;
    let (used, remaining) =
        (token(&mut client, "alice", "wonder").await?, token(&mut client, "alice", "wonder").await?);
    let started = std::time::Instant::now();
    // A token in continuous use outlives its TTL.
    while started.elapsed().as_secs() < 4 {
        get(&mut client, "a", &used).await?;
    }
    let rejection = get(&mut client, "a", &remaining).await.expect_err("the unused token must have expired");
    ensure!(rejection.message() == "etcdserver: invalid auth token", "{rejection:?}");
    Ok(())
}

/// etcd and Conclave accept each other's tokens, so one can replace the other.
#[tokio::test]
async fn jwt_tokens_are_interchangeable_with_etcd() -> Result<()> {
    let keys = root().join("tests/testkeys");
    let key = |name: &str| keys.join(name).display().to_string();
    for (method, name) in [
        ("HS256", "rsa"),
        ("HS512", "ed"),
        ("RS256", "rsa"),
        ("RS512", "rsa"),
        ("PS256", "rsa"),
        ("PS384", "rsa"),
        ("ES256", "ec256"),
        ("ES384", "ec384"),
        ("ES512", "ec521"),
        ("EdDSA", "ed"),
    ] {
        let private = key(&format!("{name}.pem"));
        let jwt = format!("--auth-token=jwt,sign-method={method},priv-key={private}");
        let options = Options { flags: vec![jwt, "--bcrypt-cost=4".into()], ..Options::default() };
        let mut tokens = Vec::new();
        let mut clients = Vec::new();
        let mut servers = [Server::spawn(Kind::Conclave, &options)?, Server::spawn(Kind::Etcd, &options)?];
        for server in &mut servers {
            server.wait_until_ready()?;
            users(&Bare::new(server.client))?;
            let mut client = Client::connect(&server.url()).await?;
            tokens.push(token(&mut client, "alice", "wonder").await?);
            clients.push(client);
        }
        for client in &mut clients {
            for (token, signer) in tokens.iter().zip(["conclave", "etcd"]) {
                get(client, "a", token).await.with_context(|| format!("{method} token signed by {signer}"))?;
                let rejection = get(client, "b", token).await.expect_err("alice has no access to this key");
                ensure!(rejection.message() == "etcdserver: permission denied", "{method}: {rejection:?}");
            }
        }
    }
    Ok(())
}

/// The log records the user, call, keys, address and result, but no values.
#[tokio::test]
async fn the_audit_log_records_users_and_calls() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("logs/audit.log");
    let audit = [format!("--audit-log={}", path.display()), "--audit-log-calls=all".into()];
    let options = Options { flags: [&audit[..], &["--bcrypt-cost=4".into()]].concat(), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let ctl = Bare::new(server.client);
    users(&ctl)?;
    run(&ctl, &format!("put a1 {CANARY} --user=alice:wonder"))?;
    assert_rejected(&ctl, "put b1 x --user=alice:wonder", "permission denied")?;
    assert_rejected(&ctl, "get a1 --user=alice:guessed", "authentication failed")?;
    assert_rejected(&ctl, "watch b --prefix --user=alice:wonder", "watch is canceled by the server")?;
    let mut client = Client::connect(&server.url()).await?;
    let alice = token(&mut client, "alice", "wonder").await?;
    let set = |key: &'static str| {
        let put = pb::PutRequest { key: key.into(), value: CANARY.into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let nested = pb::TxnRequest { success: vec![set("a3")], ..Default::default() };
    let nested = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(nested)) };
    let mut txn = Request::new(pb::TxnRequest { success: vec![set("a2"), nested], ..Default::default() });
    txn.metadata_mut().insert("token", alice.parse()?);
    client.kv.txn(txn).await?;
    let (_, metrics) = http1::get(server.client, "/metrics")?;
    ensure!(metrics.contains("conclave_audit_lines_missing_total{reason=\"rate\"} 0"), "{metrics}");
    // Shutdown flushes the audit log.
    ensure!(server.stop()?.success(), "{}", server.log());

    let text = fs::read_to_string(&path)?;
    for secret in [CANARY, "wonder", "guessed", alice.split('.').next().context("malformed token")?] {
        ensure!(!text.contains(secret), "{secret} is in {text}");
    }
    let lines = text.lines().map(serde_json::from_str).collect::<Result<Vec<serde_json::Value>, _>>()?;
    let has = |call: &str, user: &str, description: &str, code: &str| -> Result<()> {
        let description: serde_json::Value = serde_json::from_str(description)?;
        let fits = |line: &&serde_json::Value| {
            let from = line["from"].as_str().is_some_and(|from| from.starts_with("127.0.0.1:"));
            from && line["call"] == call
                && line["user"].as_str().unwrap_or_default() == user
                && line["what"] == description
        };
        let found = lines.iter().filter(fits).find(|line| line["code"] == code);
        ensure!(found.is_some(), "{call} of {user:?}, {description}, {code} is not in\n{text}");
        Ok(())
    };
    has("etcdserverpb.Auth/UserGrantRole", "", r#"[{"user":"alice","role":"front"}]"#, "OK")?;
    has("etcdserverpb.KV/Put", "alice", r#"[{"op":"put","key":"a1"}]"#, "OK")?;
    has("etcdserverpb.KV/Put", "alice", r#"[{"op":"put","key":"b1"}]"#, "PermissionDenied")?;
    has("etcdserverpb.Auth/Authenticate", "", r#"[{"user":"alice"}]"#, "InvalidArgument")?;
    has("etcdserverpb.Watch/Watch", "alice", r#"[{"op":"range","key":"b","range_end":"c"}]"#, "PermissionDenied")?;
    let txn = r#"[{"op":"put","in":"success","key":"a2"},{"op":"put","in":"success/success","key":"a3"}]"#;
    has("etcdserverpb.KV/Txn", "alice", txn, "OK")
}
