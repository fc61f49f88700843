//! Tests members on small in-memory file systems. `tests/tools` fills and breaks real ones.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use conclave_state::mvcc::LARGE_VALUE_LEVEL;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, metric, skip},
};
use conclave_wire::{
    conclave::admin::v1::LogRequest,
    etcdserverpb::{self as pb, request_op::Request},
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tonic::Code;

/// Covers the data directory `$0` with a copy on a file system of 48 MiB, and runs the remaining arguments.
const ON_SMALL_DISK: &str = r#"set -e
(cd "$0"; rm -f ballast; mount -t tmpfs -o size=48m tmpfs "$0"; cp -a --sparse=never . "$0")
exec "$@""#;

/// The disk has room for the snapshot's 40 MiB once, but the file and the new store's tables each need that much.
#[tokio::test]
async fn a_member_rejects_a_snapshot_until_the_new_store_fits() -> Result<()> {
    const VALUES: usize = 40;
    const INSTALLED: &str = "conclave_archives_installed_total";
    if !Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        skip("no mount namespaces: snapshots on a full disk are not tested");
        return Ok(());
    }
    let flags =
        ["--log-segment-bytes=65536", "--log-keep-bytes=65536", "--snapshot-count=5", "--snapshot-catchup-entries=1"];
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, flags.map(str::to_owned).into())?;
    // From this level on, the store holds each value once.
    cluster.wait_for_feature_level(LARGE_VALUE_LEVEL).await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    cluster.members[follower].server.take().context("the member is not running")?.stop()?;

    let mut client = Client::connect(&cluster.members[leader].url()).await?;
    let first_missed = client.maintenance.status(pb::StatusRequest {}).await?.into_inner().raft_index + 1;
    let mut incompressible = vec![0; 1 << 20];
    ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut incompressible);
    let value = Bytes::from(incompressible);
    for number in 0..VALUES {
        let put = pb::PutRequest { key: format!("k{number}").into(), value: value.clone(), ..Default::default() };
        eventually("a put", async || Ok(client.kv.clone().put(put.clone()).await?)).await?;
    }
    for url in cluster.urls() {
        let admin = Client::connect(&url).await?.admin;
        eventually("log truncation", async || match admin.clone().log(LogRequest { first: first_missed }).await {
            Err(status) if status.code() == Code::OutOfRange => Ok(()),
            _ => bail!("{url} still has entry {first_missed}"),
        })
        .await?;
    }

    let dir = cluster.members[follower].data_dir.display().to_string();
    let under = ["unshare", "--mount", "sh", "-c", ON_SMALL_DISK, dir.as_str()];
    cluster.members[follower].under = under.map(str::to_owned).into();
    cluster.spawn(follower)?;
    let server = cluster.members[follower].server.as_ref().context("the member is not running")?;
    server.wait_for_log("aborted receiving a snapshot").await?;

    // The same process must catch up: nothing restarts it.
    let mut grow = Command::new("nsenter");
    grow.arg(format!("--target={}", server.pid())).args(["--mount", "mount", "-o", "remount,size=1g"]).arg(&dir);
    ensure!(grow.status()?.success(), "cannot grow the file system\n{}", server.log());
    let installed = eventually("installed snapshot", async || {
        ensure!(metric(server.client, INSTALLED)? >= 1.0, "{INSTALLED} is 0");
        Ok(())
    });
    installed.await.with_context(|| cluster.logs())?;
    cluster.wait_converged().await?;
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), serializable: true, ..Default::default() };
    let kvs = Client::connect(&server.url()).await?.kv.range(all).await?.into_inner().kvs;
    let intact = kvs.iter().filter(|kv| kv.value == value).count();
    ensure!(intact == VALUES, "the member has {intact} of {VALUES} values");
    Ok(())
}

/// Writes 12 MB of values that a deletion copies, in six parts, and attaches them to lease 1.
async fn write_parts(client: &mut Client) -> Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for batch in 0..48 {
        let put = |number| {
            let mut value = vec![0; 2_500];
            rng.fill_bytes(&mut value);
            let key = format!("{}/{batch}/{number}", batch / 8).into();
            let put = pb::PutRequest { key, value: value.into(), lease: 1, ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        client.kv.txn(pb::TxnRequest { success: (0..100).map(put).collect(), ..Default::default() }).await?;
        client.keep_alive(1).await?;
    }
    Ok(())
}

#[tokio::test]
async fn deletions_that_would_fill_the_disk_wait_until_they_fit() -> Result<()> {
    const FREE_BYTES: u64 = 5 << 20;
    if !Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        skip("no mount namespaces: deletions on a full disk are not tested");
        return Ok(());
    }
    let flags = ["--log-segment-bytes=1048576", "--memtable-bytes=4194304"];
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &flags).await?;
    let mut client = cluster.client(0).await?;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 6 }).await?;
    write_parts(&mut client).await?;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 2, ttl: 6 }).await?;
    cluster.stop(0).await?;

    let fill = format!(r#"fallocate -l $(($(df -B1 --output=avail "$0" | tail -1) - {FREE_BYTES})) "$0/filler"; exec"#);
    let script = ON_SMALL_DISK.replace("48m", "64m").replace("exec", &fill);
    let dir = cluster.members[0].data_dir.display().to_string();
    cluster.members[0].under = ["unshare", "--mount", "sh", "-c", &script, &dir].map(str::to_owned).into();
    cluster.start_member(0).await?;

    let mut client = cluster.client(0).await?;
    let below =
        |end: u32| pb::DeleteRangeRequest { key: "0".into(), range_end: end.to_string().into(), prev_kv: false };
    let failure = vec![pb::RequestOp { request: Some(Request::RequestDeleteRange(below(6))) }];
    for refusal in [
        client.kv.delete_range(below(6)).await.err(),
        client.kv.txn(pb::TxnRequest { failure, ..Default::default() }).await.err(),
        client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.err(),
    ] {
        let status = refusal.context("a deletion that cannot fit was accepted")?;
        ensure!(status.code() == Code::ResourceExhausted && status.message().contains("disk space"), "{status}");
    }

    let has_leases = async |expected: &[i64]| {
        let leases = cluster.client(0).await?.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
        ensure!(leases.iter().map(|lease| &lease.id).eq(expected), "{leases:?}");
        Ok(())
    };
    cluster.wait_for_log(0, "postponed lease expiry").await?;
    eventually("expiry of only the small lease", async || has_leases(&[1]).await).await?;

    // Follow the error's advice.
    let revision = client.kv.delete_range(below(0)).await?.into_inner().header.context("no header")?.revision;
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await?;
    for part in 1..=4 {
        let deleted = eventually("room for a part", async || Ok(client.kv.clone().delete_range(below(part)).await?));
        let deleted = deleted.await?.into_inner();
        if deleted.deleted > 0 {
            let revision = deleted.header.context("no header")?.revision;
            client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        }
    }
    eventually("expiry of the large lease", async || has_leases(&[]).await).await
}
