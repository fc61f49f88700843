//! `conclavectl follow` keeps a directory equal to a prefix, and runs a command for each batch of changes.

mod archive;
mod checks;
mod failures;
mod files;
mod histories;
mod page;

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    os::unix::{ffi::OsStrExt, net::UnixDatagram},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, Put};
use conclave_tests::{cluster::eventually, delay::delay, http1::get};
use rustix::process::Signal;

use super::{Job, Machine, first_child};

const ONCE: &str = "conclavectl follow /app/ --dir=out --once";

/// Contents by relative path.
type Files = BTreeMap<Vec<u8>, String>;

/// Reads the regular files below `dir`, without the follower's own.
fn read_files(dir: &Path) -> Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().as_bytes().to_vec();
        if entry.file_type()?.is_file() {
            files.insert(name, fs::read_to_string(entry.path())?);
        } else if entry.file_type()?.is_dir() && !name.ends_with(b".conclave-follow") {
            let below = read_files(&entry.path())?;
            files.extend(below.into_iter().map(|(path, text)| ([&name[..], b"/", &path].concat(), text)));
        }
    }
    Ok(files)
}

fn files(pairs: &[(&str, &str)]) -> Files {
    pairs.iter().map(|(name, text)| (name.as_bytes().to_vec(), (*text).to_owned())).collect()
}

async fn wait_for_files(dir: &Path, expected: &Files) -> Result<()> {
    eventually("expected files", async || {
        let found = read_files(dir)?;
        ensure!(found == *expected, "found {found:?}, but expected {expected:?}");
        Ok(())
    })
    .await
}

async fn wait_for_probe(address: SocketAddr, status: u16, text: &str) -> Result<()> {
    eventually("the probe's answer", async || {
        let answer = get(address, "/")?;
        ensure!(answer.0 == status && answer.1.contains(text), "{answer:?}");
        Ok(())
    })
    .await
}

impl Machine {
    /// Follows `/app/` into `out`.
    fn follow(&self, arguments: &str) -> Result<Job> {
        self.start(&format!("exec conclavectl follow /app/ --dir=out {arguments}"))
    }

    /// Writes keys below `/app/` in one transaction, and returns its revision.
    async fn publish(&self, pairs: &[(&str, &str)]) -> Result<i64> {
        let puts = pairs.iter().map(|(name, text)| Put::new(format!("/app/{name}"), (*text).to_owned()));
        Ok(puts.fold(self.client.transaction(), conclave_client::Txn::then).commit().await?.revision)
    }

    async fn unpublish(&self, name: &str) -> Result<()> {
        ensure!(self.client.delete(&Keys::one(format!("/app/{name}"))).await? == 1);
        Ok(())
    }

    async fn wait_for_files(&self, pairs: &[(&str, &str)]) -> Result<()> {
        wait_for_files(&self.path("out"), &files(pairs)).await
    }

    /// Runs a script, checks its exit code, and returns its output.
    async fn finish(&self, script: &str, code: i32) -> Result<String> {
        let job = self.start(script)?;
        ensure!(job.code().await? == code, "{script}: {}", job.output());
        Ok(job.output())
    }
}

#[tokio::test]
async fn the_command_runs_at_the_start_and_once_for_each_batch() -> Result<()> {
    let machine = Machine::new().await?;
    let first = machine.publish(&[("a", "1")]).await?;
    let command = "-- sh -c 'echo run $CONCLAVE_FOLLOW_REVISION'";
    let jobs = [machine.follow(command)?, machine.start(&format!("exec conclavectl follow /app/ {command}"))?];
    for job in &jobs {
        job.wait_for(&format!("Applied revision {first}\n"), 1).await?;
        job.signal(Signal::HUP)?;
    }

    // Neither of these changes a file.
    machine.publish(&[("a", "1")]).await?;
    machine.client.put("/application", "1").await?;
    let names: Vec<_> = (0..50).map(|n| n.to_string()).collect();
    let second = machine.publish(&names.iter().map(|name| (name.as_str(), "2")).collect::<Vec<_>>()).await?;
    for job in &jobs {
        job.wait_for(&format!("Applied revision {second}\n"), 1).await?;
        job.signal(Signal::TERM)?;
        assert_eq!(job.code().await?, 0);
        assert_eq!(job.output().matches("run ").count(), 2, "{}", job.output());
    }
    assert_eq!(read_files(&machine.path("out"))?.len(), 51);
    Ok(())
}

#[tokio::test]
async fn a_command_that_fails_or_hangs_is_retried() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("script", "exit 3")]).await?;
    let job = machine.follow("--timeout=1s -- sh -c 'test -e repaired || . out/script'")?;
    job.wait_for("exit status 3; retrying", 1).await?;
    machine.publish(&[("script", "sleep 120")]).await?;
    job.wait_for("stopped after --timeout=1s", 1).await?;
    fs::write(machine.path("repaired"), "")?;
    job.wait_for("Applied revision", 1).await
}

#[tokio::test]
async fn systemd_is_told_when_the_files_exist() -> Result<()> {
    let machine = Machine::new().await?;
    let systemd = UnixDatagram::bind(machine.path("notify"))?;
    systemd.set_nonblocking(true)?;
    let job = machine.start(
        "NOTIFY_SOCKET=$PWD/notify exec conclavectl follow /app/ --dir=out -- sh -c 'echo \"<$NOTIFY_SOCKET>\"; sleep 120'",
    )?;
    job.wait_for("is empty", 1).await?;
    let mut message = [0; 64];
    ensure!(systemd.recv(&mut message).is_err(), "ready without files");

    machine.publish(&[("a", "1")]).await?;
    job.wait_for("<>", 1).await?;
    systemd.recv(&mut message)?;
    ensure!(message.starts_with(b"READY=1"));
    Ok(())
}

