//! History, snapshots and restores.

use std::{fs, process::Command};

use anyhow::{Context, Result, bail, ensure};
use conclave_node::datadir::{RevisionAge, save_ages, saved_ages};
use conclave_storage::{fs::RealIo, types::ClusterId};
use conclave_tests::{
    cluster::{Cluster, Layout, MemberAddresses, eventually},
    process::Kind,
    release::Release,
};
use conclave_wire::etcdserverpb as pb;

use super::{Origin, finalize};

/// Holds a little less than 64 values.
const QUOTA: &str = "--quota-backend-bytes=16777216";
const VALUE_BYTES: usize = 256 << 10;
const FIVE_MINUTES_MS: u64 = 300_000;
const COMPACTING: &str = "compacting the oldest history";

async fn create(origin: Origin, size: usize, flags: &[&str]) -> Result<Cluster> {
    // Without proxies, whose open ports a recovery would take for live members.
    let addresses = (0..size).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
    let flags = flags.iter().map(ToString::to_string).collect();
    let mut cluster = Cluster::configure(&Layout { kind: Kind::Conclave, size, seed: 0, flags, dir: None, addresses })?;
    origin.create(&mut cluster).await?;
    Ok(cluster)
}

fn ctl(cluster: &Cluster, member: usize, line: &str) -> Result<String> {
    let output = cluster.conclavectl(member, line)?.output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Overwrites one key with incompressible bytes, and returns the revision.
async fn overwrite(cluster: &Cluster, member: usize) -> Result<i64> {
    let mut value = vec![0; VALUE_BYTES];
    rand::fill(&mut value[..]);
    let put = pb::PutRequest { key: "key".into(), value: value.into(), ..Default::default() };
    Ok(cluster.client(member).await?.kv.put(put).await?.into_inner().header.context("missing header")?.revision)
}

/// Overwrites the key until the quota refuses that.
async fn fill(cluster: &Cluster) -> Result<()> {
    for _ in 0..200 {
        match overwrite(cluster, 0).await {
            Err(error) if error.to_string().contains("database space exceeded") => return Ok(()),
            outcome => outcome?,
        };
    }
    bail!("the quota refused no write")
}

/// Reads at a revision, or at the current one for 0.
async fn read_at(cluster: &Cluster, member: usize, revision: i64) -> Result<pb::ResponseHeader> {
    let range = pb::RangeRequest { key: "key".into(), revision, keys_only: true, ..Default::default() };
    cluster.client(member).await?.kv.range(range).await?.into_inner().header.context("missing header")
}

async fn current(cluster: &Cluster, member: usize) -> Result<pb::ResponseHeader> {
    eventually("a read", async || read_at(cluster, member, 0).await).await
}

/// Restarts a member as if it had applied `revision` five minutes ago.
async fn age_history(cluster: &mut Cluster, member: usize, revision: i64) -> Result<()> {
    let id = ClusterId(current(cluster, member).await?.cluster_id);
    cluster.stop(member).await?;
    let ages = [RevisionAge { revision, age_ms: FIVE_MINUTES_MS }];
    save_ages(&RealIo::new(&cluster.members[member].data_dir), id, &ages)?;
    cluster.start_members(&[member])
}

/// Checks that a member keeps all history. The thread that would compact it also serves `defrag`.
async fn keeps_all_history(cluster: &Cluster, member: usize) -> Result<()> {
    current(cluster, member).await?;
    ctl(cluster, member, "defrag")?;
    ensure!(!cluster.logs().contains(COMPACTING));
    read_at(cluster, member, 1).await.map(drop)
}

#[tokio::test]
async fn a_store_with_free_space_keeps_its_old_history() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = create(origin, 1, &[QUOTA]).await?;
        let mut revision = 0;
        for _ in 0..40 {
            revision = overwrite(&cluster, 0).await?;
        }

        origin.upgrade(&mut cluster).await?;
        age_history(&mut cluster, 0, revision).await?;
        keeps_all_history(&cluster, 0).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_full_store_keeps_five_minutes_and_then_compacts_only_what_it_must() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = create(origin, 3, &[QUOTA]).await?;
        fill(&cluster).await?;
        origin.upgrade(&mut cluster).await?;
        keeps_all_history(&cluster, 0).await?;

        let full = current(&cluster, 0).await?;
        let dir = RealIo::new(&cluster.members[0].data_dir);
        eventually("saved ages", async || saved_ages(&dir, ClusterId(full.cluster_id)).context("no file")).await?;

        // One voter is enough, whichever member leads.
        let follower = (cluster.leader().await? + 1) % 3;
        age_history(&mut cluster, follower, full.revision).await?;
        eventually("a write", async || overwrite(&cluster, 0).await).await?;
        cluster.wait_for_log(follower, COMPACTING).await?;
        ensure!(read_at(&cluster, 0, 1).await.is_err(), "{origin:?}");
        read_at(&cluster, 0, full.revision / 2).await.context("half of the history fits")?;
    }
    Ok(())
}

