//! Runs the client library's examples and checks their guarantees while killing them.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    process::{Command, Stdio},
    sync::mpsc::Receiver,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::{Kind, Options, Process, Server, free_ports, root};
use rustix::process::Signal;

/// A generous timeout for each wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Cargo puts the examples into the profile's directory, somewhere above this test program.
pub(super) fn example(name: &str) -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let program = test.ancestors().map(|directory| directory.join("examples").join(name)).find(|path| path.is_file());
    program.with_context(|| format!("the example {name} is missing: cargo build -p conclave-client --examples"))
}

/// A running example, killed on drop.
struct Example {
    process: Process,
    lines: Receiver<String>,
}

impl Example {
    fn start(name: &str, server: &Server, args: &[&str]) -> Result<Self> {
        let mut command = Command::new(example(name)?);
        command.args(args).env("CONCLAVE", server.url()).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        Ok(Self { lines: process.lines()?, process })
    }

    /// Sends SIGKILL and returns the unread output.
    fn kill(mut self) -> Result<Vec<String>> {
        self.process.kill()?;
        Ok(self.lines.iter().collect())
    }

    fn line(&self) -> Result<String> {
        Ok(self.lines.recv_timeout(TIMEOUT)?)
    }
}

fn number(line: &str) -> Result<u64> {
    Ok(line.rsplit(' ').next().context("a number")?.parse()?)
}

#[test]
fn the_rust_guide_shows_only_code_that_these_tests_run() -> Result<()> {
    let read = |path| std::fs::read_to_string(root().join(path));
    let sources = read("client/examples/leader.rs")? + &read("client/examples/tour.rs")?;
    let guide = read("docs/clients/rust.md")?;

    let blocks: Vec<_> = guide.split("```rust").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    ensure!(!blocks.is_empty(), "the guide shows no code");
    for block in blocks {
        ensure!(sources.contains(block), "no example contains:{block}");
    }
    Ok(())
}

#[test]
fn the_leader_example_resigns_on_sigterm() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut first = Example::start("leader", &server, &[])?;
    assert_eq!(first.line()?, "leading");
    let second = Example::start("leader", &server, &[])?;

    first.process.signal(Signal::TERM)?;
    assert_eq!(first.line()?, "handing over");
    ensure!(first.process.wait_within(TIMEOUT)?.success());
    assert_eq!(second.line()?, "leading");
    Ok(())
}

#[test]
fn the_tour_example_completes_each_step() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let tour = Example::start("tour", &server, &["follow"])?;
    for expected in ["exporting users", "exporting orders", "Put draft", "found 127.0.0.1:8080", "0 settings"] {
        assert_eq!(tour.line()?, expected);
    }

    conclave_tests::etcdctl::Bare::conclavectl(server.client)?.succeed(["put", "/app/limit", "10"], "")?;
    assert_eq!(tour.line()?, "1 settings");
    Ok(())
}

#[test]
fn the_worker_example_makes_each_report_once() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let url = server.url();
    let start = |name: &'static str| Ok::<_, anyhow::Error>((name, Example::start("worker", &server, &[&url, name])?));
    let mut workers = ["anna", "bert", "carl"].into_iter().map(start).collect::<Result<BTreeMap<_, _>>>()?;
    let (mut reports, until) = (Vec::new(), Instant::now() + TIMEOUT);
    let mut killed = 0;
    while killed < 5 {
        ensure!(Instant::now() < until, "only {reports:?}");
        let received = workers.iter().find_map(|(name, worker)| Some((*name, worker.lines.try_recv().ok()?)));
        let Some((name, line)) = received else {
            thread::yield_now();
            continue;
        };
        reports.push(number(&line)?);
        if reports.len() >= 5 * (killed + 1) {
            // Kill it during the next report.
            let rest = workers.remove(name).context("unknown worker")?.kill()?;
            reports.extend(rest.iter().map(|line| number(line)).collect::<Result<Vec<_>>>()?);
            workers.extend([start(name)?]);
            killed += 1;
        }
    }
    // A report may be missing from the output if its worker was killed between writing and printing it.
    ensure!(reports.is_sorted_by(|a, b| a < b), "a report was made twice: {reports:?}");
    let all = reports[reports.len() - 1] - reports[0] + 1;
    ensure!(all as usize <= reports.len() + killed, "reports were skipped: {reports:?}");
    Ok(())
}