#[tokio::test]
async fn the_probe_passes_only_while_the_files_are_current_and_the_command_works() -> Result<()> {
    let mut machine = Machine::new().await?;
    let _job = machine.follow("--ready-url=http://$ADDRESS --command-timeout=1s --dial-timeout=1s -- sh out/script")?;
    wait_for_probe(machine.address, 503, "empty").await?;
    for (script, status, text) in [("true", 200, "current"), ("false", 503, "has failed"), (":", 200, "current")] {
        machine.publish(&[("script", script)]).await?;
        wait_for_probe(machine.address, status, text).await?;
    }
    machine.server.kill()?;
    wait_for_probe(machine.address, 503, "cannot be read").await
}

#[tokio::test]
async fn as_the_first_process_of_a_container_it_reaps_orphans_and_still_gets_exit_codes() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    // The daemon outlives the command, so the first process adopts it.
    let script = "setsid sh -c 'until test -e stop; do sleep 0.02; done' & echo started; exit $1";
    fs::write(machine.path("command"), script)?;
    let container = "exec unshare --map-root-user --pid --kill-child --mount-proc conclavectl";
    let jobs = [
        machine.start(&format!("{container} follow /app/ -- sh command 0"))?,
        machine.start(&format!("{container} watch /app/a --rev=1 -- sh command 0"))?,
    ];
    jobs[0].wait_for("Applied", 1).await?;
    jobs[1].wait_for("started", 1).await?;

    fs::write(machine.path("stop"), "")?;
    for job in &jobs {
        let first_process = first_child(job.main_pid).context("the container runs")?;
        eventually("no zombie", async || first_child(first_process).is_none().then_some(()).context("a child")).await?;
    }
    machine.finish(&format!("{container} follow /app/ --once -- sh command 7"), 7).await.map(drop)
}

#[tokio::test]
async fn an_empty_prefix_removes_no_file() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1"), ("b/c", "2")]).await?;
    let job = machine.follow("")?;
    machine.wait_for_files(&[("a", "1"), ("b/c", "2")]).await?;
    machine.client.delete(&Keys::prefix("/app/")).await?;
    job.wait_for("is empty", 1).await?;
    machine.publish(&[("../x", "cannot be a file")]).await?;
    job.wait_for("skipped", 1).await?;
    job.signal(Signal::TERM)?;
    job.code().await?;

    let output = machine.finish("conclavectl follow /app/ --dir=out --once -- touch ran", 1).await?;
    ensure!(output.contains("--allow-empty") && !machine.path("ran").exists(), "{output}");
    assert_eq!(read_files(&machine.path("out"))?, files(&[("a", "1"), ("b/c", "2")]));
    machine.finish("conclavectl follow /app/ --dir=out --once --allow-empty -- touch ran", 0).await?;
    ensure!(machine.path("ran").exists());
    assert_eq!(machine.finish("ls out", 0).await?, "");
    Ok(())
}

#[tokio::test]
async fn a_put_into_an_emptied_prefix_removes_the_other_files_as_the_warning_says() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    let job = machine.follow("")?;
    job.wait_for("Applied", 1).await?;
    machine.client.delete(&Keys::prefix("/app/")).await?;
    job.wait_for("undo it before you put any key", 1).await?;
    machine.publish(&[("b", "2")]).await?;
    machine.wait_for_files(&[("b", "2")]).await
}

#[tokio::test]
async fn keys_that_return_to_an_empty_prefix_are_applied_together() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1"), ("b", "2")]).await?;
    let job = machine.follow("")?;
    job.wait_for("Applied", 1).await?;
    // A second link shows whether the file is ever removed or replaced.
    fs::hard_link(machine.path("out/b"), machine.path("link"))?;
    machine.client.delete(&Keys::prefix("/app/")).await?;
    job.wait_for("is empty", 1).await?;

    machine.publish(&[("a", "1")]).await?;
    delay(Duration::from_millis(100), "gives the follower time to remove the other file").await;
    let revision = machine.publish(&[("b", "2")]).await?;
    job.wait_for(&format!("Up to date again at revision {revision}"), 1).await?;
    assert_eq!(machine.finish("stat --printf=%h link", 0).await?, "2");
    Ok(())
}

#[tokio::test]
async fn mistakes_get_clear_errors() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    let job = machine.follow("")?;
    job.wait_for("Applied", 1).await?;
    machine.finish("conclavectl follow /app/ --dir=used --once", 0).await?;
    for (arguments, code, text) in [
        ("/app", 128, "does not end in /"),
        ("/app/ --dir=x --mode=999", 1, "expected octal permissions"),
        ("/app/ --dir=x --check=", 1, "expected a command"),
        ("/app/ -- no-such-program", 127, "cannot run"),
        ("/app/ --once -- sh -c 'exit 7'", 7, "exit status 7"),
        ("/app/ --dir=out", 1, "another `conclavectl follow` is using it"),
        ("/other/ --dir=used --once", 1, "it has the files of the prefix \"/app/\""),
        ("/app/ --dir=used/a", 1, "cannot update the directory \"used/a\""),
    ] {
        let output = machine.finish(&format!("conclavectl follow {arguments}"), code).await?;
        ensure!(output.contains(text), "{arguments}: {output}");
    }
    Ok(())
}
