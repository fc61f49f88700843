//! A password file that gets the new password before or after the cluster, as a mounted Secret does, or that ends
//! with a line end.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use conclave_client::{Client, Keys, Session, SessionOptions};
use conclave_tests::{
    cluster::eventually,
    delay::delay,
    http1::get,
    process::{Kind, Options, Server, run_to_end},
};
use rustix::process::Signal;

use super::{Running, conclavectl};

fn start_with_file(server: &Server, file: &Path, args: &[&str], script: &str) -> Result<Running> {
    let args = [&["--context=c", "--command-timeout=30s"], args, &["--", "sh", "-c", script]].concat();
    Running::with_context(server, &args, "", &format!("user = 'app'\npassword-file = {file:?}"))
}

#[tokio::test]
async fn running_commands_wait_for_their_password_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned()];
    let mut options = Options { flags, data_dir: Some(dir.path().join("data")), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let root = conclave_client::Options::new([server.url()]).user("root", "secret").connect().await?;
    root.admin().add_user("app", Some("old")).await?;
    root.admin().grant_role("app", "root").await?;
    root.put("watched", "before").await?;

    let file = dir.path().join("password");
    let rotated = dir.path().join("rotated");
    let script = format!("echo started >&2; if test -e {rotated:?}; then echo resumed >&2; fi");
    let watch = ["watch", "watched", "--rev=1"];
    let cron = ["cron", "c", "* * * * * *"];
    fs::write(&file, "wrong")?;
    for args in [watch, cron] {
        assert_eq!(start_with_file(&server, &file, &args, &script)?.exit_code()?, Some(2), "{args:?}");
    }

    fs::write(&file, "old")?;
    let watch = start_with_file(&server, &file, &watch, &script)?;
    let cron = start_with_file(&server, &file, &cron, &script)?;
    let register = ["service", "register", "web", "127.0.0.1:1", "--no-wait"];
    let login = ["--user=app", &format!("--password-file={}", file.display()), "--command-timeout=30s"];
    let service = Running::start(&server, &[&login[..], &register].concat(), "sleep 600")?;
    watch.wait_for_log("started").await?;
    cron.wait_for_log("started").await?;
    service.wait_for_log("Registered").await?;

    // The restart ends the streams that were opened with the old password.
    let record = root.list(&Keys::prefix("web/")).await?.kvs[0].clone();
    root.admin().change_password("app", "new").await?;
    root.revoke_lease(record.lease).await?;
    server.kill()?;
    options.addresses = Some((server.client, server.peer));
    let _restarted = Server::start(Kind::Conclave, &options)?;
    for command in [&watch, &cron, &service] {
        command.wait_for_log("authentication failed").await?;
    }

    fs::write(&file, "new\r\n")?;
    fs::write(&rotated, "")?;
    eventually("the instance", async || {
        ensure!(root.list(&Keys::prefix("web/")).await?.kvs.len() == 1);
        Ok(())
    })
    .await?;
    root.put("watched", "after").await?;
    watch.wait_for_log("resumed").await?;
    cron.wait_for_log("resumed").await
}

#[tokio::test]
async fn the_old_password_serves_until_the_cluster_has_the_new_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned()];
    let mut options = Options { flags, data_dir: Some(dir.path().join("data")), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let root = conclave_client::Options::new([server.url()]).user("root", "secret").connect().await?;
    root.admin().add_user("app", Some("old-password")).await?;
    root.admin().grant_role("app", "root").await?;
    let holder = Running::start(&server, &["--user=root:secret", "lock", "job"], "echo leading >&2; sleep 600")?;
    holder.wait_for_log("leading").await?;
    root.put("watched", "first-event").await?;

    let file = dir.path().join("password");
    fs::write(&file, "old-password")?;
    let nested =
        format!("lock job -- {} --context=c service register web 127.0.0.1:1 --no-wait", conclavectl()?.display());
    let script = "env | grep -q old-password || echo clean environment >&2; sleep 600";
    let standby = start_with_file(&server, &file, &nested.split(' ').collect::<Vec<_>>(), script)?;
    let watch = start_with_file(&server, &file, &["watch", "watched", "--rev=1"], "echo $ETCD_WATCH_VALUE >&2")?;
    standby.wait_for_log("Waiting for").await?;
    watch.wait_for_log("first-event").await?;

    fs::write(&file, "new-password")?;
    holder.process.signal(Signal::TERM)?;
    standby.wait_for_log("Registered").await?;
    standby.wait_for_log("clean environment").await?;

    // Setting the same password revokes the watch's token, and the restart ends its stream.
    root.admin().change_password("app", "old-password").await?;
    server.kill()?;
    options.addresses = Some((server.client, server.peer));
    let _restarted = Server::start(Kind::Conclave, &options)?;
    eventually("a write", async || Ok(root.put("watched", "second-event").await?)).await?;
    watch.wait_for_log("second-event").await
}

