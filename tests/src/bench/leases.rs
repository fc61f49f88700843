//! Many leases that run out at once: how soon all of them are gone, and whether puts feel it.
//!
//! Leases are granted with a key each, and the member is restarted, so that all deadlines are the same. Puts come at a fixed rate
//! before and while they run out. Latencies are counted from when a put was *due*, so that a stall is counted in full.

use std::{
    fmt::Write as _,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{background::median, commit, machine};
use crate::{
    client::Client,
    process::{Kind, Options, Server, free_ports},
};

/// What is measured, and how often.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub leases: i64,
    /// Seconds that each lives.
    pub ttl: i64,
    /// Puts a second.
    pub rate: u64,
    pub rounds: u32,
    pub etcd_rounds: u32,
}

/// Requests under way while granting.
const LOADERS: i64 = 128;
/// A quiet stretch long enough for a 99th percentile of a few thousand puts.
const QUIET: Duration = Duration::from_secs(10);

/// Runs the plan; what it measured, as JSON. Conclave is the first of `servers`.
///
/// # Errors
/// If a member fails, or granting takes half as long as the leases live.
pub async fn run(plan: &Plan) -> Result<Value> {
    let mut servers = Vec::new();
    for (kind, times) in [(Kind::Conclave, plan.rounds), (Kind::Etcd, plan.etcd_rounds)] {
        let mut rounds = Vec::new();
        for _ in 0..times {
            let round = round(kind, plan).await?;
            eprintln!("{} {round}", kind.name());
            rounds.push(round);
        }
        if !rounds.is_empty() {
            let (took, ratio) = (median(&rounds, "all_gone_s"), median(&rounds, "ratio"));
            servers.push(json!({ "server": kind.name(), "all_gone_s": took, "ratio": ratio, "rounds": rounds }));
        }
    }
    Ok(
        json!({ "machine": machine(), "commit": commit(), "leases": plan.leases, "rate": plan.rate, "servers": servers }),
    )
}

/// The table, for people.
#[must_use]
pub fn markdown(result: &Value) -> String {
    let [commit, machine] = ["commit", "machine"].map(|field| result[field].as_str().unwrap_or_default());
    let mut out = format!(
        "# Leases that run out at once\n\nOne member, commit {commit}, {machine}. {} leases with a key each have the same deadline. \
         {} puts a second arrive (open loop): for {} s while all is quiet, and from when the first lease is gone until the last one \
         is. Medians of the rounds.\n\n\
         | server | all gone, s | each | quiet p99, ms | p99 meanwhile, ms | ratio | each | puts that failed |\n|---|--:|---|--:|--:|--:|---|--:|\n",
        result["leases"],
        result["rate"],
        QUIET.as_secs(),
    );
    for server in result["servers"].as_array().into_iter().flatten() {
        let rounds = server["rounds"].as_array().map_or(&[][..], Vec::as_slice);
        let each = |field: &str| {
            let figures = rounds.iter().map(|round| format!("{:.2}", round[field].as_f64().unwrap_or(f64::NAN)));
            figures.collect::<Vec<_>>().join(", ")
        };
        let [took, quiet, busy, ratio, failed] =
            ["all_gone_s", "quiet_p99_ms", "meanwhile_p99_ms", "ratio", "failed"].map(|field| median(rounds, field));
        let (name, times, ratios) = (server["server"].as_str().unwrap_or_default(), each("all_gone_s"), each("ratio"));
        let _ = writeln!(
            out,
            "| {name} | **{took:.2}** | {times} | {quiet:.2} | {busy:.2} | **{ratio:.2}** | {ratios} | {failed} |"
        );
    }
    out
}

