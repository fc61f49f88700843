//! Values that are stored once, on real members: the bytes that they cost, and each way of copying them.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_state::mvcc::{LARGE_VALUE_BYTES, LARGE_VALUE_LEVEL};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, Options, Server, ctl, metric},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

async fn start(size: usize, flags: &[&str]) -> Result<(Cluster, Client)> {
    let cluster = Cluster::unproxied(Kind::Conclave, size, flags.iter().map(ToString::to_string).collect())?;
    cluster.wait_for_feature_level(LARGE_VALUE_LEVEL).await?;
    let client = Client::connect(&cluster.members[0].url()).await?;
    Ok((cluster, client))
}

/// Returns incompressible bytes.
fn noise(bytes: usize) -> Bytes {
    let mut noise = vec![0; bytes];
    ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut noise);
    noise.into()
}

/// Cuts `data` into values of `bytes`, and puts them under the keys from 0 in one transaction. Returns its revision.
async fn put(client: &Client, data: &Bytes, bytes: usize) -> Result<i64> {
    let success = data.chunks(bytes).enumerate().map(|(number, value)| {
        let put =
            pb::PutRequest { key: format!("k{number:03}").into(), value: data.slice_ref(value), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    });
    let response = client.kv.clone().txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await?;
    Ok(response.into_inner().header.context("missing header")?.revision)
}

/// Returns all values at `revision`, concatenated.
async fn read(url: &str, revision: i64) -> Result<Vec<u8>> {
    let request = pb::RangeRequest { key: "k".into(), range_end: "l".into(), revision, ..Default::default() };
    let kvs = Client::connect(url).await?.kv.range(request).await?.into_inner().kvs;
    Ok(kvs.into_iter().flat_map(|kv| kv.value).collect())
}

fn allocated_bytes(dir: &Path) -> Result<u64> {
    Ok(fs::read_dir(dir)?.filter_map(|file| file.ok()?.metadata().ok()).map(|file| file.blocks() * 512).sum())
}

/// Returns the bytes that the member has passed to write calls.
fn written_bytes(cluster: &Cluster) -> Result<usize> {
    let io = fs::read_to_string(format!("/proc/{}/io", cluster.members[0].server.as_ref().context("stopped")?.pid()))?;
    Ok(io.lines().find_map(|line| line.strip_prefix("wchar: ")).context("missing wchar")?.parse()?)
}

#[tokio::test]
async fn a_value_is_written_to_the_log_and_the_store_once_and_freed_by_compaction() -> Result<()> {
    let (cluster, mut client) = start(1, &["--memtable-bytes=8000000"]).await?;
    let [log, store] = ["log", "kv"].map(|name| cluster.members[0].data_dir.join(name));
    let empty = allocated_bytes(&log)? + allocated_bytes(&store)?;
    ensure!(empty < 6 << 20, "an empty member takes {empty} bytes besides its ballast");

    // More values than one entry releases, so that the leader has to continue.
    let (data, rounds) = (noise(128 * LARGE_VALUE_BYTES), 100);
    let (before, mut revision) = (written_bytes(&cluster)?, 0);
    for _ in 0..rounds {
        revision = put(&client, &data, LARGE_VALUE_BYTES).await?;
    }
    let amplification = (written_bytes(&cluster)? - before) as f64 / (rounds * data.len()) as f64;
    println!("{amplification:.2} bytes written per byte");
    ensure!((1.0..2.5).contains(&amplification), "{amplification} bytes were written per byte");

    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
    eventually("release of the replaced values", async || {
        let bytes = allocated_bytes(&store)?;
        ensure!(bytes < 3 << 20, "the store takes {bytes} bytes");
        Ok(())
    })
    .await?;
    ensure!(read(&cluster.members[0].url(), 0).await? == data);
    Ok(())
}

#[tokio::test]
async fn a_member_that_installs_a_snapshot_and_crashes_has_all_values() -> Result<()> {
    let flags =
        ["--log-segment-bytes=65536", "--log-keep-bytes=65536", "--snapshot-count=5", "--snapshot-catchup-entries=1"];
    let ((mut cluster, client), data) = (start(3, &flags).await?, noise(100_000));
    let (old, new) = (data.slice(..50_000), data.slice(50_000..));
    let revision = eventually("the first put", async || put(&client, &old, 10_000).await).await?;
    // The others truncate their logs in the background, so each absence is longer than the last.
    let mut absences = (0..8).map(|doublings| 20 << doublings);
    while metric(cluster.members[2].client, "conclave_archives_installed_total")? == 0.0 {
        cluster.kill(2)?;
        for _ in 0..absences.next().context("the member never needed a snapshot")? {
            eventually("a put", async || put(&client, &new, 10_000).await).await?;
        }
        cluster.start_members(&[2])?;
        cluster.caught_up().await?;
    }
    cluster.kill(2)?;
    cluster.start_members(&[2])?;
    cluster.wait_converged().await?;
    for (revision, expected) in [(revision, old), (0, new)] {
        ensure!(eventually("a read", async || read(&cluster.members[2].url(), revision).await).await? == expected);
    }
    Ok(())
}

#[tokio::test]
async fn snapshots_in_both_formats_restore_large_values() -> Result<()> {
    let ((cluster, mut client), data) = (start(1, &[]).await?, noise(100_000));
    let (old, new) = (data.slice(..50_000), data.slice(50_000..));
    put(&client, &new, 10_000).await?;
    let revision = put(&client, &old, 10_000).await?;
    put(&client, &new, 10_000).await?;
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
    for (format, bump) in [("", 0), ("--archive", 0), ("--archive", 1_000)] {
        let dir = tempfile::tempdir()?;
        let save = format!("--endpoints={} snapshot save {format} saved", cluster.members[0].client);
        for line in [save, format!("snapshot restore saved --data-dir=data --bump-revision={bump}")] {
            ctl(dir.path(), &line)?;
        }
        let restored =
            Server::start(Kind::Conclave, &Options { data_dir: Some(dir.path().join("data")), ..Options::default() })?;
        ensure!(read(&restored.url(), 0).await? == new, "{format} {bump}");
        ensure!(bump > 0 || read(&restored.url(), revision).await? == old, "{format}");
    }
    Ok(())
}
