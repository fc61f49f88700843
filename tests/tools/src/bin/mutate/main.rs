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
use conclave_tests::process::{cargo, root, wait_for_end};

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
    /// Try one in this many mutations, selected by name; 1 tries all and takes several hours.
    #[arg(long, default_value_t = 20)]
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
    let target = root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
    let copy = target.join("mutated");
    let all = write_copy(&copy)?;
    let explained = explained_survivors(&all)?;
    let cases = test_cases(&copy, &target)?;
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

/// Copies the workspace, skipping unchanged files so that cargo does not rebuild them.
fn write_copy(copy: &Path) -> Result<Vec<Mutation>> {
    let listed = Command::new("git").args(["ls-files", "-co", "--exclude-standard"]).current_dir(root()).output()?;
    ensure!(listed.status.success(), "git cannot list the files: {}", String::from_utf8_lossy(&listed.stderr));
    let (listed, mut all) = (String::from_utf8(listed.stdout)?, Vec::new());
    let write = |file: &str, bytes: &[u8]| {
        let to = copy.join(file);
        fs::create_dir_all(to.parent().expect("it is in the copy"))?;
        if fs::read(&to).is_ok_and(|existing| existing == bytes) { Ok(()) } else { fs::write(to, bytes) }
    };
    write("crates/storage/src/switch.rs", include_bytes!("switch.rs"))?;
    for file in listed.lines().filter(|file| root().join(file).is_file()) {
        let text = || fs::read_to_string(root().join(file));
        let inside = file.strip_prefix("crates/").unwrap_or_default();
        let ships = inside.ends_with(".rs") && !inside.contains("tests") && !inside.contains("fuzzing");
        let bytes = match file {
            // A distinct version shares dependencies with the real build without overwriting its artifacts.
            "Cargo.toml" => {
                text()?.replacen(env!("CARGO_PKG_VERSION"), concat!(env!("CARGO_PKG_VERSION"), "+mutated"), 1).into()
            }
            "crates/storage/src/lib.rs" => (text()? + "pub mod switch;\n").into(),
            _ if ships && MODULES.iter().any(|module| inside.starts_with(module)) => {
                schemata::rewrite(inside, &text()?, &mut all)?.into()
            }
            _ => fs::read(root().join(file))?,
        };
        write(file, &bytes)?;
    }
    Ok(all)
}

/// Builds a binary of the copy and returns a path that later builds do not overwrite.
fn build(copy: &Path, target: &Path, description: &str, name: &str) -> Result<PathBuf> {
    let mut command = cargo();
    command.current_dir(copy).env("CARGO_TARGET_DIR", target).args(description.split(' '));
    let output = command.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit()).output()?.stdout;
    let mut messages = serde_json::Deserializer::from_slice(&output).into_iter::<serde_json::Value>().flatten();
    let built = messages.find(|one| one["target"]["name"] == name && one["executable"].is_string());
    let built = built.with_context(|| format!("{name} does not build with its mutations"))?;
    fs::copy(built["executable"].as_str().unwrap_or_default(), copy.join(name))?;
    Ok(copy.join(name))
}

/// Returns the tests and seeds, fastest first.
fn test_cases(copy: &Path, target: &Path) -> Result<Vec<TestCase>> {
    let sim = build(copy, target, "build --workspace --bin sim", "sim")?;
    let mut tests = Vec::new();
    for package in PACKAGES {
        let name = format!("conclave_{}", package.trim_start_matches("crates/"));
        let program = build(copy, target, "test --workspace --exclude conclave-operator --lib --no-run", &name)?;
        let listed = String::from_utf8(Command::new(&program).arg("--list").output()?.stdout)?;
        let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        tests.extend(names.map(|name| (program.clone(), copy.join(package), format!("--exact {name}"))));
    }
    let seeds = (1..=SEEDS).map(|seed| (sim.clone(), copy.to_owned(), format!("--seed {seed} --seconds 60 --once")));
    let (reached, mut all) = (copy.join("met"), Vec::new());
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
        let mut run = run.env("CONCLAVE_MUTATION", number.to_string()).env("TMPDIR", dir.path()).spawn()?;
        if !wait_for_end(&mut run, case.elapsed * HANGS.0 + HANGS.1).is_ok_and(|status| status.success()) {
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
        let copy = tempfile::tempdir()?;
        let all = write_copy(copy.path())?;
        assert!(!explained_survivors(&all)?.is_empty());
        Ok(())
    }
}
