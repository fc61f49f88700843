//! Mutation testing: small changes that nobody chose, in `mvcc`, `lease`, `watch` and `node`. A condition is always or never
//! true, a bound is off by one, a statement is left out; the server's own tests or the simulator should notice.
//!
//! All of them are built into one copy of the workspace ([`schemata`]). Each test and each seed is run once to learn which
//! mutations it meets; then each mutation is given to those that meet it, the quickest first. What survives must stand in
//! `tests/mutants/survivors` with the reason. Tests of real processes are not asked.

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

const ROOMS: [&str; 4] = ["mvcc", "lease", "watch", "node"];
/// Seeds of the simulator that count as tests.
const SEEDS: u64 = 40;
/// A mutation that makes a test take so many times as long, and a few seconds, hangs.
const HANGS: (u32, Duration) = (10, Duration::from_secs(3));
/// A mutation that makes a test take more has no bound on memory any more.
const MEMORY: &str = "--data=6000000000";

#[derive(Parser)]
#[command(about = "Changes the core rooms in thousands of small ways, and says which changes no test notices")]
struct Args {
    /// One mutation in so many is tried, chosen by its name; 1 tries all, in several hours.
    #[arg(long, default_value_t = 20)]
    one_in: u32,
    /// Only those with this in their names.
    #[arg(long, default_value = "")]
    only: String,
    /// Seconds of tests that a mutation may survive.
    #[arg(long, default_value_t = 15)]
    patience: u64,
}

/// A test, or a seed.
struct Trial {
    line: Vec<String>,
    /// Without a mutation.
    took: Duration,
    meets: BTreeSet<usize>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let target = root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
    let copy = target.join("mutated");
    let all = write_copy(&copy)?;
    let trials = trials(&copy, &target)?;
    let explained = fs::read_to_string(root().join("tests/mutants/survivors"))?;
    let (mut counts, mut unexplained) = (ROOMS.map(|room| (room, 0, 0)), 0);
    for (number, Mutation { name, line }) in all.iter().enumerate() {
        if !name.contains(&args.only) || !crc32c::crc32c(name.as_bytes()).is_multiple_of(args.one_in) {
            continue;
        }
        let is_explained = explained.lines().any(|known| known == name);
        let is_killed = !is_explained && is_killed(number, &trials, &copy, Duration::from_secs(args.patience))?;
        let (_, tried, killed) = counts.iter_mut().find(|(room, ..)| name.starts_with(room)).context("a room")?;
        (*tried, *killed) = (*tried + 1, *killed + usize::from(is_killed));
        if !is_killed && !is_explained {
            let met = trials.iter().filter(|trial| trial.meets.contains(&number)).count();
            println!("survives, at line {line}, met by {met} tests:\n{name}");
            unexplained += 1;
        }
    }
    counts.iter().for_each(|(room, tried, killed)| println!("{room}: {killed} of {tried} killed"));
    println!("one in {} of {} mutations; {unexplained} survivors are not explained", args.one_in, all.len());
    ensure!(unexplained == 0, "write a test for each, or say in tests/mutants/survivors why there is none");
    Ok(())
}

/// What is as it was in the last copy is not written again, so that cargo does not build it again.
fn write_copy(copy: &Path) -> Result<Vec<Mutation>> {
    let listed = Command::new("git").args(["ls-files", "-co", "--exclude-standard"]).current_dir(root()).output()?;
    let (listed, mut all) = (String::from_utf8(listed.stdout)?, Vec::new());
    let write = |file: &str, bytes: &[u8]| {
        let to = copy.join(file);
        fs::create_dir_all(to.parent().expect("it is in the copy"))?;
        if fs::read(&to).is_ok_and(|there| there == bytes) { Ok(()) } else { fs::write(to, bytes) }
    };
    write("server/src/switch.rs", include_bytes!("switch.rs"))?;
    for file in listed.lines().filter(|file| root().join(file).is_file()) {
        let text = || fs::read_to_string(root().join(file));
        let inside = file.strip_prefix("server/src/").unwrap_or_default();
        let ships = inside.ends_with(".rs") && !inside.contains("tests") && !inside.contains("fuzzing");
        let bytes = match file {
            // Under a version of its own it shares all dependencies with the real build, and takes the place of nothing.
            "Cargo.toml" => {
                text()?.replacen(env!("CARGO_PKG_VERSION"), concat!(env!("CARGO_PKG_VERSION"), "+mutated"), 1).into()
            }
            "server/src/lib.rs" => (text()? + "mod switch;\n").into(),
            _ if ships && ROOMS.iter().any(|room| inside.starts_with(room)) => {
                schemata::rewrite(inside, &text()?, &mut all)?.into()
            }
            _ => fs::read(root().join(file))?,
        };
        write(file, &bytes)?;
    }
    Ok(all)
}

