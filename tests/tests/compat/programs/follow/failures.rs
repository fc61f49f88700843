//! `follow` keeps its files through failures of the cluster, says so, and catches up.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    drop_in::Started,
    process::{Kind, Options, Server},
};
use rustix::process::Signal;

use super::{Machine, files, read_files};

impl Machine {
    /// Kills the member, and starts one at the same address with the data directory `name`.
    pub(super) async fn restart(&mut self, kind: Kind, name: &str) -> Result<()> {
        self.server.kill()?;
        let addresses = Some((self.server.client, self.server.peer));
        self.server =
            Server::start(kind, &Options { addresses, data_dir: Some(self.path(name)), ..Options::default() })?;
        self.client = conclave_client::Options::new([self.server.url()]).connect().await?;
        Ok(())
    }
}

#[tokio::test]
async fn the_files_outlast_an_outage_even_at_the_start() -> Result<()> {
    let mut machine = Machine::new().await?;
    machine.restart(Kind::Conclave, "data").await?;
    machine.publish(&[("a", "1")]).await?;
    let timeouts = "--command-timeout=1s --dial-timeout=1s";
    let running = machine.follow(timeouts)?;
    running.wait_for("Applied", 1).await?;
    machine.finish("conclavectl follow /app/ --dir=second --once", 0).await?;

    machine.server.kill()?;
    let starting = machine.start(&format!("exec conclavectl follow /app/ --dir=second {timeouts}"))?;
    let once = machine.start(&format!("exec conclavectl follow /app/ --once {timeouts}"))?;
    for (job, dir) in [(&running, "out"), (&starting, "second")] {
        job.wait_for("keeping the last state", 1).await?;
        assert_eq!(read_files(&machine.path(dir))?, files(&[("a", "1")]));
    }
    ensure!(once.code().await? != 0);

    machine.restart(Kind::Conclave, "data").await?;
    let revision = machine.publish(&[("a", "2")]).await?;
    for job in [&running, &starting] {
        job.wait_for(&format!("Applied revision {revision}"), 1).await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_outage_that_leaves_the_watch_open_is_reported() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    let mut proxy = Command::new(Kind::Conclave.program()?);
    proxy.args(["grpc-proxy", "start", "--advertise-client-url="]);
    proxy.args([format!("--listen-addr={}", machine.address), format!("--endpoints={}", machine.server.client)]);
    let mut proxy = Started::new(proxy)?;
    proxy.until("started gRPC proxy")?;
    let proxied = "CONCLAVECTL_ENDPOINTS=$ADDRESS exec conclavectl follow /app/ --dir=second --command-timeout=1s";
    let jobs = [machine.follow("--command-timeout=1s")?, machine.start(proxied)?];
    for job in &jobs {
        job.wait_for("Applied", 1).await?;
    }

    machine.server.pause(true)?;
    for job in &jobs {
        job.wait_for("keeping the last state", 1).await?;
    }
    machine.server.pause(false)?;
    for job in &jobs {
        job.wait_for("can be read again", 1).await?;
    }
    let revision = machine.publish(&[("a", "2")]).await?;
    for job in &jobs {
        job.wait_for(&format!("Applied revision {revision}"), 1).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_files_follow_a_restore_to_an_earlier_or_a_reused_revision() -> Result<()> {
    let mut machine = Machine::new().await?;
    machine.restart(Kind::Conclave, "data").await?;
    machine.publish(&[("a", "1")]).await?;
    machine.server.stop()?;
    machine.finish("cp -a data earlier; cp -a data reused", 0).await?;
    machine.restart(Kind::Conclave, "data").await?;
    machine.publish(&[("a", "2"), ("b", "2")]).await?;
    let job = machine.follow("")?;
    machine.wait_for_files(&[("a", "2"), ("b", "2")]).await?;

    // This history has the same cluster ID and revision, and only other keys.
    job.signal(Signal::STOP)?;
    machine.restart(Kind::Conclave, "reused").await?;
    machine.publish(&[("c", "3")]).await?;
    job.signal(Signal::CONT)?;
    machine.wait_for_files(&[("a", "1"), ("c", "3")]).await?;

    machine.restart(Kind::Conclave, "earlier").await?;
    machine.wait_for_files(&[("a", "1")]).await
}

#[tokio::test]
async fn the_files_outlast_a_withdrawn_permission() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    let grant = "conclavectl role grant-permission app read /app/ --prefix";
    let setup = format!(
        "set -e; conclavectl user add root:r; conclavectl user grant-role root root; conclavectl user add app:a
        conclavectl role add app; conclavectl user grant-role app app; {grant}; conclavectl auth enable"
    );
    machine.finish(&setup, 0).await?;
    let job = machine.follow("--user=app:a")?;
    job.wait_for("Applied", 1).await?;

    let revoke = "conclavectl role revoke-permission app /app/ --prefix && conclavectl put /app/a 2";
    machine.finish(&format!("export CONCLAVECTL_USER=root:r; {revoke}"), 0).await?;
    job.wait_for("permission denied", 1).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&[("a", "1")]));
    machine.finish(&format!("{grant} --user=root:r"), 0).await?;
    machine.wait_for_files(&[("a", "2")]).await
}

#[tokio::test]
async fn a_successor_waits_for_the_command_of_a_killed_follower_and_runs_it_again() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    // This command ignores SIGTERM, and reads the file until it is killed.
    fs::write(machine.path("reader"), "trap '' TERM; while :; do echo read $(cat out/a); sleep 0.02; done")?;
    let killed = machine.follow("-- sh reader")?;
    killed.wait_for("read 1", 1).await?;
    machine.publish(&[("a", "2")]).await?;
    killed.signal(Signal::KILL)?;
    killed.code().await?;

    machine.follow("-- cat out/a")?.wait_for("Applied", 1).await?;
    ensure!(!killed.output().contains("read 2"), "a file changed while the command ran");
    // No file changes now, but the follower cannot know that the command has succeeded.
    machine.follow("-- echo ran")?.wait_for("ran\n", 1).await
}
