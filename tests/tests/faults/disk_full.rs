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
use conclave_wire::{conclave::admin::v1::LogRequest, etcdserverpb as pb};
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
