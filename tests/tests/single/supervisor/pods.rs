//! What a Pod needs from `conclavectl`: its token's file, and a readiness probe.

use std::{
    fs,
    net::SocketAddr,
    process::Command,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_client::{Client, Keys, Put, admin::Access};
use conclave_tests::{
    client::wait_for_keys,
    cluster::eventually,
    etcdctl::Bare,
    http1::get,
    issuer::Issuer,
    process::{Kind, Options, Server, free_ports, run_to_end},
    proxy::Proxy,
};
use rustix::process::Signal;

use super::{Running, conclavectl, start};

const HOUR: Duration = Duration::from_secs(3_600);
/// Enough to start a few commands on a busy machine.
const SHORT_LIFE: Duration = Duration::from_secs(15);

pub(super) async fn await_probe(address: SocketAddr, expected: u16) -> Result<()> {
    eventually("the probe's status", async || {
        let (status, text) = get(address, "/")?;
        ensure!(status == expected, "{status} {text}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_probe_passes_while_a_candidate_holds_or_waits() -> Result<()> {
    let (server, client, _) = start().await?;
    let (holder_probe, waiter_probe) = free_ports()?;
    let holder_flag = format!("--ready-url=http://{holder_probe}");
    let waiter_flag = format!("--ready-url=http://{waiter_probe}");
    let _holder = Running::start(&server, &["lock", "job", "--ttl=600", &holder_flag], "sleep 600")?;
    await_probe(holder_probe, 200).await?;

    let mut missing_program = Running::spawn(&server, &["lock", "job", &waiter_flag, "--", "./missing"], "")?;
    assert_eq!(missing_program.exit_code()?, Some(127));
    Running::start(&server, &["lock", "job", &holder_flag], "true")?.wait_for_log("cannot listen").await?;

    let proxy = Proxy::start(1)?;
    proxy.set_target(server.client);
    let endpoints = format!("--endpoints={}", proxy.address);
    let _waiter = Running::start(&server, &[&endpoints, "lock", "job", "--ttl=3", &waiter_flag], "true")?;
    await_probe(waiter_probe, 200).await?;
    assert_eq!(client.list(&Keys::prefix("job/")).await?.kvs.len(), 2);

    proxy.faults.black_hole.store(true, SeqCst);
    await_probe(waiter_probe, 503).await?;
    proxy.faults.black_hole.store(false, SeqCst);
    await_probe(waiter_probe, 200).await
}

#[tokio::test]
async fn only_a_lock_with_a_probe_waits_for_a_cluster_that_is_down() -> Result<()> {
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let proxy = Proxy::start(1)?;
    proxy.set_target(server.client);
    proxy.faults.black_hole.store(true, SeqCst);
    let endpoints = format!("--endpoints={}", proxy.address);
    let lock = |password: &str, flags: &str| {
        let line = format!("{endpoints} --user=root:{password} --command-timeout=2s lock job {flags}");
        Running::start(&server, &line.split_whitespace().collect::<Vec<_>>(), "echo leading >&2; sleep 600")
    };
    let any_probe = "--ready-url=http://127.0.0.1:0";

    let (probe, _) = free_ports()?;
    let standby = lock("secret", &format!("--ready-url=http://{probe}"))?;
    let mut stopped = lock("secret", any_probe)?;
    let mut mistaken = lock("wrong", any_probe)?;
    let no_wait = format!("{any_probe} --no-wait");
    let limited = format!("{any_probe} --wait=3s");
    for mut impatient in [lock("secret", "")?, lock("secret", &no_wait)?, lock("secret", &limited)?] {
        assert_eq!(impatient.exit_code()?, Some(1));
    }
    for waiting in [&standby, &stopped, &mistaken] {
        waiting.wait_for_log("trying again").await?;
    }
    await_probe(probe, 503).await?;
    stopped.process.signal(Signal::TERM)?;
    assert_eq!(stopped.exit_code()?, None);

    proxy.faults.black_hole.store(false, SeqCst);
    standby.wait_for_log("leading").await?;
    await_probe(probe, 200).await?;
    mistaken.wait_for_log("authentication failed").await?;
    assert_eq!(mistaken.exit_code()?, Some(2));
    Ok(())
}

#[tokio::test]
async fn a_watch_follows_its_token_file() -> Result<()> {
    let mut issuer = Issuer::new();
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned(), issuer.flag()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let ctl = Bare::conclavectl(server.client)?;
    let as_root = |line: &str| ctl.succeed(["--user=root:secret"].into_iter().chain(line.split(' ')), "");
    let bind = format!("user bind app --issuer={} --subject=pod", issuer.url());
    let unbind = bind.replace("bind", "unbind");
    for line in
        ["user add app --no-password", "role add app", "role grant-permission app read key", "user grant-role app app"]
    {
        as_root(line)?;
    }

    let file = tempfile::NamedTempFile::new()?;
    let flag = format!("--token-file={}", file.path().display());
    let start_watch = || {
        Running::spawn(&server, &[&flag, "watch", "key", "--rev=1", "--", "sh", "-c", "echo $ETCD_WATCH_VALUE >&2"], "")
    };
    start_watch()?.wait_for_log("Error: cannot use the token file").await?;
    fs::write(&file, format!("\u{feff}{}\r\n", issuer.token("pod", HOUR)))?;
    assert_eq!(start_watch()?.exit_code()?, Some(2), "the first token is refused");

    as_root(&bind)?;
    let watch = start_watch()?;
    as_root("put key with-first-token")?;
    watch.wait_for_log("with-first-token").await?;

    // Removing the binding ends the stream. The member does not have the key of the renewed token.
    issuer.rotate();
    fs::write(&file, issuer.token("renewed", HOUR))?;
    as_root(&unbind)?;
    as_root("put key with-last-accepted-token")?;
    watch.wait_for_log("login failed").await?;
    as_root(&bind)?;
    watch.wait_for_log("with-last-accepted-token").await?;

    issuer.publish();
    as_root(&bind.replace("=pod", "=renewed"))?;
    as_root(&unbind)?;
    as_root("put key with-renewed-token")?;
    watch.wait_for_log("with-renewed-token").await
}

#[tokio::test]
async fn a_holder_reports_a_refused_token_once_a_minute() -> Result<()> {
    let issuer = Issuer::new();
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned(), issuer.flag()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let ctl = Bare::conclavectl(server.client)?;
    let as_root = |line: &str| ctl.succeed(["--user=root:secret"].into_iter().chain(line.split(' ')), "");
    let bind = format!("user bind app --issuer={} --subject=job", issuer.url());
    as_root("user add app --no-password")?;
    as_root("role add app")?;
    as_root("role grant-permission app --prefix readwrite job")?;
    as_root("user grant-role app app")?;
    as_root(&bind)?;

    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, issuer.token("job", HOUR))?;
    let flag = format!("--token-file={}", file.path().display());
    let began = Instant::now();
    let mut holder = Running::start(&server, &[&flag, "lock", "job"], "echo leading >&2; sleep 600")?;
    holder.wait_for_log("leading").await?;

    // The holder tries to log in until its session is about to expire.
    as_root(&bind.replace("bind", "unbind"))?;
    assert_eq!(holder.exit_code()?, Some(75));
    let log = fs::read_to_string(holder.dir.path().join("log"))?;
    let warnings = log.matches("login failed").count() as u64;
    ensure!((1..=1 + began.elapsed().as_secs() / 60).contains(&warnings), "{log}");
    Ok(())
}

#[test]
fn a_credential_file_that_cannot_work_gets_a_warning() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let file = tempfile::NamedTempFile::new()?;
    let stderr_with = |variable: &str, content: &str| -> Result<String> {
        fs::write(&file, content)?;
        let mut command = Command::new(conclavectl()?);
        command.env_clear().env(variable, file.path()).args(["--endpoints", &server.url(), "get", "key"]);
        Ok(run_to_end(command)?.stderr)
    };

    let token = Issuer::new().token("job", HOUR);
    for (content, is_token) in [
        (token.as_str(), true),
        ("sOmErAnDoMtExT.17", true),
        (&format!("{token:?}"), false),
        (&format!(r#"{{"value":{token:?}}}"#), false),
        ("ZXlKaGJHY2lPaUo=", false),
        ("null", false),
    ] {
        let stderr = stderr_with("CONCLAVECTL_TOKEN_FILE", content)?;
        ensure!(stderr.contains("holds no JWT") != is_token, "{content}: {stderr}");
    }

    let stderr = stderr_with("CONCLAVECTL_PASSWORD_FILE", "secret")?;
    ensure!(stderr.contains("not used without a user"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn a_standby_is_ready_only_once_it_could_lead() -> Result<()> {
    let issuer = Issuer::new();
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned(), issuer.flag()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let root = conclave_client::Options::new([server.url()]).user("root", "secret").connect().await?;
    let binding = issuer.role("pod", "app");
    root.admin().add_user("app", None).await?;
    root.admin().add_role("app").await?;
    root.admin().grant_permission("app", Access::Readwrite, Keys::prefix("web")).await?;
    root.admin().grant_role("app", "app").await?;
    let holder = Running::start(&server, &["--user=root:secret", "lock", "web-leader"], "echo leading >&2; sleep 600")?;
    holder.wait_for_log("leading").await?;

    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, issuer.token("pod", HOUR))?;
    let login = format!("--endpoints={} --token-file={}", server.url(), file.path().display());
    let lock = |rest: &str| {
        let line = format!("{login} lock web-leader {rest}");
        Running::spawn(&server, &line.split(' ').collect::<Vec<_>>(), "")
    };
    let (probe, other_probe) = free_ports()?;
    let register = format!("-- {} {login} service register", conclavectl()?.display());

    // The subject is not bound yet.
    let standby = lock(&format!("--ready-url=http://{probe} {register} web 127.0.0.1:1 -- true"))?;
    let mut stopped = lock("true")?;
    for mut impatient in [lock("--no-wait true")?, lock("--wait=1s true")?] {
        assert_eq!(impatient.exit_code()?, Some(2));
    }
    stopped.wait_for_log("login failed").await?;
    stopped.process.signal(Signal::TERM)?;
    assert_eq!(stopped.exit_code()?, None);
    standby.wait_for_log("login failed").await?;
    assert!(!matches!(get(probe, "/"), Ok((200, _))));

    root.admin().add_role(&binding).await?;
    root.admin().grant_role("app", &binding).await?;
    await_probe(probe, 200).await?;
    assert_eq!(root.list(&Keys::prefix("web/")).await?.kvs, []);

    for (arguments, code, error) in [
        ("web 127.0.0.1:1 -- ./missing", 127, "cannot run"),
        ("other 127.0.0.1:1 -- true", 1, "permission denied"),
        ("web 0.0.0.0:1 -- true", 128, "own address"),
        ("web 127.0.0.1:1 --typo -- true", 1, "unknown flag"),
    ] {
        let mut broken = lock(&format!("--ready-url=http://{other_probe} {register} {arguments}"))?;
        broken.wait_for_log(error).await?;
        assert_eq!(broken.exit_code()?, Some(code), "{arguments}");
    }
    Ok(())
}

/// Starts a member on which the subject `job` may take locks. Returns a client of `root`.
async fn start_for_jobs(issuer: &Issuer) -> Result<(Server, Client)> {
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned(), issuer.flag()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let root = conclave_client::Options::new([server.url()]).user("root", "secret").connect().await?;
    let binding = issuer.role("job", "app");
    root.admin().add_user("app", None).await?;
    for role in ["app", &binding] {
        root.admin().add_role(role).await?;
        root.admin().grant_role("app", role).await?;
    }
    root.admin().grant_permission("app", Access::Readwrite, Keys::prefix("deploy")).await?;
    Ok((server, root))
}

async fn await_refusal(server: &Server, token: &str) -> Result<()> {
    let client = conclave_client::Options::new([server.url()]).token(token).connect().await?;
    eventually("a refused token", async || {
        let read = client.get("deploy").await;
        ensure!(read.is_err_and(|error| error.to_string().contains("invalid auth token")));
        Ok(())
    })
    .await
}

/// Whether a program's marker exists, for which the next program would wait.
fn has_marker(server: &Server) -> Result<bool> {
    let leases = Bare::conclavectl(server.client)?.succeed(["--user=root:secret", "lease", "list"], "")?;
    Ok(leases.lines().any(|line| line.starts_with("7fff")))
}

#[tokio::test]
async fn jobs_hold_and_wait_for_longer_than_their_token_lasts() -> Result<()> {
    let issuer = Issuer::new();
    let (server, root) = start_for_jobs(&issuer).await?;
    let token = issuer.token("job", SHORT_LIFE);
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, &token)?;
    let from_file = format!("--token-file={}", file.path().display());
    let fixed = format!("--auth-jwt-token={token}");

    let script = "echo leading >&2; until test -e done; do sleep 0.1; done";
    let holder = Running::start(&server, &[&from_file, "lock", "deploy"], script)?;
    holder.wait_for_log("leading").await?;
    let mut evicted = Running::start(&server, &[&fixed, "lock", "deploy"], "true")?;
    wait_for_keys(&root, "deploy/", 2).await?;
    let patient = Running::start(&server, &[&from_file, "lock", "deploy"], "true")?;
    let limited = Running::start(&server, &[&fixed, "lock", "deploy", "--wait=1h"], "true")?;
    eventually("three waiters", async || {
        let queue = root.participants("deploy", 0).await?;
        // `--wait` first tries a key of another format, which it withdraws.
        ensure!(queue.iter().filter(|kv| kv.key.ends_with(format!("/{:x}", kv.lease).as_bytes())).count() == 4);
        Ok(())
    })
    .await?;

    await_refusal(&server, &token).await?;
    ensure!(!has_marker(&server)?, "the holder can no longer revoke its marker");
    let queue = root.participants("deploy", 0).await?;
    root.delete(&Keys::one(queue[1].key.clone())).await?;
    assert_eq!(evicted.exit_code()?, Some(1), "a waiter that has lost its place must not run");

    fs::write(holder.dir.path().join("done"), "")?;
    for mut job in [holder, patient, limited] {
        let code = job.exit_code()?;
        let log = fs::read_to_string(job.dir.path().join("log"))?;
        ensure!(code == Some(0) && !log.contains("login failed"), "{code:?}: {log}");
    }
    assert_eq!(root.participants("deploy", 0).await?, []);
    Ok(())
}

#[tokio::test]
async fn a_holder_has_a_marker_while_its_token_file_is_valid() -> Result<()> {
    let issuer = Issuer::new();
    let (server, _) = start_for_jobs(&issuer).await?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, issuer.token("job", HOUR))?;
    let flag = format!("--token-file={}", file.path().display());
    let holder = Running::start(&server, &[&flag, "lock", "deploy"], "echo leading >&2; sleep 600")?;
    holder.wait_for_log("leading").await?;
    assert!(has_marker(&server)?);

    for (life, is_expected) in [(Duration::ZERO, false), (HOUR, true)] {
        fs::write(&file, issuer.token("job", life))?;
        eventually("the marker's change", async || {
            ensure!(has_marker(&server)? == is_expected);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_waiting_job_outlasts_the_key_of_its_token() -> Result<()> {
    let mut issuer = Issuer::new();
    let (server, root) = start_for_jobs(&issuer).await?;
    let lease = root.grant_lease(HOUR).await?;
    root.transaction().then(Put::new(format!("deploy/{lease:x}"), "").lease(lease)).commit().await?;
    let token = issuer.token("job", HOUR);
    let mut job = Running::start(&server, &[&format!("--auth-jwt-token={token}"), "lock", "deploy"], "exit 4")?;
    wait_for_keys(&root, "deploy/", 2).await?;

    issuer.rotate();
    issuer.withdraw_old_keys();
    await_refusal(&server, &token).await?;
    root.revoke_lease(lease).await?;
    assert_eq!(job.exit_code()?, Some(4));
    Ok(())
}
