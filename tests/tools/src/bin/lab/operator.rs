//! The operator as a process.

use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::Process;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Poll interval for the audit log.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Runs the operator until dropped, optionally killing and restarting it repeatedly.
#[derive(Debug)]
pub(crate) struct Operator {
    /// Dropped to stop the operator.
    runs: Option<Sender<()>>,
    kills: Arc<AtomicUsize>,
    thread: Option<JoinHandle<Result<()>>>,
    log: PathBuf,
}

impl Operator {
    /// Starts the operator. `state` is the lab's directory; `kills` optionally seeds random kills.
    ///
    /// # Errors
    /// Fails if the process does not start.
    pub(crate) fn start(state: &Path, kills: Option<u64>) -> Result<Self> {
        let ((runs, until), count) = (channel(), Arc::<AtomicUsize>::default());
        let log = state.join("logs/operator.log");
        let run = OperatorRun {
            output: File::create(&log)?,
            config: state.join("operator.conf"),
            writes: Writes::from_now(state)?,
        };
        let (killed, first) = (Arc::clone(&count), run.begin()?);
        let thread = thread::spawn(move || run.advance(first, kills, &until, &killed));
        Ok(Self { runs: Some(runs), kills: count, thread: Some(thread), log })
    }

    /// How often it was killed.
    #[must_use]
    pub(crate) fn kills(&self) -> usize {
        self.kills.load(SeqCst)
    }

    /// Returns the tail of the operator's log.
    #[must_use]
    pub(crate) fn log(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        drop(self.runs.take());
        if let Some(thread) = self.thread.take()
            && let Ok(Err(error)) = thread.join()
        {
            eprintln!("the operator: {error:#}");
        }
    }
}

/// State kept across operator restarts.
struct OperatorRun {
    output: File,
    config: PathBuf,
    writes: Writes,
}

impl OperatorRun {
    fn begin(&self) -> Result<Process> {
        // The load can keep every core busy. An operator of normal priority would then nearly always be killed before
        // its first step.
        let mut command = Command::new("nice");
        command.args(["-n", "-15", "conclave-operator"]);

        // Reuse the name, so that the next process already holds the lease.
        command.args(["run", "--name", "lab"]).env("KUBECONFIG", &self.config).stdin(Stdio::null());
        command.stdout(self.output.try_clone()?).stderr(self.output.try_clone()?);
        Process::spawn(&mut command).context("cannot start the operator")
    }

    /// Kills the operator after a random number of writes or a random delay, so that it eventually crashes between
    /// every pair of writes.
    fn advance(
        mut self,
        mut child: Process,
        kills: Option<u64>,
        until: &Receiver<()>,
        killed: &AtomicUsize,
    ) -> Result<()> {
        let mut rng = kills.map(ChaCha8Rng::seed_from_u64);
        let mut outcome = || rng.as_mut().map(|rng| (rng.random_range(1..=6), rng.random_range(100..4_000)));
        let (mut end, mut started) = (outcome(), Instant::now());
        while until.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            ensure!(child.try_wait()?.is_none(), "the operator exited unexpectedly");
            let Some((writes, ms)) = &mut end else { continue };
            *writes -= self.writes.new_ones()?.min(*writes);
            if *writes == 0 || started.elapsed() > Duration::from_millis(*ms) {
                child.kill()?;
                killed.fetch_add(1, SeqCst);
                child = self.begin()?;
                (end, started) = (outcome(), Instant::now());
            }
        }
        child.kill()
    }
}

/// Counts the operator's writes in the API server's audit log.
pub(super) struct Writes {
    log: File,
    /// An incomplete last line.
    rest: String,
}

impl Writes {
    pub(super) fn from_now(state: &Path) -> Result<Self> {
        let mut log = File::open(state.join("logs/audit.jsonl"))?;
        log.seek(SeekFrom::End(0))?;
        Ok(Self { log, rest: String::new() })
    }

    /// Counts writes since the last call, except lease renewals.
    pub(super) fn new_ones(&mut self) -> Result<usize> {
        self.log.read_to_string(&mut self.rest)?;
        let whole = self.rest.rfind('\n').map_or(0, |end| end + 1);
        let lines: String = self.rest.drain(..whole).collect();
        Ok(lines
            .lines()
            .filter(|line| line.contains(r#""username":"operator""#) && !line.contains(r#""resource":"leases""#))
            .count())
    }
}
