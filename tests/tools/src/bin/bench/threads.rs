//! Measures the CPU time per write of each thread on the leader of three. A sole member would apply on its log thread.
//!
//! The two sides are both Conclave: a conditional update of a large collection, and a put of a small one.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_tests::{client::Client, cluster::Cluster, process::Kind};
use conclave_wire::etcdserverpb::{self as pb, compare::CompareResult};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::{
    LARGE_QUOTA, Plan,
    collection::{Collection, concurrently, json_like_text, put, put_op},
    cpu,
    page::{Page, each, interleaved},
};

const LARGE: Collection = Collection { name: "nodes", keys: 200_000, value_bytes: 500, versions: 1 };
const SMALL: Collection = Collection { keys: 1_000, value_bytes: 256, ..LARGE };
const IN_FLIGHT: usize = 1_000;
/// Prefixes of thread names.
const THREADS: [&str; 7] = ["apply", "raft", "log", "peer", "api", "prefetch", "rocksdb"];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::unproxied(Kind::Conclave, 3, vec![LARGE_QUOTA.to_owned()])?;
    let leader = cluster.members[runtime.block_on(cluster.leader())?].server.as_ref().context("the leader runs")?;
    let mut client = runtime.block_on(Client::connect(&leader.url()))?;
    runtime.block_on(LARGE.write(&mut client, plan.shrink, 0))?;

    let text = json_like_text(&mut ChaCha8Rng::seed_from_u64(0));
    let count = 15_000 * plan.seconds / plan.shrink;
    let settled_us = || -> Result<Vec<f64>> {
        cpu::wait_until_idle(leader.pid(), Duration::from_millis(300))?;
        THREADS.iter().map(|name| cpu::threads_us(leader.pid(), name)).collect()
    };
    let samples: [Vec<Vec<f64>>; 2] = interleaved(plan.rounds, |side| {
        let collection = [LARGE, SMALL][side];
        let writes = (0..count).map(|_| {
            let key = collection.key(rand::random_range(0..collection.keys / plan.shrink));
            let start = rand::random_range(0..text.len() - collection.value_bytes);
            write(&client, key, text.slice(start..start + collection.value_bytes), side == 0)
        });
        let before = settled_us()?;
        runtime.block_on(concurrently(writes, IN_FLIGHT))?;
        Ok(settled_us()?.iter().zip(before).map(|(after, before)| (after - before) / f64::from(count)).collect())
    })?;

    let mut page = Page::default();
    for (index, name) in THREADS.into_iter().enumerate() {
        let values = each(&samples, |sample| sample[index]);
        page.measurement_with_goal(&format!("`{name}`: CPU, µs"), (name == "apply").then_some(1.5), values);
    }
    Ok(page)
}

async fn write(client: &Client, key: Bytes, value: Bytes, is_conditional: bool) -> Result<(), tonic::Status> {
    let mut kv = client.kv.clone();
    if !is_conditional {
        return kv.put(put(key, value)).await.map(drop);
    }
    let exists = pb::Compare { key: key.clone(), result: CompareResult::Greater.into(), ..Default::default() };
    let txn = pb::TxnRequest { compare: vec![exists], success: vec![put_op(key, value)], failure: Vec::new() };
    kv.txn(txn).await.map(drop)
}
