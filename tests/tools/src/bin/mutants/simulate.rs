//! Runs the simulator with each mutant until a seed fails.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    mutants::{CHOICE, Finder, Mutant},
    process::Process,
};

/// A seed takes a few seconds at most, unless a mutant makes it loop.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds within which each mutant must be found.
    #[arg(long, default_value_t = 800)]
    seeds: u64,
    /// Simulated seconds of each run before its faults stop.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Try only the mutants with this in their names.
    #[arg(long, default_value = "")]
    only: String,
}

struct Failure {
    seed: u64,
    reason: String,
}

/// Fails unless each mutant fails a seed that passes without it.
pub(crate) fn find_all(simulator: &Path, mutants: &BTreeMap<String, Mutant>, options: &Options) -> Result<()> {
    let is_wanted = |name: &&String| mutants[*name].found_by == Finder::Simulator && name.contains(&options.only);
    let names: Vec<_> = mutants.keys().filter(is_wanted).collect();
    ensure!(!names.is_empty(), "the simulator has no mutant with {:?} in its name", options.only);

    let simulator = Simulator { program: simulator, seconds: options.seconds };
    let mut survivors = Vec::new();
    for name in &names {
        let Some(Failure { seed, reason }) =
            simulator.first_failure(options.from..options.from + options.seeds, name)?
        else {
            println!("{name:<26} survives {} seeds", options.seeds);
            survivors.push(name);
            continue;
        };

        if let Some(Failure { reason, .. }) = simulator.run(seed, None)? {
            bail!("seed {seed} fails without a mutant: {reason}");
        }
        println!("{name:<26} killed by seed {:>3} of {}: {reason}", seed - options.from + 1, options.seeds);
    }

    println!("{} of {} killed by the seeds from {}", names.len() - survivors.len(), names.len(), options.from);
    ensure!(survivors.is_empty(), "the simulator missed {survivors:?}");
    Ok(())
}

struct Simulator<'a> {
    program: &'a Path,
    seconds: u64,
}

impl Simulator<'_> {
    /// Runs the seeds on all processors, and returns the failure of the lowest seed that has one.
    fn first_failure(&self, seeds: Range<u64>, mutant: &str) -> Result<Option<Failure>> {
        let next_seed = AtomicU64::new(seeds.start);
        let failures = Mutex::new(Vec::new());
        let failures = || failures.lock().expect("no worker panics");
        let work = || {
            while failures().is_empty() {
                let seed = next_seed.fetch_add(1, Relaxed);
                if !seeds.contains(&seed) {
                    break;
                }
                let outcome = self.run(seed, Some(mutant));
                failures().extend(outcome.transpose());
            }
        };

        let workers = thread::available_parallelism()?.get();
        thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(work))));

        let failures: Vec<_> = failures().drain(..).collect::<Result<_>>()?;
        Ok(failures.into_iter().min_by_key(|failure| failure.seed))
    }

    /// Runs one seed in a process of its own, because a mutant may abort it.
    fn run(&self, seed: u64, mutant: Option<&str>) -> Result<Option<Failure>> {
        let errors = tempfile::NamedTempFile::new()?;
        let mut command = Command::new(self.program);
        command
            .args([format!("--seed={seed}"), format!("--seconds={}", self.seconds), "--once".to_owned()])
            .env(CHOICE, mutant.unwrap_or_default())
            .env("RUST_BACKTRACE", "0")
            .stdout(Stdio::null())
            .stderr(errors.reopen()?);
        let mut child = Process::spawn(&mut command)?;
        let status = child.wait_within(SEED_TIMEOUT).with_context(|| format!("seed {seed} with {mutant:?}"))?;
        if status.success() {
            return Ok(None);
        }

        let errors = fs::read(errors.path())?;
        let reason = panic_message(&String::from_utf8_lossy(&errors)).unwrap_or_else(|| status.to_string());
        Ok(Some(Failure { seed, reason }))
    }
}

/// Returns the start of the first panic's message.
fn panic_message(errors: &str) -> Option<String> {
    let message = errors.lines().skip_while(|line| !line.contains("panicked at")).nth(1)?;
    Some(message.chars().take(160).collect())
}
