//! Mutation testing: checks that the simulator or a named test detects each planted defect.
//!
//! A mutant may abort, so each runs in its own process: this binary with `--one`, or `cargo test`. Exits with 1 if a
//! mutant survives, or if the same seeds and tests fail without a mutant.
//!
//! The raft-rs mutants survive unless this was built by `scripts/mutants.sh`.

use std::{
    env,
    io::{BufRead, BufReader},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use conclave_sim::World;
use conclave_storage::mutants::{CHOICE, Finder, Mutant};

/// The same allocator as the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
struct Options {
    /// First of the seeds.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Seeds in which each mutant must die.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Simulated seconds of each run before it is healed.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Only the mutants with this in their name.
    #[arg(long)]
    only: Option<String>,
    /// The cargo `--config` value of this build, reused to run tests.
    #[arg(long)]
    built_with: Option<String>,
    /// Run the seeds as a child process.
    #[arg(long, hide = true)]
    one: bool,
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if options.one {
        run(&options);
        return Ok(ExitCode::SUCCESS);
    }
    let is_wanted = |mutant: &&Mutant| options.only.as_ref().is_none_or(|only| format!("{mutant:?}").contains(only));
    let mutants: Vec<_> = Mutant::ALL.iter().filter(is_wanted).collect();
    // Seeds needed per simulator mutant, and the tests used for the others.
    let (mut died, mut tests, mut killed) = (Vec::new(), Vec::new(), 0);
    for mutant in &mutants {
        let name = format!("{mutant:?}");
        let index = if mutant.is_in_raft() { "raft::" } else { "" };
        let (tried, reason) = match mutant.found_by() {
            Finder::Simulator => {
                let (seeds, reason) = find_failure(&options, Some(&name))?;
                died.extend(reason.is_some().then_some(seeds));
                (format!("seed {seeds:>3} of {}", options.seeds), reason)
            }
            Finder::Test(test) => {
                tests.push(test);
                (format!("test {test}"), fails(&options, test, Some(&name))?)
            }
        };
        killed += usize::from(reason.is_some());
        match reason {
            Some(reason) => println!("{:<22} killed by {tried}: {reason}", format!("{index}{name}")),
            None => println!("{:<22} survives {tried}", format!("{index}{name}")),
        }
    }
    died.sort_unstable();
    let max = died.last().copied().unwrap_or(0);
    let (_, mut dirty) = find_failure(&Options { seeds: max, only: None, built_with: None, ..options }, None)?;
    tests.dedup();
    for test in tests {
        dirty = dirty.or(fails(&options, test, None)?);
    }
    match &dirty {
        Some(reason) => println!("the same {max} seeds and tests fail without a mutant: {reason}"),
        None => println!("the same {max} seeds and tests pass without a mutant"),
    }
    if let Some(median) = died.get(died.len() / 2) {
        println!("the simulator needed {median} seeds at the median, and {max} at most");
    }
    println!("{killed} of {} killed", mutants.len());
    Ok(if killed == mutants.len() && dirty.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the number of seeds run and the failure message, if any.
fn find_failure(options: &Options, mutant: Option<&str>) -> Result<(u64, Option<String>)> {
    let arguments = [("--from", options.from), ("--seeds", options.seeds), ("--seconds", options.seconds)];
    let mut child = as_mutant(Command::new(env::current_exe()?), mutant)
        .args(arguments.iter().flat_map(|(name, value)| [(*name).to_owned(), value.to_string()]))
        .arg("--one")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("starting this binary again")?;
    let errors = child.stderr.take().context("stderr is not piped")?;
    let errors = std::thread::spawn(move || reason(BufReader::new(errors).lines().map_while(Result::ok)));
    let output = BufReader::new(child.stdout.take().context("stdout is not piped")?);
    let clean = output.lines().map_while(Result::ok).filter(|line| line.starts_with("clean ")).count() as u64;
    let status = child.wait()?;
    let cause = errors.join().unwrap_or_default();
    Ok(if status.success() { (clean, None) } else { (clean + 1, Some(cause)) })
}

/// Runs a test and returns its failure message, if any.
fn fails(options: &Options, test: &str, mutant: Option<&str>) -> Result<Option<String>> {
    let output = as_mutant(Command::new("cargo"), mutant)
        // The operator has no mutants. With fewer packages cargo would choose other features, and build all crates again.
        .args(["test", "--quiet", "--locked", "--workspace", "--exclude", "conclave-operator", "--lib"])
        .args(["--bin", "conclavectl"])
        .args(options.built_with.iter().flat_map(|config| ["--config", config]))
        .args(["--features", "conclave-tests/mutants", "--", "--exact", test])
        .output()
        .context("starting cargo")?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(text.contains("running 1 test"), "{test} did not run: {}", String::from_utf8_lossy(&output.stderr));
    Ok((!output.status.success()).then(|| reason(text.lines().map(str::to_owned))))
}

fn as_mutant(mut command: Command, mutant: Option<&str>) -> Command {
    match mutant {
        Some(mutant) => command.env(CHOICE, mutant),
        None => command.env_remove(CHOICE),
    };
    command.env("RUST_BACKTRACE", "0");
    command
}

/// Returns the panic message, or else the last line of output.
fn reason(lines: impl Iterator<Item = String>) -> String {
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    let index = lines.iter().position(|line| line.contains("panicked at")).map(|index| index + 1);
    let reason = index.and_then(|index| lines.get(index)).or(lines.last());
    reason.map(|reason| reason.chars().take(160).collect()).unwrap_or_default()
}

fn run(options: &Options) {
    for seed in options.from..options.from + options.seeds {
        World::new(seed, None, false).run(options.seconds * 1_000);
        println!("clean {seed}");
    }
}
