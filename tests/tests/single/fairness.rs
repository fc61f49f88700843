//! A connection with many long reads does not make another one wait for them.
//!
//! Reading a metric blocks the test's thread, so the floods are sent from another.

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    process::{Kind, metric},
};
use conclave_wire::etcdserverpb::{
    self as pb,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use tokio::task::JoinSet;

const FLOOD: u32 = 400;

fn list(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: format!("{prefix}/").into(), range_end: format!("{prefix}0").into(), ..Default::default() }
}

fn newest(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..list(prefix)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_light_read_overtakes_another_connections_long_reads() -> Result<()> {
    let cluster =
        Cluster::unproxied(Kind::Conclave, 1, ["--reader-threads=1", "--max-txn-ops=30000"].map(str::to_owned).into())?;
    let gauge = |name| metric(cluster.members[0].client, &format!("conclave_pool_{name}{{pool=\"reader\"}}"));
    let busy = Client::connect(&cluster.members[0].url()).await?;
    let mut light = Client::connect(&cluster.members[0].url()).await?;
    for (prefix, keys) in [("short", 64), ("longer", 500), ("big", 30_000)] {
        let put = |n| pb::PutRequest { key: format!("{prefix}/{n}").into(), ..Default::default() };
        let success = (0..keys).map(|n| pb::RequestOp { request: Some(Request::RequestPut(put(n))) }).collect();
        light.kv.txn(pb::TxnRequest { success, ..Default::default() }).await?;
    }
    ensure!(light.kv.range(list("short")).await?.into_inner().kvs.len() == 64);
    ensure!(gauge("wait_seconds_total")? == 0.0, "a short list needs no pool");

    let mut flood = JoinSet::new();
    for _ in 0..FLOOD {
        let mut kv = busy.kv.clone();
        flood.spawn(async move { kv.range(newest("big")).await });
    }
    eventually("queue", async || {
        ensure!(gauge("waiting_jobs")? > f64::from(FLOOD / 2));
        Ok(())
    })
    .await?;

    ensure!(light.kv.range(newest("longer")).await?.into_inner().count == 500);
    ensure!(light.kv.range(list("longer")).await?.into_inner().kvs.len() == 500);
    ensure!(gauge("waiting_jobs")? > 0.0, "the light reads waited for the whole flood");
    Ok(())
}

/// The jobs of one connection run in order, so only slices let its later read finish before its earlier ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sorted_and_past_reads_run_in_slices() -> Result<()> {
    const READS: u32 = 200;
    let cluster =
        Cluster::unproxied(Kind::Conclave, 1, ["--reader-threads=1", "--max-txn-ops=30000"].map(str::to_owned).into())?;
    let waiting = || metric(cluster.members[0].client, "conclave_pool_waiting_jobs{pool=\"reader\"}");
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    let mut revision = 0;
    for (prefix, keys) in [("small", 500), ("big", 30_000), ("big", 30_000)] {
        let put = |n| pb::PutRequest { key: format!("{prefix}/{n}").into(), ..Default::default() };
        let success = (0..keys).map(|n| pb::RequestOp { request: Some(Request::RequestPut(put(n))) }).collect();
        let response = client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await?.into_inner();
        revision = response.header.unwrap_or_default().revision - 1;
    }

    let past = pb::RangeRequest { revision, ..list("big") };
    for (request, is_txn) in
        [(newest("big"), false), (past, false), (pb::RangeRequest { revision, ..newest("big") }, true)]
    {
        let mut reads = JoinSet::new();
        for _ in 0..READS {
            let mut kv = client.kv.clone();
            let request = request.clone();
            let success = vec![pb::RequestOp { request: Some(Request::RequestRange(request.clone())) }];
            let txn = pb::TxnRequest { success, ..Default::default() };
            reads.spawn(
                async move { if is_txn { kv.txn(txn).await.map(drop) } else { kv.range(request).await.map(drop) } },
            );
        }
        eventually("queue", async || {
            ensure!(waiting()? > f64::from(READS * 3 / 4));
            Ok(())
        })
        .await?;

        ensure!(client.kv.range(newest("small")).await?.into_inner().count == 500);
        ensure!(waiting()? > 0.0, "the short read waited for all of {request:?}");

        reads.shutdown().await;
        eventually("empty queue", async || {
            ensure!(waiting()? == 0.0);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_write_that_scans_a_few_large_values_takes_a_turn() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    let turns = || metric(cluster.members[0].client, "conclave_write_turns_total");
    for (value_bytes, expected_turns) in [(10, 0.0), (200_000, 1.0)] {
        for key in ["files/a", "files/b"] {
            let value = vec![b'x'; value_bytes].into();
            client.kv.put(pb::PutRequest { key: key.into(), value, ..Default::default() }).await?;
        }

        let put = Request::RequestPut(pb::PutRequest { key: "written".into(), ..Default::default() });
        let success =
            [put, Request::RequestRange(list("files"))].map(|request| pb::RequestOp { request: Some(request) });
        client.kv.txn(pb::TxnRequest { success: success.into(), ..Default::default() }).await?;
        ensure!(turns()? == expected_turns, "values of {value_bytes} bytes");
    }
    Ok(())
}
