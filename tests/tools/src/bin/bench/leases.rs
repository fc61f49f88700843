//! Measures the duration of a mass lease expiry and its impact on put latency.
//!
//! Each lease has one key. The member is restarted so that all deadlines are equal.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, bail, ensure};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb as pb;
use futures::{StreamExt, TryStreamExt, stream};

use super::{
    impact::{Round, Traffic},
    report::{Column, Report},
};

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Plan {
    #[arg(long, default_value_t = 100_000)]
    leases: i64,
    /// Lease TTL in seconds. Must exceed twice the time needed to grant all leases.
    #[arg(long, default_value_t = 60)]
    ttl: i64,
    /// Shuffle the keys, as random names would. Measures only Conclave.
    #[arg(long)]
    scattered: bool,
    /// Puts a second.
    #[arg(long, default_value_t = 500)]
    rate: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Rounds against etcd, each of which takes at least three minutes.
    #[arg(long, default_value_t = 1)]
    etcd_rounds: u32,
}

impl Plan {
    /// The one key of a lease.
    fn key(&self, id: i64) -> String {
        format!(
            "leased/{:08x}",
            if self.scattered { id.reverse_bits().cast_unsigned() >> 32 } else { id.cast_unsigned() }
        )
    }
}

/// Requests in flight while granting.
const LOADERS: usize = 128;
/// Duration of the baseline, long enough for a p99 over a few thousand puts.
const QUIET: Duration = Duration::from_secs(10);
/// A member flushes its memtables within this time before a mass expiry. That cost is also reported.
const BEFORE: Duration = Duration::from_secs(3);
/// Timeout for a lease to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Limits for the duration of the expiry, and for the p99 of puts relative to the baseline.
const MAX_SECONDS: f64 = 3.0;
const MAX_RATIO: f64 = 1.5;

pub(super) async fn report(plan: &Plan) -> Result<()> {
    let mut report = Report::default();
    let etcd_rounds = if plan.scattered { 0 } else { plan.etcd_rounds };
    let sides = [(Kind::Conclave, plan.rounds), (Kind::Etcd, etcd_rounds)];
    for (kind, rounds) in sides.into_iter().filter(|(_, rounds)| *rounds > 0) {
        let column = report.add_column(kind.name());
        for _ in 0..rounds {
            one_round(kind, plan, column).await?;
        }
    }
    report.finish(if plan.scattered { "leases-scattered" } else { "leases" })
}

async fn one_round(kind: Kind, plan: &Plan, column: &mut Column) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data_dir = Some(dir.path().join("data"));
    let options = Options { data_dir, addresses: Some(free_ports()?), ..Options::default() };
    let mut server = Server::start(kind, &options)?;
    let started = Instant::now();
    grant(&Client::connect(&server.url()).await?, plan).await?;
    column.add("Granting, s", started.elapsed().as_secs_f64());
    server.stop()?;
    // A lease checkpointed at half its TTL would expire before the others.
    let lived = started.elapsed();
    ensure!(lived.as_secs() < plan.ttl.unsigned_abs() / 2, "granting and stopping took {lived:?}: give a longer --ttl");
    let server = Server::start(kind, &options)?;
    let client = Client::connect(&server.url()).await?;
    ensure!(remaining(&client).await? == plan.leases, "leases are gone already");

    let recording = Traffic::puts(plan.rate as f64).start(&[server.url()]).await?;
    // Skip the first period, while the caches are cold.
    let calm = SystemTime::now() + QUIET;
    let first = poll_until(async || {
        let requested_at = SystemTime::now();
        Ok((!exists(&client, plan, 1).await?).then_some(requested_at))
    })
    .await?;
    let last = poll_until(async || all_gone(&client, plan).await).await?;
    let puts = recording.finish()?;
    ensure!(first - BEFORE >= calm + QUIET, "leases expired before the baseline was measured: give a longer --ttl");

    // etcd rejects writes when apply lags too far.
    let is_limited = kind == Kind::Conclave;
    ensure!(!is_limited || puts.failed() == 0, "{} puts failed", puts.failed());
    let seconds = last.duration_since(first)?.as_secs_f64();
    let round = Round { baseline: puts.within(calm..calm + QUIET), during: puts.within(first..last), seconds };
    round.report(column, is_limited.then_some(MAX_RATIO), is_limited.then_some(MAX_SECONDS));
    column.add("p99 just before, ms", puts.within(first - BEFORE..first).p99_ms());
    Ok(())
}

async fn grant(client: &Client, plan: &Plan) -> Result<()> {
    let grant_one = async |id| {
        client.lease.clone().lease_grant(pb::LeaseGrantRequest { id, ttl: plan.ttl }).await?;
        let put = pb::PutRequest { key: plan.key(id).into(), value: "held".into(), lease: id, ..Default::default() };
        client.kv.clone().put(put).await?;
        anyhow::Ok(())
    };
    stream::iter(1..=plan.leases).map(grant_one).buffer_unordered(LOADERS).try_collect().await
}

/// Returns whether the lease's key exists.
async fn exists(client: &Client, plan: &Plan, id: i64) -> Result<bool> {
    // There is only one member, and etcd would delay a linearizable read until its backlog is applied.
    let request = pb::RangeRequest { key: plan.key(id).into(), serializable: true, ..Default::default() };
    Ok(client.kv.clone().range(request).await?.into_inner().count > 0)
}

async fn remaining(client: &Client) -> Result<i64> {
    let range =
        pb::RangeRequest { key: "leased/".into(), range_end: "leased0".into(), count_only: true, ..Default::default() };
    Ok(client.kv.clone().range(range).await?.into_inner().count)
}

/// Returns the current time if all leases are gone. They expire in ID order, so polling the last one is enough.
/// Counting would add load to the measurement.
async fn all_gone(client: &Client, plan: &Plan) -> Result<Option<SystemTime>> {
    if exists(client, plan, plan.leases).await? {
        return Ok(None);
    }
    // Exclude the confirming count: it scans all deleted keys and can itself delay puts.
    let gone = SystemTime::now();
    Ok((remaining(client).await? == 0).then_some(gone))
}

/// Polls `check` until it returns a time.
async fn poll_until(check: impl AsyncFn() -> Result<Option<SystemTime>>) -> Result<SystemTime> {
    let (until, mut ticker) = (Instant::now() + EXPIRY_TIMEOUT, tokio::time::interval(Duration::from_millis(20)));
    while ticker.tick().await.into_std() < until {
        if let Some(when) = check().await? {
            return Ok(when);
        }
    }
    bail!("leases are still there after {EXPIRY_TIMEOUT:?}")
}
