//! Compares the cost of a job from a backlog, with few and many workers, on Conclave, etcd and PostgreSQL.
//!
//! Each worker has its own connection, claims one job at a time, and completes it in a second durable write. PostgreSQL's
//! workers are the clients of `pgbench`, which claim with `FOR UPDATE SKIP LOCKED`.

use std::{
    cell::Cell,
    fs,
    os::unix::{fs::chown, process::CommandExt},
    path::PathBuf,
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Options as ClientOptions, Session, SessionOptions,
    queue::{Job, Length, Queue, QueueOptions},
};
use conclave_tests::process::{Kind, Options, Server, script, stdout_of};
use futures::future::try_join_all;
use tempfile::TempDir;

use super::{
    cpu::seconds_of,
    report::{Column, Report},
};

const WORKERS: [usize; 2] = [4, 40];
const BODY_BYTES: usize = 100;
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

const CLAIM_AND_COMPLETE: &str = "\
UPDATE jobs SET attempts = attempts + 1, claimed_until = now() + interval '30 seconds' WHERE id = (
    SELECT id FROM jobs WHERE claimed_until IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED
) RETURNING id, body \\gset
DELETE FROM jobs WHERE id = :id;
";

/// Measures each store with about `jobs` jobs.
pub(super) async fn compare(report: &mut Report, jobs: usize) -> Result<()> {
    // Each worker does the same number of jobs.
    let jobs = jobs.next_multiple_of(WORKERS[1]);
    for workers in WORKERS {
        for kind in [Kind::Conclave, Kind::Etcd] {
            drain_queue(kind, workers, jobs, report.column(kind.name())).await?;
        }
        let postgres = Postgres::start()?;
        let version = postgres.sql("SHOW server_version")?;
        let name = format!("PostgreSQL {}", version.split_whitespace().next().context("no version")?);
        postgres.drain(workers, jobs, report.column(&name))?;
    }
    Ok(())
}

/// Takes three samples of each store.
pub(super) async fn published(shrink: u32) -> Result<Report> {
    let mut report = Report::default();
    for _ in 0..3 {
        compare(&mut report, 2_000 / shrink as usize).await?;
    }
    Ok(report)
}

fn record(column: &mut Column, workers: usize, jobs: usize, seconds: f64, cpu_seconds: f64) {
    column.add(&format!("Backlog, {workers} workers: jobs/s"), jobs as f64 / seconds);
    column.add(&format!("Backlog, {workers} workers: server CPU per job, µs"), cpu_seconds * 1e6 / jobs as f64);
}

