//! The commands that hold something: their programs never outlive it, and they rejoin after losing a session.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys, Record};
use conclave_tests::{
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Server, conclavectl, wait_for_end},
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Leaves an orphan in another session that ignores signals, and records the IDs of the watchdog and the orphan.
const STUBBORN: &str =
    r#"(setsid sh -c 'trap "" TERM HUP INT USR1; echo $0 $$ > new; mv new pids; exec sleep 120' $PPID &); sleep 120"#;

struct Running {
    child: Child,
    dir: tempfile::TempDir,
}

impl Running {
    fn start(server: &Server, args: &[&str], script: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut command = Command::new(conclavectl()?);
        command.args(["--endpoints", &server.url()]).args(args).args(["--kill-after=200ms", "--", "sh", "-c", script]);
        command
            .current_dir(&dir)
            .process_group(0)
            .stdin(Stdio::null())
            .stderr(fs::File::create(dir.path().join("log"))?);
        Ok(Self { child: command.spawn()?, dir })
    }

    /// Waits for the next run of [`STUBBORN`].
    async fn watchdog_and_orphan(&self) -> Result<(Pid, Pid)> {
        let file = self.dir.path().join("pids");
        let text = eventually("the program", async || Ok(fs::read_to_string(&file)?)).await?;
        fs::remove_file(file)?;
        let mut pids = text.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
        pids.next().zip(pids.next()).context("two process IDs")
    }

    fn exit_code(&mut self) -> Result<Option<i32>> {
        Ok(wait_for_end(&mut self.child, Duration::from_secs(30))?.code())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn exists(pid: Pid) -> bool {
    Path::new(&format!("/proc/{}", pid.as_raw_nonzero())).exists()
}

async fn start() -> Result<(Server, Client, Bare)> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let ctl = Bare::new(server.client).by(conclavectl()?);
    Ok((server, client, ctl))
}

#[tokio::test]
async fn no_process_outlives_the_lock() -> Result<()> {
    let (server, client, _) = start().await?;
    for cause in ["term", "int", "usr1", "kill", "kill-group", "kill-watchdog", "delete", "revoke"] {
        let mut holder = Running::start(&server, &["lock", cause, "--ttl=600"], STUBBORN)?;
        let ((watchdog, orphan), pid) = (holder.watchdog_and_orphan().await?, Pid::from_child(&holder.child));
        let key = client.leader(cause).await?.context("the lock key")?;
        match cause {
            "term" => kill_process(pid, Signal::TERM)?,
            "int" => kill_process(pid, Signal::INT)?,
            "usr1" => kill_process(pid, Signal::USR1)?,
            "kill" => kill_process(pid, Signal::KILL)?,
            "kill-group" => {
                eventually("the watchdog's own group", async || {
                    (rustix::process::getpgid(Some(watchdog))? == watchdog).then_some(()).context("not yet")
                })
                .await?;
                kill_process_group(pid, Signal::KILL)?;
            }
            "kill-watchdog" => kill_process(watchdog, Signal::KILL)?,
            "delete" => ensure!(client.delete(&Keys::one(key.key)).await? == 1),
            _ => client.revoke_lease(key.lease).await?,
        }
        match cause {
            "kill" | "kill-group" => {
                eventually("the orphan's end", async || (!exists(orphan)).then_some(()).context(cause)).await?
            }
            "delete" | "revoke" => ensure!(holder.exit_code()? == Some(75), "{cause}"),
            _ => {
                eventually("the release", async || client.leader(cause).await?.is_none().then_some(()).context(cause))
                    .await?
            }
        }
        ensure!(!exists(orphan), "{cause}: the orphan outlived the lock");
    }
    Ok(())
}

#[tokio::test]
async fn the_lock_waits_for_background_processes() -> Result<()> {
    let (server, ..) = start().await?;
    let script = "(until grep -q background log; do sleep 0.1; done; echo $CONCLAVE_LOCK_TOKEN > token) & exit 3";
    let mut holder = Running::start(&server, &["lock", "a"], script)?;
    ensure!(holder.exit_code()? == Some(3));
    ensure!(fs::read_to_string(holder.dir.path().join("token"))? == "2\n");
    Ok(())
}

#[tokio::test]
async fn workers_stop_their_program_and_rejoin() -> Result<()> {
    let (server, client, ctl) = start().await?;
    ensure!(ctl.run(&["queue", "create", "q"], "")?.success && ctl.run(&["queue", "put", "q"], "1\n2\n")?.success);
    for (args, leased, held) in [
        (["queue", "work", "q"], "q/worker", "q/claimed/"),
        (["cron", "c", "* * * * * *"], "c/office/worker", "c/office/owner/"),
    ] {
        let worker = Running::start(&server, &args, STUBBORN)?;
        let (_, first) = worker.watchdog_and_orphan().await?;
        client.revoke_lease(client.leader(leased).await?.context("the worker's key")?.lease).await?;
        let (_, second) = worker.watchdog_and_orphan().await?;
        client.delete(&Keys::prefix(held)).await?;
        worker.watchdog_and_orphan().await?;
        ensure!(!exists(first) && !exists(second), "{args:?}: runs overlap");
    }
    Ok(())
}

#[tokio::test]
async fn a_waiter_names_a_foreign_key_and_survives_its_session() -> Result<()> {
    let (server, client, _) = start().await?;
    client.put("config/colour", "blue").await?;
    let mut waiter = Running::start(&server, &["lock", "config"], "exit 4")?;
    let queued = eventually("the warning", async || {
        ensure!(fs::read_to_string(waiter.dir.path().join("log"))?.contains("config/colour is not a lock key"));
        client.participants("config", 0).await?.into_iter().nth(1).context("the waiter's key")
    });
    client.revoke_lease(queued.await?.lease).await?;
    client.delete(&Keys::one("config/colour")).await?;
    ensure!(waiter.exit_code()? == Some(4));
    Ok(())
}

#[tokio::test]
async fn foreign_text_is_cleaned_on_input_and_escaped_on_output() -> Result<()> {
    let (_server, client, ctl) = start().await?;
    client.put("web/a:1", Record { zone: "\x1b[2J\nä\u{9b}".into(), ..Record::new("a:1") }.encode()).await?;
    assert_eq!(ctl.run(&["service", "list", "web"], "")?.out, "a:1 weight=1 zone=\\x1b[2J\\nä\\u009b\n");
    ensure!(ctl.run(&["topic", "create", "t", "--partitions=1"], "")?.success);
    ensure!(ctl.run(&["topic", "append", "t", "k"], "\u{feff}a\x7f\r\n")?.success);
    assert_eq!(
        ctl.run(&["topic", "consume", "t", "g", "--count=1"], "")?.out,
        "partition=0 offset=0 key=k value=\"a\\u007f\"\n"
    );
    ensure!(ctl.run(&["txn"], "\u{feff}version(\"x\") = \"0\"\r\n\r\n\r\n\r\n")?.out.starts_with("SUCCESS"));
    Ok(())
}
