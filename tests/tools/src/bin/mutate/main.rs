//! Mutation testing for `mvcc`, `lease`, `watch` and `node`. A mutation makes a condition constant, shifts a bound by
//! one or omits a statement. The server's unit tests or the simulator should detect it.
//!
//! All mutations are built into one copy of the workspace ([`schemata`]). Each test and seed runs once to record which
//! mutations it reaches. Each mutation then runs against those tests, fastest first. Survivors must be listed with a
//! reason in `tests/mutants/survivors`. Process tests are not run.

mod schemata;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use conclave_tests::{
    process::{Process, root},
    workspace_copy::{self, Files, WorkspaceCopy},
};

use schemata::Mutation;

/// The mutated code, relative to `crates/`.
const MODULES: [&str; 5] = ["state/src/mvcc", "state/src/lease", "state/src/watch", "replica/src", "node/src"];
/// The packages whose unit tests run that code.
const PACKAGES: [&str; 7] =
    ["crates/state", "crates/disk", "crates/replica", "crates/node", "crates/offline", "crates/api", "server"];
/// Seeds of the simulator that count as tests.
const SEEDS: u64 = 40;
/// A test counts as hung after this multiple of its normal time, plus this margin.
const HANGS: (u32, Duration) = (10, Duration::from_secs(3));
/// A test that exceeds this limit counts as using unbounded memory.
const MEMORY: &str = "--data=6000000000";

#[derive(Parser)]
#[command(about = "Mutates the core modules and reports the mutations that no test detects")]
struct Args {
    /// Try one in this many mutations, selected by name. The list of survivors covers the default sample.
    #[arg(long, default_value_t = 100)]
    one_in: u32,
    /// Only those with this in their names.
    #[arg(long, default_value = "")]
    only: String,
    /// Seconds of testing after which a mutation counts as surviving.
    #[arg(long, default_value_t = 15)]
    patience: u64,
}

/// A test, or a seed.
struct TestCase {
    line: Vec<String>,
    dir: PathBuf,
    /// Duration without a mutation.
    elapsed: Duration,
    reached: BTreeSet<usize>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let (files, all) = mutated_files()?;
    let explained = explained_survivors(&all)?;
    let cases = test_cases(&WorkspaceCopy::write("mutated", files)?)?;
    let (mut counts, mut unexplained) = (MODULES.map(|module| (module, 0, 0)), 0);
    for (number, Mutation { name, line }) in all.iter().enumerate() {
        if !name.contains(&args.only) || !crc32c::crc32c(name.as_bytes()).is_multiple_of(args.one_in) {
            continue;
        }
        let is_explained = explained.contains(name);
        let is_killed = !is_explained && is_killed(number, &cases, Duration::from_secs(args.patience))?;
        let (_, tried, killed) =
            counts.iter_mut().find(|(module, ..)| name.starts_with(module)).context("unknown module")?;
        (*tried, *killed) = (*tried + 1, *killed + usize::from(is_killed));
        if !is_killed && !is_explained {
            let reached = cases.iter().filter(|case| case.reached.contains(&number)).count();
            println!("survived at line {line}, reached by {reached} tests:\n{name}");
            unexplained += 1;
        }
    }
    counts.iter().for_each(|(module, tried, killed)| println!("{module}: {killed} of {tried} killed"));
    println!("one in {} of {} mutations; {unexplained} survivors are not explained", args.one_in, all.len());
    ensure!(unexplained == 0, "write a test for each, or say in tests/mutants/survivors why there is none");
    Ok(())
}

/// Returns the names in `tests/mutants/survivors`. Fails if one of them matches no mutation.
fn explained_survivors(all: &[Mutation]) -> Result<Vec<String>> {
    let text = fs::read_to_string(root().join("tests/mutants/survivors"))?;
    let entries = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let names: Vec<_> = entries.map(str::to_owned).collect();

    let stale: Vec<_> = names.iter().filter(|name| all.iter().all(|mutation| mutation.name != **name)).collect();
    ensure!(stale.is_empty(), "tests/mutants/survivors lists mutations that no longer exist: {stale:#?}");
    Ok(names)
}