async fn drain_queue(kind: Kind, workers: usize, jobs: usize, column: &mut Column) -> Result<()> {
    let server = Server::start(kind, &Options::default())?;
    let connect = async || ClientOptions::new([server.url()]).connect().await;
    let producer = Queue::declare(&connect().await?, "jobs", QueueOptions::default()).await?;
    for batch in vec![Job::new(vec![b'x'; BODY_BYTES]); jobs].chunks(64) {
        producer.put(batch).await?;
    }
    let mut connections = Vec::new();
    for _ in 0..workers {
        let client = connect().await?;
        connections
            .push((Queue::open(&client, "jobs").await?, Session::begin(&client, SessionOptions::default()).await?));
    }

    let cpu_before = seconds_of(server.pid())?;
    let started = Instant::now();
    let unclaimed = Cell::new(jobs);
    let runs = connections.iter().map(async |(queue, session)| {
        let mut worker = queue.worker(session);
        while unclaimed.get() > 0 {
            unclaimed.set(unclaimed.get() - 1);
            queue.done(&worker.claim(1).await?).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(runs).await?;
    record(column, workers, jobs, started.elapsed().as_secs_f64(), seconds_of(server.pid())? - cpu_before);

    ensure!(producer.length().await? == Length::default(), "jobs are left");
    Ok(())
}

/// A server with default settings, which listens only on a socket in its directory.
struct Postgres {
    programs: PathBuf,
    dir: TempDir,
}

impl Postgres {
    fn start() -> Result<Self> {
        let server = Self { programs: script("scripts/setup.sh", &["postgres"])?, dir: tempfile::tempdir()? };
        if rustix::process::geteuid().is_root() {
            chown(&server.dir, Some(NOBODY), Some(NOBODY))?;
        }

        server.run("initdb", &["--no-sync", "--auth=trust", "--username=bench", "--no-locale"])?;
        let options = format!("-c listen_addresses= -c unix_socket_directories={}", server.dir.path().display());
        server.run("pg_ctl", &["start", "--wait", "--log=log", "-o", &options])?;
        Ok(server)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(self.programs.join(program));
        command.args(arguments).current_dir(&self.dir).env_clear();
        command.env("PGDATA", self.dir.path().join("data")).env("PGHOST", self.dir.path());
        command.env("PGUSER", "bench").env("PGDATABASE", "postgres");
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        stdout_of(command).with_context(|| program.to_owned())
    }

    fn sql(&self, statements: &str) -> Result<String> {
        self.run("psql", &["--no-psqlrc", "--tuples-only", "--no-align", "--command", statements])
    }

    /// Returns the CPU time of the server and of its child processes, whether they run or have ended.
    fn cpu_seconds(&self) -> Result<f64> {
        const TICKS_PER_SECOND: f64 = 100.0;
        let pid_file = fs::read_to_string(self.dir.path().join("data/postmaster.pid"))?;
        let postmaster = pid_file.lines().next().context("no process ID")?;

        let mut ticks = 0.0;
        for process in fs::read_dir("/proc")? {
            let process = process?;
            // Not every entry is a process, and a process may have ended.
            let Ok(stat) = fs::read_to_string(process.path().join("stat")) else { continue };
            let Some((_, fields)) = stat.rsplit_once(')') else { continue };
            // The parent is the second field after the name. Fields 12 to 15 are its own and its ended children's times.
            let fields: Vec<_> = fields.split_whitespace().collect();
            if process.file_name() == postmaster || fields.get(1) == Some(&postmaster) {
                ticks += fields.iter().skip(11).take(4).map(|field| field.parse::<f64>()).sum::<Result<f64, _>>()?;
            }
        }
        Ok(ticks / TICKS_PER_SECOND)
    }

    fn drain(&self, workers: usize, jobs: usize, column: &mut Column) -> Result<()> {
        self.sql(&format!(
            "CREATE TABLE jobs (id bigserial PRIMARY KEY, body text, attempts int DEFAULT 0, claimed_until timestamptz);
             INSERT INTO jobs (body) SELECT repeat('x', {BODY_BYTES}) FROM generate_series(1, {jobs});
             CREATE INDEX ON jobs (id) WHERE claimed_until IS NULL;
             ANALYZE jobs"
        ))?;
        fs::write(self.dir.path().join("job.sql"), CLAIM_AND_COMPLETE)?;

        let cpu_before = self.cpu_seconds()?;
        let clients = format!("--client={workers}");
        let transactions = format!("--transactions={}", jobs / workers);
        let output =
            self.run("pgbench", &["--no-vacuum", "--protocol=prepared", "--file=job.sql", &clients, &transactions])?;
        let cpu_seconds = self.cpu_seconds()? - cpu_before;

        // This rate leaves out the time to connect, as that of the other stores does.
        let rate = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        let rate: f64 = rate.with_context(|| format!("no rate in {output}"))?.parse()?;
        record(column, workers, jobs, jobs as f64 / rate, cpu_seconds);

        ensure!(self.sql("SELECT count(*) FROM jobs")?.trim() == "0", "jobs are left");
        Ok(())
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // It may not have started.
        let _ = self.run("pg_ctl", &["stop", "--mode=immediate"]);
    }
}
