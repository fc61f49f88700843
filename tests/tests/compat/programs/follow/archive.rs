//! `follow` keeps a private copy of the files that the cluster may be unable to supply again.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Result, ensure};
use conclave_client::Keys;
use conclave_tests::process::Kind;

use super::{Files, Machine, ONCE, files, read_files};

const ARCHIVE: &str = "out/..conclave-follow/removed.tar";

impl Machine {
    async fn archived(&self) -> Result<Files> {
        assert_eq!(fs::metadata(self.path(ARCHIVE))?.mode() & 0o777, 0o600);
        self.finish(&format!("rm -rf copies; mkdir copies; tar -xf {ARCHIVE} -C copies"), 0).await?;
        read_files(&self.path("copies"))
    }
}

#[tokio::test]
async fn the_files_of_an_emptied_prefix_are_archived_and_ordinary_deletes_are_not() -> Result<()> {
    let machine = Machine::new().await?;
    let long = "x".repeat(255);
    let former = [("a", "1"), ("b/c", "2"), (&long, "3")];
    machine.publish(&former).await?;
    let job = machine.follow("--mode=0644")?;
    job.wait_for("Applied", 1).await?;
    machine.client.delete(&Keys::prefix("/app/")).await?;
    job.wait_for("is empty", 1).await?;

    machine.publish(&[("a", "new"), ("d", "4")]).await?;
    job.wait_for(ARCHIVE, 1).await?;
    machine.wait_for_files(&[("a", "new"), ("d", "4")]).await?;
    machine.unpublish("d").await?;
    machine.wait_for_files(&[("a", "new")]).await?;
    assert_eq!(machine.archived().await?, files(&former));
    Ok(())
}

#[tokio::test]
async fn a_later_run_notices_that_the_prefix_was_empty_and_keeps_one_archive() -> Result<()> {
    let machine = Machine::new().await?;
    machine.publish(&[("a", "1"), ("deleted", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    machine.unpublish("deleted").await?;
    machine.finish(ONCE, 0).await?;
    ensure!(!machine.path(ARCHIVE).exists());

    // An entry outlasts later mistakes, until its name has a key again.
    let long = "x".repeat(255);
    let long = long.as_str();
    for (name, archived) in [(long, vec!["a"]), ("c", vec!["a", long]), ("c", vec!["a", long]), ("a", vec![long, "c"])]
    {
        machine.client.delete(&Keys::prefix("/app/")).await?;
        machine.publish(&[(name, "1")]).await?;
        machine.finish(ONCE, 0).await?;
        assert_eq!(read_files(&machine.path("out"))?, files(&[(name, "1")]));
        assert_eq!(machine.archived().await?, files(&archived.into_iter().map(|name| (name, "1")).collect::<Vec<_>>()));
    }

    // A damaged archive stops no update.
    fs::write(machine.path(ARCHIVE), [b'x'; 700])?;
    machine.client.delete(&Keys::prefix("/app/")).await?;
    machine.publish(&[("d", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    assert_eq!(machine.archived().await?, files(&[("a", "1")]));
    Ok(())
}

#[tokio::test]
async fn replaced_files_are_archived_under_another_cluster_id() -> Result<()> {
    let (machine, other) = (Machine::new().await?, Machine::new().await?);
    // The revisions are equal, so only the ID tells the clusters apart.
    assert_eq!(machine.publish(&[("a", "1")]).await?, other.publish(&[("a", "2")]).await?);
    machine.finish(ONCE, 0).await?;
    machine.finish(&format!("{ONCE} --endpoints={}", other.server.url()), 0).await?;
    assert_eq!(read_files(&machine.path("out"))?, files(&[("a", "2")]));
    assert_eq!(machine.archived().await?, files(&[("a", "1")]));
    Ok(())
}

#[tokio::test]
async fn the_files_are_archived_after_the_same_cluster_has_lost_its_data() -> Result<()> {
    let mut machine = Machine::new().await?;
    machine.publish(&[("a", "1")]).await?;
    machine.publish(&[("a", "2")]).await?;
    machine.finish(ONCE, 0).await?;

    // The revision is lower.
    machine.restart(Kind::Conclave, "second").await?;
    machine.publish(&[("b", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    assert_eq!(machine.archived().await?, files(&[("a", "2")]));

    // The revision is the same, but one run has seen the empty prefix.
    machine.restart(Kind::Conclave, "third").await?;
    machine.finish(ONCE, 1).await?;
    machine.publish(&[("c", "1")]).await?;
    machine.finish(ONCE, 0).await?;
    assert_eq!(machine.archived().await?, files(&[("a", "2"), ("b", "1")]));
    Ok(())
}