/// Where a program of the copy is, which stays whatever cargo builds next.
fn build(copy: &Path, target: &Path, what: &str, name: &str) -> Result<PathBuf> {
    let mut command = cargo();
    command.current_dir(copy).env("CARGO_TARGET_DIR", target).args(what.split(' '));
    let said = command.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit()).output()?.stdout;
    let mut messages = serde_json::Deserializer::from_slice(&said).into_iter::<serde_json::Value>().flatten();
    let built = messages.find(|one| one["target"]["name"] == name && one["executable"].is_string());
    let built = built.with_context(|| format!("{name} does not build with its mutations"))?;
    fs::copy(built["executable"].as_str().unwrap_or_default(), copy.join(name))?;
    Ok(copy.join(name))
}

/// The quickest first.
fn trials(copy: &Path, target: &Path) -> Result<Vec<Trial>> {
    let sim = build(copy, target, "build --workspace --bin sim", "sim")?;
    let tests = build(copy, target, "test --workspace --exclude conclave-operator --lib --no-run", "conclave_server")?;
    let names = String::from_utf8(Command::new(&tests).arg("--list").output()?.stdout)?;
    let names = names.lines().filter_map(|line| Some((&tests, format!("--exact {}", line.strip_suffix(": test")?))));
    let seeds = (1..=SEEDS).map(|seed| (&sim, format!("--seed {seed} --seconds 60 --once")));
    let (met, mut all) = (copy.join("met"), Vec::new());
    eprintln!("running each test once, to learn which mutations it meets");
    for (program, arguments) in names.chain(seeds) {
        let line: Vec<_> =
            [program.display().to_string()].into_iter().chain(arguments.split(' ').map(str::to_owned)).collect();
        fs::write(&met, "")?;
        let began = Instant::now();
        let status = command(&line, copy).env("CONCLAVE_MUTATIONS_MET", &met).status()?;
        ensure!(status.success(), "it fails without a mutation: {}", line.join(" "));
        let meets = fs::read_to_string(&met)?.lines().map(str::parse).collect::<Result<_, _>>()?;
        all.push(Trial { line, took: began.elapsed(), meets });
    }
    all.sort_by_key(|trial| trial.took);
    Ok(all)
}

fn command(line: &[String], copy: &Path) -> Command {
    let mut command = Command::new("prlimit");
    command.arg(MEMORY).args(line).current_dir(copy.join("server")).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn is_killed(number: usize, trials: &[Trial], copy: &Path, mut patience: Duration) -> Result<bool> {
    // Tests that are killed leave their folders behind.
    let folder = tempfile::tempdir()?;
    for trial in trials.iter().filter(|trial| trial.meets.contains(&number)) {
        let mut run = command(&trial.line, copy);
        let mut run = run.env("CONCLAVE_MUTATION", number.to_string()).env("TMPDIR", folder.path()).spawn()?;
        if !wait_for_end(&mut run, trial.took * HANGS.0 + HANGS.1).is_ok_and(|status| status.success()) {
            return Ok(true);
        }
        let Some(left) = patience.checked_sub(trial.took) else { break };
        patience = left;
    }
    Ok(false)
}