#[tokio::test]
async fn a_retention_of_zero_keeps_all_history_and_the_alarm_still_ends() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = create(origin, 1, &[QUOTA, "--auto-compaction-retention=0"]).await?;
        fill(&cluster).await?;
        origin.upgrade(&mut cluster).await?;
        let full = current(&cluster, 0).await?.revision;
        age_history(&mut cluster, 0, full).await?;
        keeps_all_history(&cluster, 0).await?;

        ctl(&cluster, 0, &format!("compaction {full}"))?;
        eventually("a write", async || overwrite(&cluster, 0).await).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_clusters_quota_causes_compactions_and_a_read_replicas_own_does_not() -> Result<()> {
    let mut cluster = create(Origin::New, 1, &[]).await?;
    let replica = cluster.plan_read_replica(0).await?;
    cluster.members[replica].flags.push("--quota-backend-bytes=1000000".to_owned());
    cluster.start_members(&[replica])?;
    let mut revision = 0;
    for _ in 0..56 {
        revision = overwrite(&cluster, 0).await?;
    }

    age_history(&mut cluster, 0, revision).await?;
    age_history(&mut cluster, replica, revision).await?;
    keeps_all_history(&cluster, replica).await?;

    ctl(&cluster, 0, "quota storage 16MiB")?;
    cluster.wait_for_log(0, COMPACTING).await
}

/// Restores every member with `command`, and returns the first revision, on which they all agree.
async fn restore(cluster: &mut Cluster, command: &str) -> Result<i64> {
    let all = Vec::from_iter(0..cluster.members.len());
    all.iter().try_for_each(|member| cluster.kill(*member))?;
    for &member in &all {
        fs::remove_dir_all(&cluster.members[member].data_dir)?;
        ctl(cluster, member, &format!("{command} {}", cluster.restore_flags(member)))?;
    }

    all.iter().try_for_each(|member| cluster.spawn(*member))?;
    // A status request is the first that a starting member answers.
    let first_status = eventually("a status", async || cluster.status(0).await).await?;
    let revision = first_status.header.context("missing header")?.revision;
    ensure!(cluster.wait_converged().await? == revision);
    Ok(revision)
}

async fn token(cluster: &Cluster) -> Result<i64> {
    eventually("a lock", async || Ok(ctl(cluster, 0, "lock ledger -- printenv CONCLAVE_LOCK_TOKEN")?.trim().parse()?))
        .await
}

#[tokio::test]
async fn fencing_tokens_rise_across_restores_and_recoveries() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = create(origin, 3, &[]).await?;
        origin.upgrade(&mut cluster).await?;
        finalize(&cluster, &[]).await?;
        ctl(&cluster, 0, "snapshot save old")?;
        let mut tokens = vec![token(&cluster).await?];

        tokens.extend([restore(&mut cluster, "snapshot restore old").await?, token(&cluster).await?]);
        ctl(&cluster, 0, "backup create --to=.")?;
        tokens.extend([restore(&mut cluster, "backup restore --from=.").await?, token(&cluster).await?]);
        tokens.extend([restore(&mut cluster, "snapshot restore old").await?, token(&cluster).await?]);

        (0..3).try_for_each(|member| cluster.kill(member))?;
        ensure!(cluster.recovery(0)?.status()?.success());
        cluster.start_members(&[0])?;
        tokens.push(token(&cluster).await?);

        ensure!(tokens.is_sorted_by(|earlier, later| earlier < later), "{origin:?}: {tokens:?}");
    }
    Ok(())
}

