//! Benchmarks the client's queue, topic and assigner on Conclave and etcd, while killing worker processes.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Client, Error, Options as ClientOptions, Session, SessionOptions,
    placement::{Assigner, Member},
    queue::{Job, Length, Queue, QueueOptions},
    topic::{Record, Topic, TopicOptions},
};
use conclave_tests::process::{Kind, Options, Process, Server};
use futures::future::try_join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    background::wait_one_period,
    cpu::seconds_of,
    report::{Column, Report},
};

const WORKERS: usize = 4;
const BODY_BYTES: usize = 100;
const SHARDS: usize = 64;
const HANDOFFS: usize = 10;
/// Timeout for progress.
const STUCK: Duration = Duration::from_secs(120);

async fn begin(url: &str) -> Result<(Client, Session)> {
    let client = ClientOptions::new([url]).connect().await?;
    let session =
        Session::begin(&client, SessionOptions { ttl: Duration::from_secs(2), ..SessionOptions::FAST_TAKEOVER })
            .await?;
    Ok((client, session))
}

/// Returns wall-clock time, which all processes share.
fn now_us() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64)
}

/// Runs a worker until it is killed. It owns shards if `batch` is 0; otherwise it runs jobs and prints each batch's
/// start and end.
///
/// # Errors
/// Fails if the session or the server is lost.
pub(super) async fn work(url: &str, batch: usize) -> Result<()> {
    let (client, session) = begin(url).await?;
    if batch == 0 {
        let mut member = Assigner::open(&client, "shards").await?.join(&session, "child", 1).await?;
        return owns(&mut member, usize::MAX).await;
    }
    let queue = Queue::open(&client, "jobs").await?;
    let mut worker = queue.worker(&session);
    loop {
        let (claims, started_us) = (worker.claim(batch).await?, now_us());
        ensure!(claims[0].is_protected(), "its session is in jeopardy");
        let jobs: Vec<_> = claims.iter().map(|claim| String::from_utf8_lossy(claim.body.trim_ascii())).collect();
        println!("{started_us} {} {}", claims[0].token(), jobs.join(" "));
        tokio::task::yield_now().await;
        let ended_us = now_us();
        println!("{}", if claims[0].is_protected() { ended_us } else { started_us });
        queue.done(&claims).await?;
    }
}

struct Worker {
    process: Process,
    log: PathBuf,
}

/// Job, token, start time and end time.
type Run = [u64; 4];

impl Worker {
    fn start(url: &str, batch: usize, log: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["work", url, &batch.to_string()]).stdout(File::create(log)?);
        Ok(Self { process: Process::spawn(&mut command)?, log: log.into() })
    }

    fn kill(&mut self, runs: &mut Vec<Run>) -> Result<()> {
        // The work ends with the signal, which is some time before the process has exited.
        self.process.signal(Signal::KILL)?;
        let killed_us = now_us();
        self.process.kill()?;

        let log = fs::read_to_string(&self.log)?;
        let mut lines = log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        while let Some(line) = lines.next() {
            let numbers = line.split(' ').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
            let ended_us = lines.next().map_or(Ok(killed_us), str::parse)?;
            runs.extend(numbers[2..].iter().map(|job| [*job, numbers[1], numbers[0], ended_us]));
        }
        Ok(())
    }
}

async fn produce(queue: &Queue, jobs: usize, batch: usize) -> Result<()> {
    let mut heartbeats = tokio::time::interval(Duration::from_millis(20));
    for first in (0..jobs).step_by(batch) {
        let some: Vec<_> = (first..jobs).take(batch).map(|job| Job::new(format!("{job:BODY_BYTES$}"))).collect();
        let started = Instant::now();
        while let Err(error) = queue.put(&some).await {
            ensure!(matches!(error, Error::Full { .. }) && started.elapsed() < STUCK, error);
            heartbeats.reset();
            heartbeats.tick().await;
        }
    }
    Ok(())
}

/// Enqueues jobs while workers run them, and kills a worker about twice per second.
///
/// # Errors
/// Fails if a job never ran, or ran on two workers at once.
async fn jobs(kind: Kind, jobs: usize, batch: usize) -> Result<Value> {
    let (server, dir) = (Server::start(kind, &Options::default())?, tempfile::tempdir()?);
    let options = QueueOptions { max_jobs: 10_000, max_attempts: 100, ..Default::default() };
    let queue = Queue::declare(&ClientOptions::new([server.url()]).connect().await?, "jobs", options).await?;
    let start = |n: usize| Worker::start(&server.url(), batch, &dir.path().join(n.to_string()));
    let (mut workers, mut runs, mut kills) = ((0..WORKERS).map(start).collect::<Result<Vec<_>>>()?, Vec::new(), 0);
    let (started, cpu_before) = (Instant::now(), seconds_of(server.pid())?);
    let mut all = std::pin::pin!(async {
        produce(&queue, jobs, batch).await?;
        let (mut heartbeats, put) = (tokio::time::interval(Duration::from_millis(100)), Instant::now());
        while queue.length().await? != Length::default() {
            ensure!(put.elapsed() < STUCK, "jobs are left");
            heartbeats.tick().await;
        }
        Ok(())
    });
    while tokio::time::timeout(Duration::from_millis(rand::random_range(0..1_000)), &mut all)
        .await
        .ok()
        .transpose()?
        .is_none()
    {
        let n = rand::random_range(0..WORKERS);
        workers[n].kill(&mut runs)?;
        (workers[n], kills) = (start(n)?, kills + 1);
    }
    let (seconds, cpu_after) = (started.elapsed().as_secs_f64(), seconds_of(server.pid())?);
    workers.iter_mut().try_for_each(|worker| worker.kill(&mut runs))?;
    runs.sort_unstable();
    for pair in runs.windows(2).filter(|pair| pair[0][0] == pair[1][0]) {
        ensure!(pair[0][1] < pair[1][1] && pair[0][3] <= pair[1][2], "two live claims: {pair:?}");
    }
    let all_runs = runs.len();
    runs.dedup_by_key(|run| run[0]);
    ensure!(runs.iter().map(|run| run[0]).eq(0..jobs as u64), "{} of {jobs} jobs were run", runs.len());
    Ok(json!({
        "jobs": jobs, "kills": kills, "run_again": all_runs - jobs, "per_s": jobs as f64 / seconds,
        "cpu_us": (cpu_after - cpu_before) * 1e6 / jobs as f64,
    }))
}

