//! Measures a lock holder and a small reader beside a client that floods the member with expensive requests.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
};
use conclave_wire::{
    etcdserverpb::{self as pb, compare, range_request, request_op::Request},
    v3lockpb::LockRequest,
};
use futures::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use super::{
    Plan,
    background::fill,
    middle,
    page::{Page, each, interleaved},
    rank,
};

const KEYS: u64 = 10_000;
const IN_FLIGHT: usize = 60;
const LIGHT_INTERVAL: Duration = Duration::from_millis(50);
const FIGURES: [&str; 4] = [
    "slowest lease renewal",
    "median write under the lock",
    "slowest list of three keys",
    "time per request of the flood",
];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::against_etcd()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let oldest = Request::RequestRange(pb::RangeRequest {
        limit: 1,
        sort_order: range_request::SortOrder::Ascend.into(),
        sort_target: range_request::SortTarget::Create.into(),
        ..list("queue")
    });

    let floods = [("reads", txn([oldest.clone()])), ("writes", txn([put("queue/new"), oldest]))];
    for (name, heavy) in floods.iter().filter(|(name, _)| plan.has(name)) {
        let samples = interleaved(plan.rounds, |side| {
            let server = Server::start([Kind::Conclave, Kind::Etcd][side], &Options::default())?;
            runtime.block_on(sample(&server.url(), heavy, plan))
        })?;
        for (index, figure) in FIGURES.iter().enumerate() {
            let values = each(&samples, |sample| sample[index]);
            page.measurement(&format!("flood of {name}: {figure}, ms"), values);
        }
    }
    Ok(page)
}

/// Returns the [`FIGURES`].
async fn sample(url: &str, heavy: &pb::TxnRequest, plan: &Plan) -> Result<[f64; 4]> {
    fill(&[url.to_owned()], "queue", KEYS / u64::from(plan.shrink), 16).await?;
    fill(&[url.to_owned()], "config", 3, 16).await?;
    let flooder = Client::connect(url).await?;
    let reader = Client::connect(url).await?;
    let mut holder = Client::connect(url).await?;

    let lease = holder.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await?.into_inner().id;
    let is_held = pb::Compare {
        key: holder.lock.lock(LockRequest { name: "lock".into(), lease }).await?.into_inner().key,
        target: compare::CompareTarget::Lease.into(),
        target_union: Some(compare::TargetUnion::Lease(lease)),
        ..Default::default()
    };
    let guarded = pb::TxnRequest { compare: vec![is_held], ..txn([put("guarded")]) };

    let duration = Duration::from_secs(3) * plan.seconds;
    let end = Instant::now() + duration;
    let flood = async || {
        let mut completed = 0_u32;
        while let Ok(reply) = timeout_at(end, flooder.kv.clone().txn(heavy.clone())).await {
            completed += u32::from(reply.is_ok());
        }
        completed
    };
    let (completed, renewals, writes, lists) = tokio::join!(
        join_all((0..IN_FLIGHT).map(|_| flood())),
        latencies_ms(end, async || Ok(holder.keep_alive(lease).await?.ttl > 0)),
        latencies_ms(end, async || Ok(holder.kv.clone().txn(guarded.clone()).await?.into_inner().succeeded)),
        latencies_ms(end, async || Ok(reader.kv.clone().range(list("config")).await?.into_inner().kvs.len() == 3)),
    );

    Ok([
        rank(&mut renewals?, 1.0),
        middle(&mut writes?),
        rank(&mut lists?, 1.0),
        duration.as_secs_f64() * 1e3 / f64::from(completed.iter().sum::<u32>().max(1)),
    ])
}

/// Repeats a call, which returns whether its response was right. The last one may be cut short by `end`.
async fn latencies_ms(end: Instant, call: impl AsyncFn() -> Result<bool>) -> Result<Vec<f64>> {
    let mut ticker = interval(LIGHT_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The first tick is immediate, and would precede the flood.
    ticker.tick().await;

    let mut latencies = Vec::new();
    loop {
        ticker.tick().await;
        let started = Instant::now();
        if started >= end {
            return Ok(latencies);
        }
        ensure!(timeout_at(end, call()).await.unwrap_or(Ok(true))?, "the lock or a key was lost");
        latencies.push(started.elapsed().as_secs_f64() * 1e3);
    }
}

fn list(directory: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: format!("{directory}/").into(),
        range_end: format!("{directory}0").into(),
        ..Default::default()
    }
}

fn put(key: &'static str) -> Request {
    Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() })
}

fn txn(operations: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}
