//! Measures memory, restart, list, compaction, backup and member addition at increasing store sizes.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::Cluster,
    process::{Kind, peak_memory_mb},
};
use conclave_wire::etcdserverpb as pb;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::{
    background::{forget, value},
    changes::{add_member, remove_member},
    cpu, rank, tables,
};

const VALUE: usize = 1_024;
const KEYS_PER_GIB: u64 = 1 << 20;
/// Puts per transaction, and keys between compactions. Compacting avoids storing all data twice.
const PUTS_PER_TXN: u64 = 128;
const COMPACTED: u64 = KEYS_PER_GIB / 4;
/// Longer than the server waits before it starts to reclaim space.
const IDLE_PERIOD: Duration = Duration::from_secs(6);

fn key(number: u64) -> bytes::Bytes {
    format!("/registry/pods/namespace-{:05}/pod-{number:010}", number / 1_000).into()
}

/// Writes one transaction of consecutive keys from each of `firsts`.
async fn write(client: &Client, firsts: impl Iterator<Item = u64>) -> Result<()> {
    let txn = async |first: u64| {
        let put = |n| pb::PutRequest { key: key(n), value: value(n, VALUE).into(), ..Default::default() };
        let success = (first..first + PUTS_PER_TXN)
            .map(|n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) });
        client.kv.clone().txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await?;
        anyhow::Ok(())
    };
    stream::iter(firsts).map(txn).buffer_unordered(8).try_collect().await
}

async fn fill(url: &str, keys: Range<u64>) -> Result<()> {
    let client = Client::connect(url).await?;
    for first in keys.step_by(COMPACTED as usize) {
        write(&client, (first..first + COMPACTED).step_by(PUTS_PER_TXN as usize)).await?;
        forget(url).await?;
    }
    Ok(())
}

async fn disk_bytes(client: &mut Client) -> Result<f64> {
    Ok(client.admin.info(conclave_wire::conclave::admin::v1::InfoRequest {}).await?.into_inner().db_size as f64)
}

/// Overwrites a tenth of the keys and compacts. Returns the CPU seconds of the compaction, including its background
/// work, and the bytes that it freed.
async fn reclaim(url: &str, pid: u32, keys: u64) -> Result<(f64, f64)> {
    let mut client = Client::connect(url).await?;
    write(&client, (0..keys).step_by(10 * PUTS_PER_TXN as usize)).await?;
    let idle = || tokio::task::spawn_blocking(move || cpu::wait_until_idle(pid, IDLE_PERIOD));
    idle().await??;
    let (used, stored) = (cpu::seconds_of(pid)?, disk_bytes(&mut client).await?);
    forget(url).await?;
    idle().await??;
    Ok((cpu::seconds_of(pid)? - used, stored - disk_bytes(&mut client).await?))
}

/// Returns the median latency of 100 random reads, in ms.
async fn read(client: &mut Client, keys: u64, count: u64) -> Result<f64> {
    let mut times = Vec::new();
    for first in (0..100).map(|_| rand::random_range(0..keys - count)) {
        let (started, range) =
            (Instant::now(), pb::RangeRequest { key: key(first), range_end: key(first + count), ..Default::default() });
        ensure!(client.kv.range(range).await?.into_inner().kvs.len() as u64 == count, "keys are missing");
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(rank(&mut times, 0.5))
}

async fn seconds(work: impl Future<Output = Result<()>>) -> Result<f64> {
    let started = Instant::now();
    work.await.map(|()| started.elapsed().as_secs_f64())
}

async fn grow(cluster: &mut Cluster, from: u64, gib: u64) -> Result<Value> {
    let memory = |cluster: &Cluster| -> Result<u64> {
        let mut all = cluster.members.iter().filter_map(|member| member.server.as_ref());
        all.try_fold(0, |max, server| Ok(peak_memory_mb(server.pid())?.max(max)))
    };
    let (url, keys) = (cluster.urls().remove(0), gib * KEYS_PER_GIB);
    let filled = seconds(fill(&url, from * KEYS_PER_GIB..keys)).await?;
    let filling_mb = memory(cluster)?;
    cluster.kill(0)?;
    let restart = seconds(async {
        cluster.start_member(0).await?;
        let last = pb::RangeRequest { key: key(keys - 1), ..Default::default() };
        ensure!(cluster.client(0).await?.kv.range(last).await?.into_inner().count == 1, "the last key is missing");
        Ok(())
    });
    let restart = restart.await?;
    let mut client = cluster.client(0).await?;
    let backup = seconds(async {
        let chunks = client.admin.archive(pb::SnapshotRequest {}).await?.into_inner();
        Ok(chunks.try_for_each(async |_| Ok(())).await?)
    });
    let (backup, get, list) = (backup.await?, read(&mut client, keys, 1).await?, read(&mut client, keys, 500).await?);
    let disk = disk_bytes(&mut client).await?;
    let new_member = add_member(cluster, None).await?;
    let copying_mb = memory(cluster)?;
    remove_member(cluster).await?;
    let pid = cluster.members[0].server.as_ref().context("the first member is not running")?.pid();
    let (reclaim_cpu, reclaimed) = reclaim(&url, pid, keys).await?;
    let row = json!({
        "gib": gib, "disk_gib": disk / f64::from(1 << 30), "memory_mb": memory(cluster)?.max(filling_mb).max(copying_mb),
        "restart_s": restart, "get_ms": get, "list_ms": list,
        "reclaim_cpu_s": reclaim_cpu, "reclaimed_mb": reclaimed / 1e6, "backup_s": backup / gib as f64,
        "add_member_s": new_member / gib as f64, "fill_s": filled / (gib - from) as f64,
    });
    eprintln!("{row}");
    Ok(row)
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Store sizes in GiB, ascending. Needs free disk space of three times the largest.
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    gib: Vec<u64>,
}

/// Limits for memory with the default caches, and for restart time.
const LIMITS: [(&str, f64); 2] = [("memory_mb", 400.0), ("restart_s", 5.0)];

pub(super) async fn report(plan: &Plan) -> Result<()> {
    let result = run(&plan.gib).await?;
    tables::print("size", &result)?;
    for row in result["rows"].as_array().into_iter().flatten() {
        ensure!(LIMITS.iter().all(|(field, max)| row[field].as_f64() <= Some(*max)), "above {LIMITS:?}: {row}");
    }
    Ok(())
}

/// Measures each of `sizes` (GiB of values, ascending). Needs free space of three times the largest.
///
/// # Errors
/// Fails if a member fails.
async fn run(sizes: &[u64]) -> Result<Value> {
    let (mut cluster, mut rows) =
        (Cluster::bootstrap(Kind::Conclave, 1, &["--quota-backend-bytes=-1"]).await?, Vec::new());
    for (from, gib) in [0].iter().chain(sizes).zip(sizes) {
        ensure!(gib > from, "sizes must rise");
        rows.push(grow(&mut cluster, *from, *gib).await?);
    }
    Ok(json!({ "rows": rows }))
}
