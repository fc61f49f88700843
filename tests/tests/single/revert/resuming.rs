//! The file in which a revert saves its values, and `--resume`.

use std::{
    fs::{self, Permissions},
    io::{BufRead, BufReader},
    os::unix::fs::{PermissionsExt, chown},
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    process::{Kind, Process, run_async},
};
use rustix::process::geteuid;

use super::{Site, last_json, origins::run_at};
use crate::proxies;

const KEYS: usize = 300;

/// Deletes the keys under `prefix`, and lets only one transaction of them return. Returns the deletion's revision.
async fn delete_under_quota(site: &Site, prefix: &str) -> Result<i64> {
    site.fill(prefix, KEYS, 6).await?;
    site.delete(prefix).await?;
    site.run(&format!("quota set {prefix} --keys=200")).await?;
    site.revision().await
}

/// Returns the file of a revert of `/app/` that stopped halfway. The quota is lifted afterwards.
async fn interrupted_file(site: &Site) -> Result<PathBuf> {
    let mistake = delete_under_quota(site, "/app/").await?;
    site.refuse(&format!("revert --prefix=/app/ --undo={mistake} --yes"), "--resume=").await?;
    site.run("quota remove /app/").await?;
    site.temporary_files()?.pop().context("no file")
}

async fn compact_everything(site: &Site) -> Result<()> {
    site.run(&format!("compaction {}", site.client.put("other", "").await?)).await.map(drop)
}

#[tokio::test]
async fn a_full_quota_stops_it_and_it_resumes_without_later_writes() -> Result<()> {
    for is_compacted in [false, true] {
        let site = Site::start(&[]).await?;
        let mistake = delete_under_quota(&site, "/app/").await?;
        let line = format!("revert --prefix=/app/ --undo={mistake} --yes -w json");
        let summary = last_json(&site.refuse(&line, "you may also compact").await?)?;
        assert_eq!((&summary["complete"], &summary["restored"]), (&false.into(), &128.into()));
        assert_eq!(site.temporary_files()?[0].metadata()?.permissions().mode() & 0o777, 0o600);

        site.run("quota set /app/ --keys=400").await?;
        site.run("alarm disarm").await?;
        for key in ["/app/000001", "/app/000298"] {
            site.client.put(key, "later").await?;
        }
        site.delete("/app/000002").await?;
        if is_compacted {
            compact_everything(&site).await?;
            site.refuse(&line, "run the command that it printed").await?;
        }
        // The history has this one, also if its start is gone.
        site.client.put("/app/000299", "later").await?;
        site.delete("/app/000299").await?;

        let resume = summary["resume"].as_str().context("no command")?;
        let summary = last_json(&site.shell(&format!("{resume} -w json")).await?)?;
        assert_eq!((&summary["already_reverted"], &summary["restored"]), (&126.into(), &170.into()));
        for (number, value) in [(1, Some("later")), (2, None), (297, Some("000297")), (298, Some("later")), (299, None)]
        {
            assert_eq!(site.value(&format!("/app/{number:06}")).await?, value.map(Into::into), "{number}");
        }
        assert!(site.temporary_files()?.is_empty());
    }
    Ok(())
}

#[tokio::test]
async fn only_an_unfinished_revert_leaves_a_file_and_only_resume_reads_it() -> Result<()> {
    let site = Site::start(&[]).await?;
    let file = interrupted_file(&site).await?;
    let saved = fs::read(&file)?;

    let before = site.revision().await?;
    site.delete("/app/").await?;
    site.run(&format!("revert --prefix=/app/ --rev={before}")).await?;
    site.refuse(&format!("revert --prefix=/none/ --undo={before} --yes"), "changed nothing").await?;
    site.revert(&format!("--prefix=/app/ --rev={before}")).await?;

    assert_eq!(site.keys("/app/").await?.len(), 128);
    assert_eq!((site.temporary_files()?, fs::read(&file)?), (vec![file], saved));
    Ok(())
}

#[tokio::test]
async fn a_damaged_or_foreign_file_and_another_scope_change_nothing() -> Result<()> {
    let site = Site::start(&[]).await?;
    let file = interrupted_file(&site).await?;
    let (saved, revision) = (fs::read(&file)?, site.revision().await?);
    let resume = format!("revert --resume={}", file.display());

    for (arguments, expected) in [
        ("--yes --prefix=/app/0", "is for the prefix \"/app/\""),
        ("--yes /app/", "is for the prefix"),
        ("--yes --all", "is for the prefix"),
        ("--prefix=/app/", "needs --yes"),
        ("--yes --prefix=/app/ --only-deleted", "--only-deleted"),
        ("--yes --prefix=/app/ --rev=2", "--rev"),
    ] {
        site.refuse(&format!("{resume} {arguments}"), expected).await?;
    }

    let resume = format!("{resume} --yes --prefix=/app/");
    let mut flipped = saved.clone();
    flipped[saved.len() - 10] ^= 1;
    for contents in [&saved[..0], &saved[..saved.len() / 2], &saved[..saved.len() - 1], &flipped] {
        fs::write(&file, contents)?;
        site.refuse(&resume, "incomplete or damaged").await?;
    }
    site.refuse("revert --resume=key --yes --prefix=/app/", "cannot resume from key").await?;

    fs::write(&file, &saved)?;
    fs::set_permissions(&file, Permissions::from_mode(0o666))?;
    site.refuse(&resume, "other users may write it").await?;
    fs::set_permissions(&file, Permissions::from_mode(0o600))?;
    // Only root can give a file away, or open another user's private one.
    if geteuid().is_root() {
        chown(&file, Some(1), None)?;
        site.refuse(&resume, "belongs to another user").await?;
        chown(&file, Some(0), None)?;
    }

    assert_eq!(site.revision().await?, revision);
    site.run(&resume).await?;
    assert_eq!(site.keys("/app/").await?.len(), KEYS);
    Ok(())
}

