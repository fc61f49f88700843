//! Measures the duration of a mass lease expiry and its impact on put latency.
//!
//! Each lease has one key. The member is restarted so that all deadlines are equal. Puts arrive at a fixed rate before
//! and during expiry. Latency is measured from a put's *scheduled* time, so that stalls count in full.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{background::median, cpu::Ticks, tables};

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
const LOADERS: i64 = 128;
/// Duration of the baseline, long enough for a p99 over a few thousand puts.
const QUIET: Duration = Duration::from_secs(10);
/// A member flushes its memtables within this time before a mass expiry. That cost is also reported.
const BEFORE: Duration = Duration::from_secs(3);
/// Timeout for a lease to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Limits for the duration of the expiry, and for the p99 of puts relative to the baseline.
const LIMITS: [(&str, f64); 2] = [("all_gone_s", 3.0), ("ratio", 1.5)];

pub(super) async fn report(plan: &Plan) -> Result<()> {
    let Plan { scattered, rounds, etcd_rounds, .. } = *plan;
    let ours = run(Kind::Conclave, rounds, plan).await?;
    tables::print(if scattered { "leases-scattered" } else { "leases" }, &ours)?;
    if etcd_rounds > 0 && !scattered {
        tables::print("leases-etcd", &run(Kind::Etcd, etcd_rounds, plan).await?)?;
    }
    ensure!(LIMITS.iter().all(|(field, max)| ours[field].as_f64().is_some_and(|is| is <= *max)), "above {LIMITS:?}");
    Ok(())
}

/// Measures `times` expiries and returns the results as JSON.
///
/// # Errors
/// Fails if a member fails, or granting takes half the TTL.
async fn run(kind: Kind, times: u32, plan: &Plan) -> Result<Value> {
    let mut rounds = Vec::new();
    for _ in 0..times {
        let round = round(kind, plan).await?;
        eprintln!("{} {round}", kind.name());
        rounds.push(round);
    }
    Ok(json!({ "all_gone_s": median(&rounds, "all_gone_s"), "ratio": median(&rounds, "ratio"), "rounds": rounds }))
}

async fn round(kind: Kind, plan: &Plan) -> Result<Value> {
    let dir = tempfile::tempdir()?;
    let data_dir = Some(dir.path().join("data"));
    let options = Options { data_dir, addresses: Some(free_ports()?), ..Options::default() };
    let mut server = Server::start(kind, &options)?;
    let started = Instant::now();
    grant(&Client::connect(&server.url()).await?, plan).await?;
    let granting = started.elapsed();
    server.stop()?;
    // A lease checkpointed at half its TTL would expire before the others.
    let lived = started.elapsed();
    ensure!(lived.as_secs() < plan.ttl.unsigned_abs() / 2, "granting and stopping took {lived:?}: give a longer --ttl");
    let server = Server::start(kind, &options)?;
    let client = Client::connect(&server.url()).await?;
    ensure!(remaining(&client).await? == plan.leases, "leases are gone already");

    measure(&client, kind, plan, granting).await
}

async fn measure(client: &Client, kind: Kind, plan: &Plan, granting: Duration) -> Result<Value> {
    let puts = Puts::start(client, kind, plan.rate);
    // Skip the first period, while the caches are cold.
    let calm = Instant::now() + QUIET;
    tokio::time::sleep_until(calm.into()).await;
    let ticks = Ticks::now()?;
    tokio::time::sleep_until((calm + QUIET).into()).await;
    let quiet_stolen = ticks.stolen_since()?;
    let first = poll_until(async || {
        let requested_at = Instant::now();
        Ok((!exists(client, plan, 1).await?).then_some(requested_at))
    })
    .await?;
    let ticks = Ticks::now()?;
    let last = poll_until(async || all_gone(client, plan).await).await?;
    let (stolen, puts) = (ticks.stolen_since()?, puts.stop().await?);
    ensure!(first - BEFORE >= calm + QUIET, "leases expired before the baseline was measured: give a longer --ttl");
    let [quiet, before, during] =
        [(calm, calm + QUIET), (first - BEFORE, first), (first, last)].map(|(from, to)| puts.during(from, to));
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    Ok(json!({
        "granting_s": granting.as_secs_f64(), "all_gone_s": (last - first).as_secs_f64(), "puts_quiet": quiet.0.len(),
        "puts_meanwhile": during.0.len(), "quiet_p99_ms": ms(quiet.p99()), "before_p99_ms": ms(before.p99()),
        "meanwhile_p99_ms": ms(during.p99()), "meanwhile_max_ms": ms(during.max()), "ratio": ms(during.p99()) / ms(quiet.p99()),
        "failed": puts.failed(), "quiet_stolen": quiet_stolen, "stolen": stolen,
    }))
}

