//! Measures memory, restart, list, compaction, backup and member addition at increasing store sizes.

use std::{ops::Range, time::Instant};

use anyhow::{Result, ensure};
use conclave_proto::etcdserverpb as pb;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::{
    background::{forget, value},
    changes::{add_member, remove_member},
    rank,
};
use crate::{
    client::Client,
    dynamic_cluster::DynamicCluster,
    process::{Kind, peak_memory_mb},
};

const VALUE: usize = 1_024;
const KEYS_PER_GIB: u64 = 1 << 20;
/// Puts per transaction, and keys between compactions. Compacting avoids storing all data twice.
const PUTS_PER_TXN: u64 = 128;
const COMPACTED: u64 = KEYS_PER_GIB / 4;

fn key(number: u64) -> bytes::Bytes {
    format!("/registry/pods/namespace-{:05}/pod-{number:010}", number / 1_000).into()
}

async fn fill(url: &str, keys: Range<u64>) -> Result<()> {
    let client = Client::connect(url).await?;
    let txn = async |first: u64| {
        let put = |n| pb::PutRequest { key: key(n), value: value(n, VALUE).into(), ..Default::default() };
        let success = (first..first + PUTS_PER_TXN)
            .map(|n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) });
        client.kv.clone().txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await?;
        if first.is_multiple_of(COMPACTED) { forget(url).await } else { Ok(()) }
    };
    stream::iter(keys.step_by(PUTS_PER_TXN as usize)).map(txn).buffer_unordered(8).try_collect().await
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

async fn grow(cluster: &mut DynamicCluster, from: u64, gib: u64) -> Result<Value> {
    let memory = |cluster: &DynamicCluster| -> Result<u64> {
        let mut all = cluster.members.iter().filter_map(|member| member.server.as_ref());
        all.try_fold(0, |max, server| Ok(peak_memory_mb(server.pid())?.max(max)))
    };
    let (url, keys) = (cluster.urls().remove(0), gib * KEYS_PER_GIB);
    let filled = seconds(fill(&url, from * KEYS_PER_GIB..keys)).await?;
    let filling_mb = memory(cluster)?;
    cluster.kill(0)?;
    let restart = seconds(async {
        cluster.start(0)?;
        let last = pb::RangeRequest { key: key(keys - 1), ..Default::default() };
        ensure!(cluster.client(0).await?.kv.range(last).await?.into_inner().count == 1, "the last key is missing");
        Ok(())
    });
    let (restart, compaction) = (restart.await?, seconds(forget(&url)).await?);
    let mut client = cluster.client(0).await?;
    let backup = seconds(async {
        let chunks = client.admin.archive(pb::SnapshotRequest {}).await?.into_inner();
        Ok(chunks.try_for_each(async |_| Ok(())).await?)
    });
    let (backup, get, list) = (backup.await?, read(&mut client, keys, 1).await?, read(&mut client, keys, 500).await?);
    let disk = client.admin.info(conclave_proto::conclave::admin::v1::InfoRequest {}).await?.into_inner().db_size;
    let new_member = add_member(cluster, None).await?;
    let row = json!({
        "gib": gib, "disk_gib": disk as f64 / f64::from(1 << 30), "memory_mb": memory(cluster)?.max(filling_mb), "restart_s": restart,
        "get_ms": get, "list_ms": list, "compaction_ms": compaction * 1e3, "backup_s": backup / gib as f64,
        "add_member_s": new_member / gib as f64, "fill_s": filled / (gib - from) as f64,
    });
    eprintln!("{row}");
    remove_member(cluster).await.map(|()| row)
}

/// Measures each of `sizes` (GiB of values, ascending). Needs free space of three times the largest.
///
/// # Errors
/// Fails if a member fails.
pub async fn run(sizes: &[u64]) -> Result<Value> {
    let (mut cluster, mut rows) = (DynamicCluster::begin(Kind::Conclave, &["--quota-backend-bytes=-1"])?, Vec::new());
    for (from, gib) in [0].iter().chain(sizes).zip(sizes) {
        ensure!(gib > from, "sizes must rise");
        rows.push(grow(&mut cluster, *from, *gib).await?);
    }
    Ok(json!({ "rows": rows }))
}
