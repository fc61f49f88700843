//! Plants the defects of `tests/mutants/mutants.toml` in a copy of the workspace, and builds or runs that copy.
//!
//! One build contains all the mutants, and an environment variable activates one of them.

mod plant;
mod simulate;
mod unit_tests;

use anyhow::Result;
use clap::Parser;
use conclave_tests::{mutants, workspace_copy::WorkspaceCopy};

#[derive(Parser)]
#[command(about = "Plants known defects in a copy of the source")]
enum Args {
    /// Check that the copy compiles.
    Check,
    /// Check that the simulator finds each of its mutants.
    Simulate(simulate::Options),
    /// Check that the unit tests of a package find each of its mutants.
    UnitTests,
    /// Build a server with all mutants, and print its path.
    Server,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mutants = mutants::all()?;
    let copy = WorkspaceCopy::write("mutants", plant::planted_files(&mutants)?)?;

    let with_copied_raft = format!("--config=paths=['{}']", copy.root().join(plant::RAFT_DIR).display());
    let server = ["--quiet", &with_copied_raft, "--workspace", "--bin=conclave"];
    match args {
        Args::Check => {
            copy.cargo(&[&["check"], &server[..]].concat())?;
            unit_tests::by_package(&mutants).into_keys().try_for_each(|package| {
                copy.cargo(&["check", "--quiet", &with_copied_raft, "--package", package]).map(drop)
            })
        }
        Args::UnitTests => unit_tests::by_package(&mutants).into_iter().try_for_each(|(package, names)| {
            let arguments = ["test", "--quiet", &with_copied_raft, "--no-run", "--lib", "--package", package];
            unit_tests::find_all(&copy.build(&arguments, &package.replace('-', "_"))?, &names)
        }),
        Args::Server => {
            println!("{}", copy.build(&[&["build"], &server[..]].concat(), "conclave")?.display());
            Ok(())
        }
        Args::Simulate(options) => {
            let arguments =
                ["build", "--quiet", &with_copied_raft, "--profile=simulator", "--package=conclave-sim-tools"];
            simulate::find_all(&copy.build(&arguments, "sim")?, &mutants, &options)
        }
    }
}