async fn start_with_password(password: &str) -> Result<(Server, Client)> {
    let flags = vec!["--initial-root-password=secret".to_owned(), "--bcrypt-cost=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let root = conclave_client::Options::new([server.url()]).user("root", "secret").connect().await?;
    root.admin().add_user("app", Some(password)).await?;
    root.admin().grant_role("app", "root").await?;
    Ok((server, root))
}

async fn connect_with_file(server: &Server, file: &Path) -> Result<Client> {
    let file = file.to_owned();
    let read = move || fs::read_to_string(&file).unwrap_or_default();
    Ok(conclave_client::Options::new([server.url()]).user_with("app", read).connect().await?)
}

fn refused_logins(server: &Server) -> Result<u64> {
    let (_, page) = get(server.client, "/metrics")?;
    let parts = ["grpc_server_handled_total", "\"Authenticate\"", "\"InvalidArgument\""];
    let series = page.lines().find(|line| parts.iter().all(|part| line.contains(part)));
    Ok(series.and_then(|line| line.rsplit(' ').next()).map_or(Ok(0), str::parse)?)
}

/// A file, and the passwords that a client tries for it. The Go and Python packages test the same files.
#[derive(serde::Deserialize)]
struct Case {
    file: String,
    passwords: Vec<String>,
}

fn cases() -> Result<Vec<Case>> {
    Ok(serde_json::from_str(include_str!("../../../../clients/passwords.json"))?)
}

/// Returns a file's text, the stored password, the number of refusals, and whether the login succeeds.
fn logins() -> Result<Vec<(String, String, u64, bool)>> {
    let mut logins = Vec::new();
    for Case { file, passwords } in cases()?.into_iter().filter(|case| !case.passwords.is_empty()) {
        logins.push((file.clone(), "other".to_owned(), passwords.len() as u64, false));
        logins.extend((0..).zip(passwords).map(|(refusals, password)| (file.clone(), password, refusals, true)));
    }
    Ok(logins)
}

#[tokio::test]
async fn a_file_without_a_password_is_refused() -> Result<()> {
    let (server, _root) = start_with_password("pw").await?;
    let file = tempfile::NamedTempFile::new()?;

    for case in cases()?.iter().filter(|case| case.passwords.is_empty()) {
        fs::write(&file, &case.file)?;
        assert!(connect_with_file(&server, file.path()).await.is_err(), "{:?}", case.file);

        let mut ctl = Command::new(conclavectl()?);
        ctl.args(["--endpoints", &server.url(), "--user=app", "get", "key", "--password-file"]).arg(file.path());
        let ended = run_to_end(ctl)?;
        assert!(!ended.status.success() && format!("{ended:?}").contains("it is empty"), "{ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_login_tries_the_trimmed_text_and_then_the_exact_one() -> Result<()> {
    let (server, root) = start_with_password("pw").await?;
    let file = tempfile::NamedTempFile::new()?;
    let ctl = format!("{:?} --endpoints={} --user=app", conclavectl()?, server.url());
    let scripts = [
        format!("{ctl} --password-file={:?} put key value", file.path()),
        format!("{ctl} --password-file={:?} lock job true", file.path()),
        format!("cat {:?} | {ctl} --password-file=/dev/stdin put key value", file.path()),
    ];

    for (text, password, refusals_per_login, succeeds) in logins()? {
        root.admin().change_password("app", &password).await?;
        fs::write(&file, &text)?;
        let before = refused_logins(&server)?;

        assert_eq!(connect_with_file(&server, file.path()).await.is_ok(), succeeds, "{text:?}");
        for script in &scripts {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]);
            let ended = run_to_end(shell)?;
            assert_eq!(ended.status.success(), succeeds, "{text:?}: {ended:?}");
        }
        assert_eq!(refused_logins(&server)? - before, refusals_per_login * (1 + scripts.len() as u64), "{text:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_change_to_a_password_with_a_line_end_costs_no_lock() -> Result<()> {
    let (server, root) = start_with_password("old").await?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, "old\n")?;
    let options = SessionOptions::default();
    let client = connect_with_file(&server, file.path()).await?;
    let guard = Session::begin(&client, options).await?.mutex("library").lock().await?;
    let script = "echo leading >&2; until test -e done; do sleep 0.1; done";
    let mut holder = start_with_file(&server, file.path(), &["lock", "command", "--ttl=10"], script)?;
    holder.wait_for_log("leading").await?;

    // Setting the same password makes each client log in again.
    fs::write(&file, "new\n")?;
    root.admin().change_password("app", "old").await?;
    client.get("key").await?;
    holder.wait_for_log("using the one before it").await?;

    root.admin().change_password("app", "new\n").await?;
    delay(options.ttl + Duration::from_secs(1), "a session that is not resumed would expire").await;
    assert!(guard.is_protected());
    fs::write(holder.dir.path().join("done"), "")?;
    assert_eq!(holder.exit_code()?, Some(0));

    let before = refused_logins(&server)?;
    root.admin().change_password("app", "new\n").await?;
    client.get("key").await?;
    assert_eq!(refused_logins(&server)?, before, "the client knows which form works");
    Ok(())
}