/// Returns the files that differ from the workspace's, and the mutations in them.
fn mutated_files() -> Result<(Files, Vec<Mutation>)> {
    let mut files = Files::new();
    let mut mutations = Vec::new();
    for path in workspace_copy::source_files()? {
        let inside = path.strip_prefix("crates/").unwrap_or_default();
        let ships = inside.ends_with(".rs") && !inside.contains("tests") && !inside.contains("fuzzing");
        if ships && MODULES.iter().any(|module| inside.starts_with(module)) {
            let text = schemata::rewrite(inside, &fs::read_to_string(root().join(&path))?, &mut mutations)?;
            files.insert(path, text);
        }
    }

    let library = "crates/storage/src/lib.rs";
    files.insert(library.to_owned(), fs::read_to_string(root().join(library))? + "pub mod switch;\n");
    files.insert("crates/storage/src/switch.rs".to_owned(), include_str!("switch.rs").to_owned());
    Ok((files, mutations))
}

/// Returns the tests and seeds, fastest first.
fn test_cases(copy: &WorkspaceCopy) -> Result<Vec<TestCase>> {
    let sim = copy.build(&["build", "--workspace", "--bin=sim"], "sim")?;
    let mut tests = Vec::new();
    for package in PACKAGES {
        let name = format!("conclave_{}", package.trim_start_matches("crates/"));
        let program =
            copy.build(&["test", "--workspace", "--exclude=conclave-operator", "--lib", "--no-run"], &name)?;
        let listed = String::from_utf8(Command::new(&program).arg("--list").output()?.stdout)?;
        let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        tests.extend(names.map(|name| (program.clone(), copy.root().join(package), format!("--exact {name}"))));
    }
    let seeds = (1..=SEEDS).map(|seed| (sim.clone(), copy.root(), format!("--seed {seed} --seconds 60 --once")));
    let (reached, mut all) = (copy.root().join("met"), Vec::new());
    eprintln!("running each test once to record which mutations it reaches");
    for (program, dir, arguments) in tests.into_iter().chain(seeds) {
        let line: Vec<_> =
            [program.display().to_string()].into_iter().chain(arguments.split(' ').map(str::to_owned)).collect();
        fs::write(&reached, "")?;
        let started = Instant::now();
        let status = command(&line, &dir).env("CONCLAVE_MUTATIONS_MET", &reached).status()?;
        ensure!(status.success(), "it fails without a mutation: {}", line.join(" "));
        let meets = fs::read_to_string(&reached)?.lines().map(str::parse).collect::<Result<_, _>>()?;
        all.push(TestCase { line, dir, elapsed: started.elapsed(), reached: meets });
    }
    all.sort_by_key(|case| case.elapsed);
    Ok(all)
}

fn command(line: &[String], dir: &Path) -> Command {
    let mut command = Command::new("prlimit");
    command.arg(MEMORY).args(line).current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn is_killed(number: usize, cases: &[TestCase], mut timeout: Duration) -> Result<bool> {
    // Killed tests leave their directories behind.
    let dir = tempfile::tempdir()?;
    for case in cases.iter().filter(|case| case.reached.contains(&number)) {
        let mut run = command(&case.line, &case.dir);
        let mut run = Process::spawn(run.env("CONCLAVE_MUTATION", number.to_string()).env("TMPDIR", dir.path()))?;
        if !run.wait_within(case.elapsed * HANGS.0 + HANGS.1).is_ok_and(|status| status.success()) {
            return Ok(true);
        }
        let Some(remaining) = timeout.checked_sub(case.elapsed) else { break };
        timeout = remaining;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Campaigns are rare, so the change that outdates an entry must be the one that fails.
    #[test]
    fn every_explained_survivor_still_exists() -> Result<()> {
        let (_, all) = mutated_files()?;
        assert!(!explained_survivors(&all)?.is_empty());
        Ok(())
    }
}
