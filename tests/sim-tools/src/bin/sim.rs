//! Runs simulator seeds: `sim --seeds 200`, `sim --minutes 60`, or one seed with its trace: `sim --seed 17 --trace`.
//!
//! Every seed runs twice and must give the same trace. Exits with 1 if a seed fails, after printing a minimized case,
//! or if the campaign missed a required event.

use std::{
    num::NonZero,
    ops::Range,
    panic::catch_unwind,
    process::ExitCode,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use clap::Parser;
use conclave_sim::{BACKGROUND, Case, Counts};
use rustix::time::{ClockId, clock_gettime};

/// The same allocator as the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
struct Options {
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// First of the seeds to run.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many seeds to run, at least.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Keep running further seeds for this many minutes.
    #[arg(long, default_value_t = 0, conflicts_with = "seed")]
    minutes: u64,
    /// Seeds that run at the same time; by default one for each processor.
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
    /// Simulated seconds per run before faults stop.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Number of members, overriding the seed's choice.
    #[arg(long)]
    members: Option<usize>,
    /// Inject only the faults with these numbers.
    #[arg(long, value_delimiter = ',', num_args = 0.., requires = "seed")]
    only: Option<Vec<u64>>,
    /// Disable these background options, overriding the seed's choice.
    #[arg(long, value_delimiter = ',', value_parser = BACKGROUND)]
    without: Vec<String>,
    /// Run each seed once only.
    #[arg(long)]
    once: bool,
    /// Print each event, and a timeline of leaders, partitions and data loss.
    #[arg(long, requires = "seed")]
    trace: bool,
}

/// State shared by a campaign's threads.
struct Progress {
    /// The remaining seeds that must run regardless of the time limit.
    seeds: Range<u64>,
    until: Instant,
    counts: Counts,
    failed: Vec<Case>,
}

impl Progress {
    fn next(&mut self) -> Option<u64> {
        let continues = self.failed.is_empty() && (!self.seeds.is_empty() || Instant::now() < self.until);
        self.seeds.start += 1;
        continues.then_some(self.seeds.start - 1)
    }
}

fn work(options: &Options, progress: &Mutex<Progress>) {
    let progress = || progress.lock().expect("the lock is not poisoned");
    let Options { members, seconds, only, without, .. } = options;
    for seed in std::iter::from_fn(|| progress().next()) {
        let case = Case { seed, members: *members, seconds: *seconds, only: only.clone(), without: without.clone() };
        let run = |trace| case.world(trace).run(seconds * 1_000);
        let checked = catch_unwind(|| {
            let (counts, hash) = run(options.trace);
            assert!(options.once || run(false).1 == hash, "seed {seed} is not deterministic: it has two traces");
            counts
        });
        match checked {
            Ok(counts) => progress().counts.add(&counts),
            Err(_) => progress().failed.push(case),
        }
    }
}

fn main() -> Result<ExitCode> {
    let (options, started) = (Options::parse(), Instant::now());
    let seeds = options.seed.map_or(options.from..options.from + options.seeds, |seed| seed..seed + 1);
    let (first, until) = (seeds.start, started + Duration::from_secs(options.minutes * 60));
    let progress = Mutex::new(Progress { seeds, until, counts: Counts::default(), failed: Vec::new() });
    let jobs = options.jobs.map_or_else(thread::available_parallelism, Ok)?;
    thread::scope(|scope| (0..jobs.get()).for_each(|_| drop(scope.spawn(|| work(&options, &progress)))));
    let Progress { counts, failed, .. } = progress.into_inner()?;
    if let Some(case) = failed.first() {
        println!("seed {} failed; repeat with: scripts/sim.sh {case} --trace", case.seed);
        if options.seed.is_none() {
            println!("minimizing the failure …");
            let min = case.shrink();
            let _ = catch_unwind(|| min.world(false).run(min.seconds * 1_000));
            println!("shrunk to: scripts/sim.sh {min} --trace");
        }
        return Ok(ExitCode::FAILURE);
    }
    if options.seed.is_none() {
        print!("{}", counts.report());
    }
    let simulated = counts.virtual_ms as f64 / 1e3;
    let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))?.as_secs_f64();
    println!(
        "simulated {} seeds from {first} on, {:.2} hours, in {:.0?} with {used:.0} s of a processor: {:.0} × real time a core",
        counts.runs,
        simulated / 3_600.0,
        started.elapsed(),
        simulated * if options.once { 1.0 } else { 2.0 } / used
    );
    let missing = counts.missing(options.members == Some(1));
    if options.seed.is_none() && !missing.is_empty() {
        println!("the campaign did not cover: {}", missing.join(", "));
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}