#[tokio::test]
async fn fencing_tokens_rise_across_restores_of_etcds_snapshot_while_a_member_is_absent() -> Result<()> {
    let etcd = Cluster::start(Kind::Etcd, 1, 0)?;
    let saved = overwrite(&etcd, 0).await?;
    let file = etcd.dir().join("snapshot.db").display().to_string();
    etcd.ctl(0, &["snapshot", "save", &file])?;

    let mut tokens = Vec::new();
    for _ in 0..2 {
        let mut cluster = Cluster::plan(Kind::Conclave, 3, 0)?;
        for member in [0, 1] {
            ctl(&cluster, member, &format!("snapshot restore {file} {}", cluster.restore_flags(member)))?;
        }
        cluster.start_members(&[0, 1])?;
        tokens.extend([token(&cluster).await?, token(&cluster).await?]);
    }
    ensure!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");

    let mut cluster = create(Origin::New, 1, &[]).await?;
    ensure!(restore(&mut cluster, &format!("snapshot restore {file} --bump-revision=7")).await? == saved + 7);
    Ok(())
}

#[tokio::test]
async fn fencing_tokens_of_unfinalized_data_rise_with_the_printed_bump_and_in_a_recovery() -> Result<()> {
    let mut cluster = create(Origin::New, 1, &[]).await?;
    let mut tar = Command::new("tar");
    ensure!(tar.arg("xzf").arg(Release::V0_6.fixture("data.tar.gz")).current_dir(cluster.dir()).status()?.success());
    let command = "snapshot restore snapshot.etcd";
    restore(&mut cluster, command).await?;
    let mut tokens = vec![token(&cluster).await?];

    let trial = cluster.conclavectl(0, &format!("{command} --data-dir=trial"))?.output()?;
    let warning = String::from_utf8(trial.stderr)?;
    let flag = warning.split_whitespace().find(|word| word.starts_with("--bump-revision=")).context("no warning")?;
    tokens.extend([restore(&mut cluster, &format!("{command} {flag}")).await?, token(&cluster).await?]);

    restore(&mut cluster, command).await?;
    cluster.kill(0)?;
    ensure!(cluster.recovery(0)?.status()?.success());
    cluster.start_members(&[0])?;
    tokens.push(token(&cluster).await?);

    ensure!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    Ok(())
}

#[tokio::test]
async fn an_explicit_bump_keeps_exact_revisions() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = create(origin, 1, &[]).await?;
        let saved = overwrite(&cluster, 0).await?;
        origin.upgrade(&mut cluster).await?;
        ctl(&cluster, 0, "snapshot save file")?;

        for bump in [0, 1, 1_000_000_000] {
            let command = format!("snapshot restore file --bump-revision={bump}");
            ensure!(restore(&mut cluster, &command).await? == saved + bump, "{origin:?}, {bump}");
        }
        let by_default = restore(&mut cluster, "snapshot restore file").await?;
        ensure!(by_default > saved + 1_000_000_000, "{origin:?}: {by_default}");

        // A crash loses the bump from the store, and the log repeats it.
        cluster.kill(0)?;
        cluster.start_members(&[0])?;
        ensure!(overwrite(&cluster, 0).await? == by_default + 1);
    }
    Ok(())
}

#[tokio::test]
async fn a_snapshot_is_current_or_fails() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = create(origin, 1, &[QUOTA]).await?;
        fill(&cluster).await?;
        origin.upgrade(&mut cluster).await?;
        let replica = cluster.plan_read_replica(0).await?;
        cluster.start_members(&[replica])?;

        let expected = format!("revision {} ", current(&cluster, 0).await?.revision);
        for (member, format) in [(0, ""), (replica, "--archive")] {
            ctl(&cluster, member, &format!("snapshot save file {format}"))?;
            ensure!(ctl(&cluster, member, "snapshot verify file")?.contains(&expected));
        }

        cluster.kill(0)?;
        let refusal = ctl(&cluster, replica, "snapshot save stale --command-timeout=1s").err();
        ensure!(refusal.context("saved without a quorum")?.to_string().contains("--consistency=s"));
        ensure!(!cluster.dir().join("stale").exists());
        ctl(&cluster, replica, "snapshot save stale --consistency=s")?;
    }
    Ok(())
}
