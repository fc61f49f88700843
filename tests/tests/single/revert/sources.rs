//! Reverts from backups and snapshot files.

use std::{
    os::unix::{fs::PermissionsExt, process::ExitStatusExt},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Process, run_async, succeed},
    stores::{Cloud, Store},
};
use rustix::process::Signal;

use super::Site;

#[tokio::test]
async fn snapshot_files_of_both_formats_bring_keys_back() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("/app/large/", 2, 50_000).await?;
    let first = site.fill("/app/", 1_100, 6).await?;
    site.client.put("/app/000000", "second").await?;
    let values = site.values("").await?;
    site.run("snapshot save etcd.db").await?;
    site.run("snapshot save backups/own.db --archive").await?;

    for source in ["--snapshot=etcd.db", "--from=backups/own.db", "--from=backups --snapshot=own.db"] {
        site.delete("/app/").await?;
        site.run(&format!("compaction {}", site.revision().await?)).await?;
        site.revert(&format!("--prefix=/app/ {source}")).await?;
        assert!(site.values("").await? == values, "{source}");
    }
    site.revert(&format!("/app/000000 --snapshot=etcd.db --rev={first}")).await?;
    assert_eq!(site.value("/app/000000").await?, Some("000000".into()));

    site.refuse("revert k --snapshot=key", "unexpected end of file").await?;
    assert!(site.temporary_files()?.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_backup_is_read_at_the_chosen_point() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.client.put("k", "full").await?;
    let location = "--from=backups --encryption-key-file=key";
    let mut schedule = site.command("backup run --to=backups --encryption-key-file=key --increments-every=1s")?;
    let schedule = Process::spawn(schedule.stdout(Stdio::null()))?;
    let wait_for_backup_of = async |value: &str| {
        eventually("the backup has the value", async || {
            let preview = site.run(&format!("revert k {location}")).await?;
            ensure!(preview.stdout.is_empty(), "{value} is not stored yet");
            Ok(())
        })
        .await
    };
    wait_for_backup_of("full").await?;
    let advice = site.run(&format!("revert k {location}")).await?.stderr;
    let pin = advice.split_whitespace().last().filter(|flag| flag.starts_with("--rev=")).context("no revision")?;
    ensure!(advice.contains("nothing to revert"), "{advice}");
    let middle = site.client.put("k", "middle").await?;
    let index = site.cluster.status(0).await?.raft_applied_index;
    site.client.put("k", "latest").await?;
    wait_for_backup_of("latest").await?;
    drop(schedule);

    let listed = site.run(&format!("backup verify {location}")).await?.stdout;
    let name = listed.split([' ', ':']).next().context("no backup")?;
    for (point, expected) in [
        (format!("--to-revision={middle}"), "middle"),
        (format!("--backup={name}"), "full"),
        (format!("--to-index={index}"), "middle"),
        (format!("--backup={name} --to-end"), "latest"),
        (format!("--rev={middle}"), "middle"),
        (pin.to_owned(), "full"),
    ] {
        site.revert(&format!("k {location} {point}")).await?;
        assert_eq!(site.value("k").await?, Some(expected.into()), "{point}");
    }
    site.refuse("revert k --from=backups", "--encryption-key-file").await?;
    assert!(site.temporary_files()?.is_empty());
    Ok(())
}

async fn utc_time(offset: &str) -> Result<String> {
    let mut date = Command::new("date");
    date.args(["--utc", "--date", offset, "+%FT%TZ"]);
    Ok(run_async(date).await?.stdout.trim().to_owned())
}

#[tokio::test]
async fn backups_without_increments_are_chosen_by_time_or_revision() -> Result<()> {
    let site = Site::start(&[]).await?;
    let too_old = site.client.put("k", "stored").await? + 1;
    site.run("backup create --to=backups").await?;
    let time = utc_time("+1 second").await?;
    site.client.put("other", "").await?;
    let good = site.client.put("k", "good").await?;
    site.run(&format!("compaction {good}")).await?;
    eventually("that time has come", async || {
        ensure!(utc_time("now").await? >= time);
        Ok(())
    })
    .await?;
    let mistake = site.client.put("k", "wrong").await?;
    site.run("backup create --to=backups").await?;
    site.run(&format!("compaction {mistake}")).await?;

    let listed = site.run("backup list --from=backups").await?.stdout;
    for (point, expected) in [
        (format!("--undo={mistake}"), "good"),
        (format!("--to-time={time}"), "stored"),
        (format!("--rev={good}"), "good"),
    ] {
        let errors = site.run(&format!("revert k --from=backups {point} --yes")).await?.stderr;
        assert_eq!(site.value("k").await?, Some(expected.into()), "{point}");
        let name = errors.lines().find_map(|line| line.strip_prefix("Using the backup ")?.strip_suffix('.'));
        ensure!(listed.contains(name.context("no name")?), "{errors}");
    }
    site.refuse(&format!("backup restore --from=backups --data-dir=new --to-time={time}"), "ends at").await?;

    for (point, expected) in [(format!("--rev={too_old}"), "stored"), ("--to-index=9999".to_owned(), "wrong")] {
        let refused = run_async(site.command(&format!("revert k --from=backups {point}"))?).await?;
        ensure!(refused.stderr.contains("later writes, so run it without --yes"), "{refused:?}");
        let advice = refused.stderr.split('`').nth(1).with_context(|| format!("{refused:?}"))?;
        site.revert(&format!("k --from=backups {advice}")).await?;
        assert_eq!(site.value("k").await?, Some(expected.into()), "{advice}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "long: builds an object store"]
async fn a_backup_in_s3_brings_keys_back() -> Result<()> {
    let store = Store::start(Cloud::S3)?.context("no store")?;
    let site = Site::start(&[]).await?;
    let run = async |line: String| {
        let mut command = site.command(&format!("{line} --store-endpoint=http://{}", store.address()))?;
        command.envs(store.command(&[])?.get_envs().filter_map(|(name, value)| Some((name, value?))));
        succeed(command).await
    };

    site.client.put("k", "right").await?;
    run("backup create --to=s3://bucket/prod".to_owned()).await?;
    site.delete("k").await?;
    run("revert k --from=s3://bucket/prod --yes".to_owned()).await?;
    assert_eq!(site.value("k").await?, Some("right".into()));
    Ok(())
}

#[tokio::test]
async fn the_temporary_directory_is_private_and_removed_after_a_signal() -> Result<()> {
    let site = Site::start(&[]).await?;
    site.fill("/app/", 5_000, 18).await?;
    site.run("snapshot save file.db").await?;
    site.delete("/app/").await?;

    // After SIGKILL, the next run removes the directory.
    for signal in [Signal::KILL, Signal::INT, Signal::TERM] {
        let leftovers = site.temporary_files()?;
        let mut command = site.command("revert --prefix=/app/ --snapshot=file.db --yes")?;
        let mut child = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))?;
        let dir = loop {
            ensure!(child.try_wait()?.is_none(), "it ended without a temporary directory");
            let is_new = |dir: &std::path::PathBuf| !leftovers.contains(dir) && dir.join("data").exists();
            if let Some(dir) = site.temporary_files()?.into_iter().find(is_new) {
                break dir;
            }
            std::thread::yield_now();
        };
        assert_eq!(dir.metadata()?.permissions().mode() & 0o777, 0o700);

        child.signal(signal)?;
        assert_eq!(child.wait_within(Duration::from_secs(60))?.signal(), Some(signal.as_raw()));
        let directories = site.temporary_files()?.into_iter().filter(|path| path.is_dir());
        assert_eq!(directories.count(), usize::from(signal == Signal::KILL));
    }
    Ok(())
}