async fn grant(client: &Client, plan: &Plan) -> Result<()> {
    let next = Arc::new(AtomicI64::new(1));
    let mut tasks = JoinSet::new();
    for _ in 0..LOADERS {
        let (mut client, next, plan) = (client.clone(), Arc::clone(&next), *plan);
        tasks.spawn(async move {
            loop {
                let id = next.fetch_add(1, SeqCst);
                if id > plan.leases {
                    return Ok::<_, anyhow::Error>(());
                }
                client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: plan.ttl }).await?;
                let (key, value) = (plan.key(id).into(), "held".into());
                client.kv.put(pb::PutRequest { key, value, lease: id, ..Default::default() }).await?;
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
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
async fn all_gone(client: &Client, plan: &Plan) -> Result<Option<Instant>> {
    if exists(client, plan, plan.leases).await? {
        return Ok(None);
    }
    // Exclude the confirming count: it scans all deleted keys and can itself delay puts.
    let gone = Instant::now();
    Ok((remaining(client).await? == 0).then_some(gone))
}

/// Polls `check` until it returns a time.
async fn poll_until(check: impl AsyncFn() -> Result<Option<Instant>>) -> Result<Instant> {
    let (until, mut ticker) = (Instant::now() + EXPIRY_TIMEOUT, tokio::time::interval(Duration::from_millis(20)));
    while ticker.tick().await.into_std() < until {
        if let Some(when) = check().await? {
            return Ok(when);
        }
    }
    bail!("leases are still there after {EXPIRY_TIMEOUT:?}")
}

/// Each put's scheduled time, latency and whether it failed. etcd rejects writes when apply lags too far.
#[derive(Debug, Default)]
struct Latencies(Vec<(Instant, Duration, bool)>);

impl Latencies {
    fn p99(&self) -> Duration {
        let mut sorted: Vec<_> = self.0.iter().map(|(_, elapsed, _)| *elapsed).collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() * 99 / 100).copied().unwrap_or_default()
    }

    fn max(&self) -> Duration {
        self.0.iter().map(|(_, elapsed, _)| *elapsed).max().unwrap_or_default()
    }

    fn failed(&self) -> usize {
        self.0.iter().filter(|(.., failed)| *failed).count()
    }

    fn during(&self, from: Instant, to: Instant) -> Self {
        Self(self.0.iter().filter(|(due, ..)| (from..to).contains(due)).copied().collect())
    }
}

struct Puts {
    stop: Arc<AtomicBool>,
    latencies: Arc<Mutex<Latencies>>,
    task: tokio::task::JoinHandle<Result<()>>,
}

impl Puts {
    /// Starts an open-loop put load. Failures are tolerated only from etcd.
    fn start(client: &Client, kind: Kind, rate: u64) -> Self {
        let (stop, latencies) = (Arc::<AtomicBool>::default(), Arc::<Mutex<Latencies>>::default());
        let (stopping, noting, client) = (Arc::clone(&stop), Arc::clone(&latencies), client.clone());
        let task = tokio::spawn(async move {
            let mut clock = tokio::time::interval(Duration::from_secs(1) / u32::try_from(rate)?);
            let (mut tasks, mut n) = (JoinSet::new(), 0_u64);
            while !stopping.load(SeqCst) {
                let due = clock.tick().await.into_std();
                n += 1;
                let (mut client, noting) = (client.clone(), Arc::clone(&noting));
                tasks.spawn(async move {
                    let (key, value) = (format!("put/{}", n % 1_000).into(), vec![b'v'; 256].into());
                    let put = client.kv.put(pb::PutRequest { key, value, ..Default::default() }).await;
                    noting.lock().expect("the lock is not poisoned").0.push((due, due.elapsed(), put.is_err()));
                    if kind == Kind::Etcd { Ok(()) } else { put.map(drop) }
                });
            }
            while let Some(done) = tasks.join_next().await {
                done??;
            }
            Ok(())
        });
        Self { stop, latencies, task }
    }

    async fn stop(self) -> Result<Latencies> {
        self.stop.store(true, SeqCst);
        self.task.await??;
        Ok(std::mem::take(&mut *self.latencies.lock().expect("the lock is not poisoned")))
    }
}
