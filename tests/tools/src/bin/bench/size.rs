//! Measures memory, restart, list, compaction, backup and member addition at increasing store sizes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use conclave_tests::{client::Client, process::Kind};
use conclave_wire::etcdserverpb as pb;
use futures::{StreamExt, TryStreamExt, stream};

use super::{
    background::{forget, value},
    changes::{add_member, remove_member},
    cpu, rank,
    report::{Column, Report},
    store::{MAX_MEMORY_MB, MAX_RESTART_SECONDS, Store, key},
};

const VALUE: u32 = 1_024;
const KEYS_PER_GIB: u32 = 1 << 20;
/// Puts per transaction, and keys between compactions. Compacting avoids storing all data twice.
const PUTS_PER_TXN: u32 = 128;
const COMPACTED: u32 = KEYS_PER_GIB / 4;
/// Longer than the server waits before it starts to reclaim space.
const IDLE_PERIOD: Duration = Duration::from_secs(6);

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    /// Store sizes in GiB, ascending, from 0.01 to 4,000. Needs free disk space of three times the largest.
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    gib: Vec<f64>,
}

pub(super) async fn report(plan: &Plan) -> Result<()> {
    ensure!(plan.gib.is_sorted_by(|smaller, larger| smaller < larger), "sizes must rise");
    ensure!(plan.gib.iter().all(|gib| (0.01..=4_000.0).contains(gib)), "sizes must be from 0.01 to 4,000 GiB");

    let mut report = Report::default();
    let mut store = Store::start(Kind::Conclave, &["--quota-backend-bytes=-1"], VALUE).await?;
    for &gib in &plan.gib {
        measure_at(&mut store, gib, report.add_column(&format!("{gib} GiB of values"))).await?;
    }
    report.finish("size")
}

async fn measure_at(store: &mut Store, gib: f64, column: &mut Column) -> Result<()> {
    let keys = ((gib * f64::from(KEYS_PER_GIB)) as u32).next_multiple_of(PUTS_PER_TXN);
    let added_gib = f64::from(keys - store.keys) / f64::from(KEYS_PER_GIB);
    let started = Instant::now();
    fill(store, keys).await?;
    column.add("Fill, s/GiB", started.elapsed().as_secs_f64() / added_gib);
    let filling_mb = store.peak_memory_mb()?;
    column.add_limited("Restart, s", store.restart().await?, MAX_RESTART_SECONDS);

    let mut client = store.cluster.client(0).await?;
    let started = Instant::now();
    client.admin.archive(pb::SnapshotRequest {}).await?.into_inner().try_for_each(async |_| Ok(())).await?;
    column.add("Backup, s/GiB", started.elapsed().as_secs_f64() / gib);
    column.add("Get, ms", read(&mut client, keys, 1).await?);
    column.add("List of 500, ms", read(&mut client, keys, 500).await?);
    column.add("Disk, GiB", disk_bytes(&mut client).await? / f64::from(1 << 30));

    column.add("Add a member, s/GiB", add_member(&mut store.cluster, None).await? / gib);
    let copying_mb = store.peak_memory_mb()?;
    remove_member(&mut store.cluster).await?;

    let (cpu_seconds, freed_bytes) = reclaim(&store.url(), store.cluster.server(0)?.pid(), keys).await?;
    column.add("Compaction, CPU s", cpu_seconds);
    column.add("Freed, MB", freed_bytes / 1e6);
    let peak_mb = store.peak_memory_mb()?.max(filling_mb).max(copying_mb);
    column.add_limited("Peak memory, MB", peak_mb as f64, MAX_MEMORY_MB as f64);
    Ok(())
}

/// Writes one transaction of consecutive keys from each of `firsts`.
async fn write(client: &Client, firsts: impl Iterator<Item = u32>) -> Result<()> {
    let txn = async |first: u32| {
        let put =
            |n| pb::PutRequest { key: key(n), value: value(n.into(), VALUE as usize).into(), ..Default::default() };
        let success = (first..first + PUTS_PER_TXN)
            .map(|n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) });
        client.kv.clone().txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await?;
        anyhow::Ok(())
    };
    stream::iter(firsts).map(txn).buffer_unordered(8).try_collect().await
}

async fn fill(store: &mut Store, keys: u32) -> Result<()> {
    let client = store.cluster.client(0).await?;
    while store.keys < keys {
        let end = keys.min(store.keys + COMPACTED);
        write(&client, (store.keys..end).step_by(PUTS_PER_TXN as usize)).await?;
        forget(&store.url()).await?;
        store.keys = end;
    }
    Ok(())
}

async fn disk_bytes(client: &mut Client) -> Result<f64> {
    Ok(client.admin.info(conclave_wire::conclave::admin::v1::InfoRequest {}).await?.into_inner().db_size as f64)
}

/// Overwrites a tenth of the keys and compacts. Returns the CPU seconds of the compaction, including its background
/// work, and the bytes that it freed.
async fn reclaim(url: &str, pid: u32, keys: u32) -> Result<(f64, f64)> {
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
async fn read(client: &mut Client, keys: u32, count: u32) -> Result<f64> {
    let mut times = Vec::new();
    for first in (0..100).map(|_| rand::random_range(0..keys - count)) {
        let (started, range) =
            (Instant::now(), pb::RangeRequest { key: key(first), range_end: key(first + count), ..Default::default() });
        ensure!(client.kv.range(range).await?.into_inner().kvs.len() as u32 == count, "keys are missing");
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(rank(&mut times, 0.5))
}