/// Measures the server's CPU ms per second with no workers and with 100 idle ones.
async fn idle(server: &Server, column: &mut Column) -> Result<()> {
    let (client, session) = begin(&server.url()).await?;
    let queue = Queue::declare(&client, "idle", QueueOptions::default()).await?;
    let measure = async || {
        wait_one_period(1).await;
        let before = seconds_of(server.pid())?;
        wait_one_period(4).await;
        anyhow::Ok((seconds_of(server.pid())? - before) * 250.0)
    };
    column.add("Idle server CPU, ms/s", measure().await?);
    tokio::select! {
        cost = measure() => cost.map(|cost| column.add("Idle server CPU with 100 waiting workers, ms/s", cost)),
        _ = try_join_all((0..100).map(async |_| queue.worker(&session).claim(1).await)) => anyhow::bail!("a worker did not wait"),
    }
}

async fn records(server: &Server, column: &mut Column) -> Result<()> {
    const BATCHES: usize = 200;
    let (client, session) = begin(&server.url()).await?;
    let topic = Topic::declare(&client, "topic", TopicOptions::default()).await?;
    let (batch, all, started) =
        (vec![Record::new("", vec![b'x'; BODY_BYTES]); 64], (16 * BATCHES * 64) as f64, Instant::now());
    for _ in 0..BATCHES {
        try_join_all((0..16).map(|partition| topic.append(partition, &batch))).await?;
    }
    let (appended, mut consumer) = (started.elapsed(), topic.consumer(&session, "group", "one").await?);
    for _ in 0..16 * BATCHES {
        consumer.poll(64).await?.commit().await?;
    }
    let consumed = started.elapsed() - appended;
    column.add("Topic records appended per second, 16 partitions", all / appended.as_secs_f64());
    column.add("Topic records committed per second, one consumer", all / consumed.as_secs_f64());
    Ok(())
}

async fn owns(member: &mut Member, shards: usize) -> Result<()> {
    while member.shards().count() != shards {
        tokio::time::timeout(STUCK, member.next()).await.context("no shard moves")??;
    }
    Ok(())
}

/// Times rebalancing: until a new member has half the shards, and until it has all after the other is killed.
async fn measure_rebalancing(server: &Server, column: &mut Column) -> Result<()> {
    let (client, session) = begin(&server.url()).await?;
    let assigner = Assigner::declare(&client, "shards", SHARDS as u32).await?;
    for _ in 0..HANDOFFS {
        let (child, started) = (Worker::start(&server.url(), 0, "/dev/null".as_ref())?, Instant::now());
        while !assigner.owners().await?.iter().all(|owner| owner.as_ref().is_some_and(|owner| owner.name == "child")) {
            ensure!(started.elapsed() < STUCK, "the child takes no shards");
        }
        let (started_at, mut member) = (Instant::now(), assigner.join(&session, "parent", 1).await?);
        owns(&mut member, SHARDS / 2).await?;
        let joined = started_at.elapsed();
        drop(child);
        owns(&mut member, SHARDS).await?;
        let reassigned = started_at.elapsed() - joined;
        column.add("Time to move 32 of 64 shards to a new owner, ms", joined.as_secs_f64() * 1e3);
        column.add("Time to reassign a killed owner's shards, ms", reassigned.as_secs_f64() * 1e3);
    }
    Ok(())
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Plan {
    #[arg(long, default_value_t = 1_000_000)]
    jobs: usize,
    /// Only the jobs, on Conclave, in batches of this size.
    #[arg(long)]
    batch: Option<usize>,
}

pub(super) async fn report(plan: &Plan) -> Result<()> {
    match plan.batch {
        Some(batch) => jobs(Kind::Conclave, plan.jobs, batch).await.map(|result| println!("{result}")),
        None => run(plan).await,
    }
}

/// Runs all benchmarks. etcd gets a tenth of the jobs.
///
/// # Errors
/// Fails if a server or a client fails, or a guarantee is violated.
async fn run(plan: &Plan) -> Result<()> {
    const JOB_MEASURES: [(&str, &str); 5] = [
        ("jobs", "jobs"),
        ("kills", "workers killed"),
        ("run_again", "jobs repeated"),
        ("per_s", "jobs/s"),
        ("cpu_us", "server CPU per job, µs"),
    ];
    let mut report = Report::default();
    for (kind, count) in [(Kind::Conclave, plan.jobs), (Kind::Etcd, plan.jobs / 10)] {
        let column = report.column(kind.name());
        for (name, count, batch) in [("Batches of 64", count, 64), ("Single jobs", count.min(5_000), 1)] {
            let result = jobs(kind, count, batch).await?;
            for (field, measure) in JOB_MEASURES {
                column.add(&format!("{name}: {measure}"), result[field].as_f64().context(field)?);
            }
        }

        let server = Server::start(kind, &Options::default())?;
        idle(&server, column).await?;
        measure_rebalancing(&server, column).await?;
        records(&server, column).await?;
    }
    report.finish("queues")
}
