//! With `--check`, files that fail the check never stay on disk.

use std::fs;

use anyhow::{Result, ensure};
use conclave_client::{Delete, Put};
use rustix::process::Signal;

use super::{Machine, ONCE, files, read_files, wait_for_probe};

/// The key `verdict` is the check's script.
const CHECK: &str = "--check='. out/verdict'";
const GOOD: [(&str, &str); 4] = [("verdict", "true"), ("deleted", "1"), ("directory/file", "2"), ("file", "3")];

impl Machine {
    /// Replaces, removes and adds files, and swaps a file and a directory.
    async fn change_everything(&self, verdict: &'static str) -> Result<()> {
        let mut transaction = self.client.transaction().then(Put::new("/app/verdict", verdict));
        for name in ["deleted", "directory/file", "file"] {
            transaction = transaction.then(Delete::key(format!("/app/{name}")));
        }
        for name in ["directory", "file/below", "new/deep/file"] {
            transaction = transaction.then(Put::new(format!("/app/{name}"), "new"));
        }
        transaction.commit().await?;
        Ok(())
    }

    fn expect_good_files(&self) -> Result<()> {
        assert_eq!(read_files(&self.path("out"))?, files(&GOOD));
        ensure!(!self.path("out/new").exists());
        Ok(())
    }
}

#[tokio::test]
async fn a_bad_push_is_taken_back_and_its_correction_is_applied_whole() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&GOOD).await?;
    let job = machine.follow(&format!("{CHECK} --ready-url=http://$ADDRESS -- echo ran"))?;
    job.wait_for("Applied", 1).await?;

    machine.change_everything("exit 3").await?;
    job.wait_for("exit status 3; the previous files are back", 1).await?;
    machine.expect_good_files()?;
    wait_for_probe(machine.address, 503, "not passed the check").await?;

    let revision = machine.publish(&[("verdict", ":")]).await?;
    job.wait_for(&format!("Applied revision {revision}"), 1).await?;
    let corrected = [("verdict", ":"), ("directory", "new"), ("file/below", "new"), ("new/deep/file", "new")];
    assert_eq!(read_files(&machine.path("out"))?, files(&corrected));
    assert_eq!(job.output().matches("ran\n").count(), 2, "{}", job.output());

    // A restart must not take back files that have passed.
    drop(job);
    machine
        .finish(&format!("{ONCE} --endpoints=$ADDRESS --dial-timeout=100ms --command-timeout=100ms || true"), 0)
        .await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&corrected));
    Ok(())
}

#[tokio::test]
async fn a_new_run_rejects_the_bad_push_again() -> Result<()> {
    let machine = Machine::new().await?;
    let once = format!("{ONCE} {CHECK} --timeout=2s -- touch ran");
    machine.publish(&[("verdict", "false")]).await?;
    machine.finish(&once, 1).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&[]));

    machine.publish(&GOOD).await?;
    machine.finish(&format!("{ONCE} {CHECK}"), 0).await?;
    for (verdict, code) in [("exit 3", 3), ("exit 3", 3), ("sleep 120", 1)] {
        machine.change_everything(verdict).await?;
        machine.finish(&once, code).await?;
        machine.expect_good_files()?;
    }

    // Files that were written without a check are checked too.
    machine.publish(&[("verdict", "exit 4")]).await?;
    machine.finish(ONCE, 0).await?;
    machine.finish(&once, 4).await?;
    ensure!(!machine.path("ran").exists());
    Ok(())
}

#[tokio::test]
async fn files_are_taken_back_if_the_follower_ends_during_their_check() -> Result<()> {
    let mut machine = Machine::new().await?;
    machine.publish(&GOOD).await?;
    machine.finish(ONCE, 0).await?;
    machine.change_everything("echo checking; sleep 120").await?;

    for (flag, signal) in [("", Signal::TERM), ("--once", Signal::INT), ("", Signal::KILL)] {
        machine.expect_good_files()?;
        let job = machine.follow(&format!("{CHECK} {flag}"))?;
        job.wait_for("checking", 1).await?;
        job.signal(signal)?;
        job.code().await?;
    }

    // After a kill, the next run needs no cluster to put the files back.
    machine.server.kill()?;
    let _job = machine.follow(CHECK)?;
    machine.wait_for_files(&GOOD).await
}

#[tokio::test]
async fn no_file_changes_while_another_file_blocks_a_key() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&GOOD).await?;
    machine.finish(ONCE, 0).await?;
    fs::write(machine.path("out/new"), "theirs")?;
    machine.change_everything("true").await?;

    machine.finish(&format!("{ONCE} {CHECK}"), 1).await?;
    fs::remove_file(machine.path("out/new"))?;
    machine.expect_good_files()
}
