//! Guards the hot paths against extra allocations. Unlike timings, these counts do not depend on the machine or its
//! load, and an extra copy shows in the bytes. RocksDB's allocations are not counted.
//!
//! Calls are sequential, so each bears the full cost of a batch. Lower a figure when you make its call cheaper.

use std::{os::unix::net::UnixStream, path::PathBuf};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb::{self as pb, compare, request_op::Request, watch_request::RequestUnion};
use tokio_stream::StreamExt;

/// Allocations and bytes of one call, with values of 1 KiB.
const PUT: [u64; 2] = [52, 19_600];
const UPDATE: [u64; 2] = [63, 22_900];
const GET: [u64; 2] = [16, 7_400];
const LIST_OF_500: [u64; 2] = [54, 64_000];
const PUT_FOR_100_WATCHERS: [u64; 2] = [61, 30_200];

/// Allowed relative deviation, since compiler and library versions differ slightly.
const LEEWAY: f64 = 0.1;

struct Meter {
    socket: PathBuf,
    exceeded: Vec<String>,
}

impl Meter {
    fn totals(&self) -> Result<[u64; 2]> {
        let output = std::io::read_to_string(UnixStream::connect(&self.socket)?)?;
        let (times, bytes) = output.split_once(' ').context("expected two numbers")?;
        Ok([times.parse()?, bytes.parse()?])
    }

    /// Compares the lowest decile, because background timers add allocations to any call that is delayed.
    async fn check(&mut self, name: &str, figures: [u64; 2], mut call: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        let (mut before, mut costs) = (self.totals()?, Vec::new());
        for _ in 0..400 {
            call().await?;
            let after = self.totals()?;
            costs.push([0, 1].map(|n| after[n] - before[n]));
            before = after;
        }
        let cost = [0, 1].map(|n| {
            costs.sort_unstable_by_key(|cost| cost[n]);
            costs[costs.len() / 10][n]
        });
        println!("{name}: {cost:?}");
        if (0..2).any(|n| cost[n].abs_diff(figures[n]) as f64 > LEEWAY * figures[n] as f64) {
            self.exceeded.push(format!("{name} costs {cost:?}, expected {figures:?}"));
        }
        Ok(())
    }
}

fn put(number: u32) -> pb::PutRequest {
    pb::PutRequest { key: format!("key/{number:03}").into(), value: vec![7; 1_024].into(), ..Default::default() }
}

/// Returns a conditional update like those of Kubernetes.
fn update(seen: i64) -> pb::TxnRequest {
    let (target, target_union) = (compare::CompareTarget::Mod.into(), Some(compare::TargetUnion::ModRevision(seen)));
    let get = pb::RangeRequest { key: put(0).key, ..Default::default() };
    pb::TxnRequest {
        compare: vec![pb::Compare { key: put(0).key, target, target_union, ..Default::default() }],
        success: vec![pb::RequestOp { request: Some(Request::RequestPut(put(0))) }],
        failure: vec![pb::RequestOp { request: Some(Request::RequestRange(get)) }],
    }
}

#[tokio::test]
async fn hot_path_allocations_match_their_baselines() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut meter = Meter { socket: dir.path().join("counts"), exceeded: Vec::new() };
    let env = vec![("COUNTS_SOCKET".to_owned(), meter.socket.display().to_string())];
    let options = Options { program: Some(env!("CARGO_BIN_EXE_counted").into()), env, ..Options::default() };
    let server = Server::start(Kind::Conclave, &options)?;
    let Client { mut kv, mut watch, .. } = Client::connect(&server.url()).await?;
    for number in 0..500 {
        kv.put(put(number)).await?;
    }
    meter.check("a put", PUT, async || Ok(kv.put(put(0)).await.map(drop)?)).await?;
    let mut seen = kv.put(put(0)).await?.into_inner().header.context("missing header")?.revision;
    let updating = async || {
        ensure!(kv.txn(update(seen)).await?.into_inner().succeeded);
        seen += 1;
        Ok(())
    };
    meter.check("an update", UPDATE, updating).await?;
    for (name, figures, range_end, limit) in [("a get", GET, "", 1), ("a list", LIST_OF_500, "key0", 500)] {
        let range = pb::RangeRequest { key: put(0).key, range_end: range_end.into(), limit, ..Default::default() };
        let reading = async || {
            ensure!(kv.range(range.clone()).await?.into_inner().kvs.len() as i64 == limit);
            Ok(())
        };
        meter.check(name, figures, reading).await?;
    }
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key: put(0).key, ..Default::default() });
    let creates = tokio_stream::iter(vec![pb::WatchRequest { request_union: Some(create) }; 100]);
    let mut reported = watch.watch(creates.chain(tokio_stream::pending())).await?.into_inner();
    let mut receive_all = async |events: usize| {
        for _ in 0..100 {
            ensure!(reported.message().await?.context("the stream ended")?.events.len() == events);
        }
        Ok(())
    };
    receive_all(0).await?;
    let watched = async || {
        kv.put(put(0)).await?;
        receive_all(1).await
    };
    meter.check("a put that is watched", PUT_FOR_100_WATCHERS, watched).await?;
    ensure!(meter.exceeded.is_empty(), "allocations and bytes: {:#?}", meter.exceeded);
    Ok(())
}
