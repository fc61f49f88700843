//! Runs a package's unit tests with each of the mutants that they must find.

use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    mutants::{CHOICE, Finder, Mutant},
    process::Process,
};

/// The tests take a few seconds, unless a mutant makes one loop.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the names of the mutants that each package must find.
pub(crate) fn by_package(mutants: &BTreeMap<String, Mutant>) -> BTreeMap<&str, Vec<&str>> {
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, mutant) in mutants {
        if let Finder::Package(package) = &mutant.found_by {
            names.entry(package).or_default().push(name);
        }
    }
    names
}

/// Fails unless the test program passes without a mutant, and has a failing test with each of them.
pub(crate) fn find_all(program: &Path, names: &[&str]) -> Result<()> {
    let failed = failed_tests(program, "")?;
    ensure!(failed.is_empty(), "{failed:?} fail without a mutant");

    let mut survivors = Vec::new();
    for name in names {
        let failed = failed_tests(program, name)?;
        if failed.is_empty() {
            println!("{name:<26} survives the unit tests");
            survivors.push(name);
        } else {
            println!("{name:<26} killed by {}", failed.join(", "));
        }
    }
    ensure!(survivors.is_empty(), "the unit tests missed {survivors:?}");
    Ok(())
}

fn failed_tests(program: &Path, mutant: &str) -> Result<Vec<String>> {
    let log = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(program);
    command.env(CHOICE, mutant).stdout(log.reopen()?);
    let status = Process::spawn(&mut command)?.wait_within(TIMEOUT).with_context(|| format!("with {mutant:?}"))?;

    let output = fs::read_to_string(log.path())?;
    let names = output.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
    let failed: Vec<_> = names.map(str::to_owned).collect();
    ensure!(status.success() == failed.is_empty(), "the tests ended with {status}:\n{output}");
    Ok(failed)
}
