//! A connection with many long reads does not make another one wait for them.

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

/// Sorting needs the pool, however few keys there are.
fn newest(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..list(prefix)
    }
}

#[tokio::test]
async fn a_light_read_overtakes_another_connections_long_reads() -> Result<()> {
    let cluster =
        Cluster::unproxied(Kind::Conclave, 1, ["--reader-threads=1", "--max-txn-ops=30000"].map(str::to_owned).into())?;
    let gauge = |name| metric(cluster.members[0].client, &format!("conclave_pool_{name}{{pool=\"reader\"}}"));
    let busy = Client::connect(&cluster.members[0].url()).await?;
    let mut light = Client::connect(&cluster.members[0].url()).await?;
    for (prefix, keys) in [("short", 64), ("longer", 65), ("big", 30_000)] {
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

    ensure!(light.kv.range(newest("short")).await?.into_inner().count == 64);
    ensure!(light.kv.range(list("longer")).await?.into_inner().kvs.len() == 65);
    ensure!(gauge("waiting_jobs")? > 0.0, "the light reads waited for the whole flood");
    Ok(())
}