async fn round(kind: Kind, plan: &Plan) -> Result<Value> {
    let folder = tempfile::tempdir()?;
    let data_dir = Some(folder.path().join("data"));
    let options = Options { data_dir, addresses: Some(free_ports()?), ..Options::default() };
    let mut server = Server::start(kind, &options)?;
    let began = Instant::now();
    grant(&Client::connect(&server.url()).await?, plan).await?;
    let granting = began.elapsed();
    ensure!(granting.as_secs() < plan.ttl.unsigned_abs() / 2, "granting took {granting:?}: give a longer --ttl");
    server.stop()?;
    let server = Server::start(kind, &options)?;
    let client = Client::connect(&server.url()).await?;
    ensure!(left(&client).await? == plan.leases, "leases are gone already");

    // The first stretch is that of a member that has just started, whose caches are cold.
    let mut quiet = Latencies::default();
    for _ in 0..2 {
        let puts = Puts::start(&client, kind, plan.rate);
        tokio::time::sleep_until((Instant::now() + QUIET).into()).await;
        quiet = puts.stop().await?;
    }
    // Nothing is measured until shortly before: a stretch of the same length, with the same puts.
    let busy = loop {
        let puts = Puts::start(&client, kind, plan.rate);
        let (first, gone) = watch(&client, plan.leases, QUIET).await?;
        let puts = puts.stop().await?;
        if let Some(gone) = gone {
            break (first.context("what is gone began to go")?, gone, puts);
        }
    };
    let (first, gone, puts) = busy;
    let took = (gone - first).as_secs_f64();
    let (during, failed) = (puts.during(first, gone), quiet.failed() + puts.failed());
    let (quiet_p99, busy_p99) = (quiet.p99(), during.p99());
    let ratio = busy_p99.as_secs_f64() / quiet_p99.as_secs_f64();
    Ok(json!({
        "granting_s": granting.as_secs_f64(), "all_gone_s": took, "puts_quiet": quiet.0.len(), "puts_meanwhile": during.0.len(),
        "quiet_p99_ms": quiet_p99.as_secs_f64() * 1e3, "meanwhile_p99_ms": busy_p99.as_secs_f64() * 1e3,
        "meanwhile_max_ms": during.max().as_secs_f64() * 1e3, "ratio": ratio, "failed": failed,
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
                let (key, value) = (format!("leased/{id:08}").into(), "held".into());
                client.kv.put(pb::PutRequest { key, value, lease: id, ..Default::default() }).await?;
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}

/// Whether the lease is there.
async fn is_there(client: &Client, id: i64) -> Result<bool> {
    // The member is alone; and etcd would answer a linearizable read when it has applied all that waits.
    let request = pb::RangeRequest { key: format!("leased/{id:08}").into(), serializable: true, ..Default::default() };
    Ok(client.kv.clone().range(request).await?.into_inner().count > 0)
}

async fn left(client: &Client) -> Result<i64> {
    let range =
        pb::RangeRequest { key: "leased/".into(), range_end: "leased0".into(), count_only: true, ..Default::default() };
    Ok(client.kv.clone().range(range).await?.into_inner().count)
}

/// When the first lease was seen gone, and all of them, if that is within the time. All run out at the same moment and go in the
/// order of their ids, so it is enough to look for one: to count those that are left is work for the server that would be measured
/// with the rest.
async fn watch(client: &Client, all: i64, time: Duration) -> Result<(Option<Instant>, Option<Instant>)> {
    let (until, mut first) = (Instant::now() + time, None);
    let mut looks = tokio::time::interval(Duration::from_millis(20));
    loop {
        looks.tick().await;
        let before = Instant::now();
        if first.is_none() && !is_there(client, 1).await? {
            first = Some(before);
        }
        if first.is_some() && !is_there(client, all).await? {
            // The count only confirms it, and steps over all that was deleted: puts that wait for that do not wait for leases.
            let gone = Instant::now();
            if left(client).await? == 0 {
                return Ok((first, Some(gone)));
            }
        }
        // Once they go, it is waited for the end.
        if first.is_none() && before > until {
            return Ok((None, None));
        }
    }
}

/// When each put was due, how long after that it was answered, and whether by an error: etcd refuses writes when it applies too far behind.
#[derive(Clone, Debug, Default)]
struct Latencies(Vec<(Instant, Duration, bool)>);

impl Latencies {
    fn p99(&self) -> Duration {
        let mut sorted: Vec<_> = self.0.iter().map(|(_, took, _)| *took).collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() * 99 / 100).copied().unwrap_or_default()
    }

    fn max(&self) -> Duration {
        self.0.iter().map(|(_, took, _)| *took).max().unwrap_or_default()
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
    seen: Arc<Mutex<Latencies>>,
    task: tokio::task::JoinHandle<Result<()>>,
}

impl Puts {
    /// One when each is due, however many are under way. Only etcd may fail one.
    fn start(client: &Client, kind: Kind, rate: u64) -> Self {
        let (stop, seen) = (Arc::<AtomicBool>::default(), Arc::<Mutex<Latencies>>::default());
        let (stopping, noting, client) = (Arc::clone(&stop), Arc::clone(&seen), client.clone());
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
                    noting.lock().expect("nobody panics with it").0.push((due, due.elapsed(), put.is_err()));
                    if kind == Kind::Etcd { Ok(()) } else { put.map(drop) }
                });
            }
            while let Some(done) = tasks.join_next().await {
                done??;
            }
            Ok(())
        });
        Self { stop, seen, task }
    }

    async fn stop(self) -> Result<Latencies> {
        self.stop.store(true, SeqCst);
        self.task.await??;
        Ok(std::mem::take(&mut *self.seen.lock().expect("nobody panics with it")))
    }
}
