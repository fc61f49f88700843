//! Starts and queries the clients of the benchmarks `jobs`, `fleet`, `sessions` and `deployment`.
//!
//! The Go, Python and Rust programs take the same options. Each prints its counters once its job has started, and again
//! for each line of input.

use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{OnceLock, mpsc},
    thread,
};

use anyhow::{Context, Result, anyhow};
use conclave_tests::process::{Process, script};
use serde::Deserialize;

use super::background::TIMEOUT;

#[derive(Clone, Copy, Debug)]
pub(super) enum Language {
    Go,
    Python,
    Rust,
}

impl Language {
    pub(super) fn command(self, job: &str, endpoints: &[String]) -> Result<Command> {
        let mut command = match self {
            Self::Go => Command::new(packages()?.join("go-fleet")),
            Self::Python => {
                let mut python = Command::new("python3");
                python.arg(packages()?.join("source/python/tests/fleet.py"));
                python.env("PYTHONPATH", packages()?.join("python"));
                python
            }
            Self::Rust => Command::new(rust_program()?),
        };
        command.args([format!("--job={job}"), format!("--endpoints={}", endpoints.join(","))]);
        Ok(command)
    }
}

/// Returns the program of `tests/loads`: `CONCLAVE_LOADS_BIN`, or the build beside this program.
pub(super) fn rust_program() -> Result<PathBuf> {
    let beside = std::env::current_exe()?.with_file_name("conclave-loads");
    Ok(std::env::var_os("CONCLAVE_LOADS_BIN").map_or(beside, PathBuf::from))
}

/// Returns the directory of the Go and Python packages, and builds them on first use.
fn packages() -> Result<&'static Path> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let built = BUILT.get_or_init(|| script("scripts/clients.sh", &["current"]).map_err(|error| format!("{error:#}")));
    built.as_deref().map_err(|error| anyhow!("{error}"))
}

/// Totals since the program's start. A job leaves out those that it does not have.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Counters {
    pub cpu_us: f64,
    /// Sessions that were opened.
    pub opened: f64,
    /// Sessions that have ended, or the locks of applications that were lost.
    pub lost: f64,
    /// Locks whose protection has ended.
    pub lapsed: f64,
    /// Writes that failed.
    pub failed: f64,
    /// The writes that ended since the previous report.
    pub recent_writes: usize,
    /// The latency of those writes.
    pub p99_ms: Option<f64>,
    /// The size of the service, as a watcher knows it.
    pub instances: f64,
    /// The lists or sets of changes that a watcher has received.
    pub updates: f64,
}

pub(super) struct LoadProgram {
    process: Process,
    reports: mpsc::Receiver<String>,
}

impl LoadProgram {
    /// Returns once the job has started.
    pub(super) fn start(command: &mut Command) -> Result<Self> {
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let output = BufReader::new(process.stdout.take().context("the output is piped")?);
        let (sender, reports) = mpsc::sync_channel(1);
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));

        let program = Self { process, reports };
        program.next_report().with_context(|| format!("{command:?}"))?;
        Ok(program)
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(super) fn counters(&self) -> Result<Counters> {
        self.change(0)
    }

    /// Lets the program make `count` calls first, or Go applications change so many registrations.
    pub(super) fn change(&self, count: u32) -> Result<Counters> {
        let mut input = self.process.stdin.as_ref().context("the input is piped")?;
        writeln!(input, "{count}").context("the load has failed")?;
        self.next_report()
    }

    fn next_report(&self) -> Result<Counters> {
        let line = self.reports.recv_timeout(TIMEOUT).context("the load has failed")?;
        serde_json::from_str(&line).with_context(|| format!("the load printed {line:?}"))
    }
}
