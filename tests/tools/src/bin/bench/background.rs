//! Fills and compacts the stores of benchmarks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{client::Client, delay::delay};
use conclave_wire::etcdserverpb as pb;
use tokio::task::JoinSet;

/// Retry interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The error returned when apply lags the log. As in etcd, its code is `Unknown`.
const TRAILS: &str = "etcdserver: too many requests";
/// Requests in flight while filling the store.
const WRITERS: u64 = 256;
/// A timeout longer than any measurement.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);

/// Sends `count` puts at full speed, retrying those rejected because apply lags.
pub(super) async fn fill(urls: &[String], prefix: &str, count: u64, bytes: usize) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    let mut clients = Vec::new();
    for url in urls {
        clients.push(Client::connect(url).await?);
    }
    for n in 0..WRITERS {
        let mut kv = clients[usize::try_from(n)? % clients.len()].kv.clone();
        let (next, prefix) = (Arc::clone(&next), prefix.to_owned());
        writers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Relaxed);
                if number >= count {
                    return Ok::<_, anyhow::Error>(());
                }
                let (key, value) = (format!("{prefix}/{number:08}").into(), value(number, bytes).into());
                let put = pb::PutRequest { key, value, ..Default::default() };
                let (until, mut again) = (Instant::now() + TIMEOUT, tokio::time::interval(POLL_INTERVAL));
                while let Err(rejected) = kv.put(put.clone()).await {
                    ensure!(rejected.message() == TRAILS && Instant::now() < until, rejected);
                    again.tick().await;
                }
            }
        });
    }
    while let Some(done) = writers.join_next().await {
        done??;
    }
    Ok(())
}

/// Returns pseudo-random bytes, so that compression does not shrink the store.
pub(super) fn value(number: u64, bytes: usize) -> Vec<u8> {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5555;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(bytes).collect()
}

/// Compacts the history, so that the state does not grow with each round.
pub(super) async fn forget(url: &str) -> Result<()> {
    let mut kv = Client::connect(url).await?.kv;
    let now = kv.range(pb::RangeRequest { key: "state".into(), ..Default::default() }).await?.into_inner();
    let revision = now.header.context("a header")?.revision;
    kv.compact(pb::CompactionRequest { revision, physical: true }).await?;
    Ok(())
}

/// Sleeps for one measurement period.
pub(super) async fn wait_one_period(seconds: u32) {
    delay(Duration::from_secs(seconds.into()), "the load is measured over a period").await;
}
