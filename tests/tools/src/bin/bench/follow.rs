//! Measures `conclavectl follow`: the delay from a change to its file, and how often its command runs.
//!
//! A delay runs from sending a put until the file has the new value, so it includes the commit. consul-template renders
//! one file for each key from the same member, and is measured with the same writes.

use std::{
    fmt::Write as _,
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use conclave_client::{Client, Put, Txn};
use conclave_tests::{
    consul::Ports,
    delay::delay,
    process::{Kind, Options, Process, Server, conclavectl, script},
};
use tempfile::TempDir;

use super::{middle, rank, report::MissedLimits};

/// The keys of Consul's API are stored under this prefix.
const CONSUL_KEYS: &str = "/consul/kv/";
const KEYS_PER_TRANSACTION: usize = 100;
/// consul-template leaves about 100 ms between two reads of a key. A longer pause keeps that out of its delays.
const PAUSE_BETWEEN_CHANGES: Duration = Duration::from_millis(150);
const POLL_INTERVAL: Duration = Duration::from_micros(100);
const MAX_WAIT: Duration = Duration::from_secs(60);
const BURST: Duration = Duration::from_secs(5);

// clap would use a doc comment as the program's description.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Plan {
    /// Changes for each delay with 100 keys. The larger prefixes get a quarter as many.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(4..))]
    changes: u32,
}

/// A prefix, and the directory in which a program keeps its files.
struct Subject {
    client: Client,
    name: &'static str,
    keys: usize,
    dir: TempDir,
}

impl Subject {
    async fn new(client: &Client, name: &'static str, keys: usize) -> Result<Self> {
        let subject = Self { client: client.clone(), name, keys, dir: tempfile::tempdir()? };
        subject.write_all("first", Duration::ZERO).await?;
        Ok(subject)
    }

    fn key(&self, number: usize) -> String {
        format!("{CONSUL_KEYS}{}/{number}", self.name)
    }

    /// Spreads the writes evenly over `period`, and returns the last revision.
    async fn write_all(&self, value: &'static str, period: Duration) -> Result<i64> {
        let (began, mut revision) = (tokio::time::Instant::now(), 0);
        for first in (0..self.keys).step_by(KEYS_PER_TRANSACTION) {
            tokio::time::sleep_until(began + period.mul_f64(first as f64 / self.keys as f64)).await;
            let puts = (first..first + KEYS_PER_TRANSACTION).map(|number| Put::new(self.key(number), value));
            revision = puts.fold(self.client.transaction(), Txn::then).commit().await?.revision;
        }
        Ok(revision)
    }

    fn start(&self, command: &mut Command) -> Result<Process> {
        let process = Process::spawn_logged(command.current_dir(&self.dir), &self.dir.path().join("log"))?;
        (0..self.keys).try_for_each(|number| self.wait_for_file(number, "first"))?;
        Ok(process)
    }

    fn follow(&self, server: &Server, command: &[&str]) -> Result<Process> {
        let prefix = format!("{CONSUL_KEYS}{}/", self.name);
        let mut follow = Command::new(conclavectl()?);
        self.start(follow.args(["--endpoints", &server.url(), "follow", &prefix, "--dir=out"]).args(command))
    }

    fn consul_template(&self, program: &Path, ports: Ports) -> Result<Process> {
        let mut config = String::new();
        for number in 0..self.keys {
            let contents = format!("{{{{ key \"{}/{number}\" }}}}", self.name);
            writeln!(config, "template {{\ncontents = {contents:?}\ndestination = \"out/{number}\"\n}}")?;
        }
        fs::write(self.dir.path().join("config.hcl"), config)?;
        let mut command = Command::new(program);
        command.env_clear().args(["-config=config.hcl", "-vault-renew-token=false"]);
        self.start(command.arg(format!("-consul-addr={}", ports.http)))
    }

