//! A password file that gets the new password before or after the cluster, as a mounted Secret does.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use conclave_client::Keys;
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Server},
};
use rustix::process::{Pid, Signal, kill_process};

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
    kill_process(Pid::from_child(&holder.child), Signal::TERM)?;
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