#[tokio::test]
async fn another_cluster_is_refused_even_with_the_same_ids() -> Result<()> {
    let (mut site, other) = (Site::start(&[]).await?, Site::start(&[]).await?);
    let file = interrupted_file(&site).await?;
    let resume = format!("revert --resume={} --yes --prefix=/app/", file.display());
    other.refuse(&resume, "it is for the cluster").await?;

    site.cluster.stop(0).await?;
    fs::remove_dir_all(&site.cluster.members[0].data_dir)?;
    site.cluster.start_member(0).await?;
    site.refuse(&resume, "none of the same data directories").await?;
    ensure!(file.exists() && site.run("get --prefix /app/").await?.stdout.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_file_resumes_through_any_proxy_of_its_namespace_and_no_other() -> Result<()> {
    let site = Site::start(&[]).await?;
    let member = site.cluster.members[0].client.to_string();
    let start = |flag: &str| proxies::start(Kind::Conclave, "grpc-proxy", &member, &[flag]);
    let proxies = [start("--namespace=team/")?, start("--namespace=team/")?, start("--namespace=other/")?];
    let [first, second, other] = proxies.each_ref().map(|proxy| proxy.address.to_string());

    let mistake = delete_under_quota(&site, "team/app/").await?;
    let stopped = run_at(&site, &first, &format!("revert --prefix=app/ --undo={mistake} --yes")).await?;
    let file = site.temporary_files()?.pop().with_context(|| format!("{stopped:?}"))?;
    site.run("quota remove team/app/").await?;
    compact_everything(&site).await?;

    let resume = format!("revert --resume={} --yes --prefix=app/", file.display());
    for endpoint in [&other, &member] {
        let refused = run_at(&site, endpoint, &resume).await?;
        ensure!(!refused.status.success() && refused.stderr.contains("the namespace \"team/\""), "{refused:?}");
    }
    let resumed = run_at(&site, &second, &resume).await?;
    assert_eq!(site.keys("team/app/").await?.len(), KEYS, "{resumed:?}");
    assert_eq!(site.keys("").await?.len(), KEYS + 1);
    Ok(())
}

/// Runs a command with read-only temporary directories, after the shell commands `setup`.
fn in_pod(site: &Site, setup: &str, line: &str) -> Result<Command> {
    let script = format!(
        "read_only() {{ mount --rbind $1 $1; mount -o remount,bind,ro $1; }}
         read_only /tmp; read_only /var/tmp; mount -t tmpfs none /dev/shm; {setup}; exec \"$@\""
    );
    let inner = site.command(line)?;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", &script, "sh"]);
    command.arg(inner.get_program()).args(inner.get_args()).current_dir(site.dir.path()).env_remove("TMPDIR");
    Ok(command)
}

const NO_DIRECTORY: &str = "cd /proc; read_only /dev/shm";

#[tokio::test]
async fn a_pod_with_a_read_only_file_system_can_revert() -> Result<()> {
    let site = Site::start(&[]).await?;
    let earlier = format!("--rev={}", site.fill("/app/", KEYS, 6).await?);
    site.run("snapshot save saved.db").await?;
    let snapshot = format!("--snapshot={}", site.dir.path().join("saved.db").display());
    let on_volume = format!("{}/conclave-revert-", site.dir.path().canonicalize()?.display());

    for (setup, source, expected) in [
        (r#"mount -t tmpfs volume "$PWD"; cd "$PWD""#, &earlier, on_volume.as_str()),
        ("cd /proc", &snapshot, "/dev/shm/conclave-revert-"),
        (NO_DIRECTORY, &earlier, "only in memory"),
    ] {
        site.delete("/app/").await?;
        let output = run_async(in_pod(&site, setup, &format!("revert --prefix=/app/ {source} --yes"))?).await?;
        ensure!(output.status.success() && output.stderr.contains(expected), "{setup}: {output:?}");
        assert_eq!(site.keys("/app/").await?.len(), KEYS);
    }
    Ok(())
}

#[tokio::test]
async fn it_waits_at_a_full_quota_if_its_values_could_end_with_it() -> Result<()> {
    let as_first_process = r#"mount -t tmpfs none /var/tmp; exec unshare --pid --kill-child "$@""#;
    let site = Site::start(&[]).await?;
    for setup in [NO_DIRECTORY, "cd /proc", as_first_process] {
        let mistake = delete_under_quota(&site, "/app/").await?;
        let mut command = in_pod(&site, setup, &format!("revert --prefix=/app/ --undo={mistake} --yes"))?;
        let mut revert = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()))?;
        let mut errors = BufReader::new(revert.stderr.take().context("no pipe")?).lines().map_while(Result::ok);
        ensure!(errors.any(|line| line.contains("waiting for space")), "{setup}");

        compact_everything(&site).await?;
        site.run("quota remove /app/").await?;
        ensure!(revert.wait_within(TIMEOUT)?.success(), "{setup}");
        assert_eq!(site.keys("/app/").await?.len(), KEYS);
    }
    Ok(())
}