    fn wait_for_file(&self, number: usize, value: &str) -> Result<()> {
        let (began, path) = (Instant::now(), self.dir.path().join(format!("out/{number}")));
        while !fs::read(&path).is_ok_and(|found| found == value.as_bytes()) {
            ensure!(began.elapsed() < MAX_WAIT, "{}", fs::read_to_string(self.dir.path().join("log"))?);
            thread::park_timeout(POLL_INTERVAL);
        }
        Ok(())
    }

    async fn delay_ms(&self, change: usize) -> Result<f64> {
        let (number, value) = (change % self.keys, change.to_string());
        let began = Instant::now();
        self.client.put(self.key(number), value.clone()).await?;
        self.wait_for_file(number, &value)?;
        Ok(began.elapsed().as_secs_f64() * 1e3)
    }
}

/// Changes the two subjects in turn, so that the machine's noise affects both.
async fn delays_ms(subjects: [&Subject; 2], changes: usize) -> Result<[Vec<f64>; 2]> {
    let mut delays = [Vec::new(), Vec::new()];
    for change in 0..changes {
        for (subject, delays) in subjects.iter().zip(&mut delays) {
            delay(PAUSE_BETWEEN_CHANGES / 2, "paces the changes").await;
            delays.push(subject.delay_ms(change).await?);
        }
    }
    Ok(delays)
}

pub(super) async fn report(plan: Plan) -> Result<()> {
    let program = script("scripts/applications.sh", &["consul-template"])?;
    let ports = Ports::free()?;
    let server = Server::start(Kind::Conclave, &Options { flags: ports.flags(), ..Options::default() })?;
    let client = conclave_client::Options::new([server.url()]).connect().await?;
    let changes = plan.changes as usize;

    let (ours, theirs) = (Subject::new(&client, "ours", 100).await?, Subject::new(&client, "theirs", 100).await?);
    let programs = (ours.follow(&server, &[])?, theirs.consul_template(&program, ports)?);
    let delays = delays_ms([&ours, &theirs], changes).await?;
    let [(our_p50, our_p99), (their_p50, their_p99)] = delays.map(|mut ms| (middle(&mut ms), rank(&mut ms, 0.99)));
    drop(programs);
    println!("100 keys, follow:          p50 {our_p50:.1} ms, p99 {our_p99:.1} ms");
    println!("100 keys, consul-template: p50 {their_p50:.1} ms, p99 {their_p99:.1} ms");

    let (small, large) = (Subject::new(&client, "small", 1_000).await?, Subject::new(&client, "large", 10_000).await?);
    let programs = (small.follow(&server, &[])?, large.follow(&server, &[])?);
    let [small_ms, large_ms] = delays_ms([&small, &large], changes / 4).await?.map(|mut ms| middle(&mut ms));
    drop(programs);
    println!("One changed key, p50: {small_ms:.1} ms among 1,000, {large_ms:.1} ms among 10,000");

    large.write_all("first", Duration::ZERO).await?;
    let follower = large.follow(&server, &["--", "true"])?;
    follower.wait_for("Applied", 1).await?;
    let began = Instant::now();
    let revision = large.write_all("second", BURST).await?;
    let seconds = began.elapsed().as_secs_f64();
    let runs = follower.wait_for(&format!("Applied revision {revision}\n"), 1).await?.matches("Applied").count() - 1;
    println!("10,000 keys changed in {seconds:.1} s: {runs} runs of the command");

    let goals = [
        ("p99 under 50 ms", our_p99 < 50.0),
        ("p99 at most half of consul-template's", our_p99 <= their_p99 / 2.0),
        ("at most twice the time with ten times the keys", large_ms <= 2.0 * small_ms),
        ("at most ten runs", runs <= 10),
    ];
    let missed: Vec<_> = goals.iter().filter(|(_, is_met)| !is_met).map(|(goal, _)| (*goal).to_owned()).collect();
    ensure!(missed.is_empty(), MissedLimits(missed));
    Ok(())
}