#[test]
fn the_service_example_fails_no_call() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut instances = Vec::new();
    for _ in 0..3 {
        let address = free_ports()?.0.to_string();
        let instance = Example::start("service", &server, &["serve", &address])?;
        ensure!(instance.line()? == format!("{address} serves"), "the instance did not start");
        instances.push(instance);
    }
    let caller = Example::start("service", &server, &["call"])?;
    for calls in 1..=6 {
        let line = caller.line()?;
        ensure!(line == format!("{calls}000 answered, 0 failed"), "{line}");
        if calls == 2 || calls == 4 {
            instances.pop();
        }
    }
    Ok(())
}

#[test]
fn the_settings_example_validates_and_rolls_back() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let follows = Example::start("settings", &server, &["follow"])?;
    ensure!(follows.line()? == "Settings { timeout_ms: 1000, retries: 0 }", "expected the default");
    let run = |args: &[&str]| -> Result<bool> {
        Ok(Command::new(example("settings")?).args(args).env("CONCLAVE", server.url()).status()?.success())
    };
    ensure!(run(&["set", "500", "3"])?, "a valid value was rejected");
    ensure!(follows.line()? == "Settings { timeout_ms: 500, retries: 3 }", "expected the new value");
    ensure!(!run(&["set", "0", "3"])?, "an invalid value was accepted");
    ensure!(run(&["set", "250", "1"])?, "a valid value was rejected");
    ensure!(follows.line()? == "Settings { timeout_ms: 250, retries: 1 }", "the invalid value was delivered");
    ensure!(run(&["back"])?, "rollback failed");
    ensure!(follows.line()? == "Settings { timeout_ms: 500, retries: 3 }", "expected the previous value");
    Ok(())
}

#[test]
fn the_jobs_example_finishes_each_job_once() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let (all, mut done, mut crashes) = (Example::start("jobs", &server, &[])?, Vec::new(), 0);
    loop {
        match all.line()? {
            line if line.contains("did job") => done.push(number(&line)?),
            line if line.contains("crashes") => crashes += 1,
            _ => break,
        }
    }
    done.sort_unstable();
    ensure!(crashes == 10 && done.iter().copied().eq(1..=100), "{crashes} crashes, done: {done:?}");
    Ok(())
}

#[test]
fn the_transfer_example_preserves_the_total() -> Result<()> {
    let (server, dir) = (Server::start(Kind::Conclave, &Options::default())?, tempfile::tempdir()?);
    let mut lines = Vec::new();
    for tenths in 0..10 {
        let banks = Example::start("transfer", &server, &[&dir.path().to_string_lossy()])?;
        let (first, started, second) = (banks.line()?, Instant::now(), banks.line()?);
        // Kill it during the third transfer.
        lines.extend([first, second].into_iter().chain(banks.lines.recv_timeout(started.elapsed() * tenths / 10)));
    }
    ensure!(lines.iter().all(|line| line.ends_with("= 200")) && lines.concat().contains("Committed"), "{lines:#?}");
    Ok(())
}

#[test]
fn the_shards_example_repeats_no_count() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut lines = Vec::new();
    let mut counts = |instance: &Example, shards: usize| {
        let (mut received, until) = (std::collections::BTreeSet::new(), Instant::now() + TIMEOUT);
        while received.len() < shards {
            ensure!(Instant::now() < until, "only {received:?}");
            let line = instance.line()?;
            received.insert(line[.."shard 0".len()].to_owned());
            lines.push(line);
        }
        Ok(())
    };
    let anna = Example::start("shards", &server, &["anna"])?;
    counts(&anna, 8)?;
    let bert = Example::start("shards", &server, &["bert"])?;
    counts(&bert, 4)?;
    let rest = anna.kill()?;
    counts(&bert, 8)?;
    lines.extend(rest);
    lines.sort();
    ensure!(lines.is_sorted_by(|a, b| a < b), "a count was reported twice: {lines:#?}");
    Ok(())
}

#[test]
fn the_cron_example_repeats_no_run() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let (mut leader, mut lines) = (Example::start("cron", &server, &[])?, Vec::new());
    for _ in 0..3 {
        lines.push(leader.line()?);
        let next = Example::start("cron", &server, &[])?;
        lines.push(leader.line()?);
        lines.extend(std::mem::replace(&mut leader, next).kill()?);
    }
    let times = lines.iter().map(|line| number(line)).collect::<Result<Vec<_>>>()?;
    ensure!(times.is_sorted_by(|a, b| a < b), "a time was run twice: {lines:#?}");
    Ok(())
}
