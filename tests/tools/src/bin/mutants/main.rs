//! Plants the defects of `tests/mutants/mutants.toml` in a copy of the workspace, and builds or runs that copy.
//!
//! One build contains all the mutants, and an environment variable activates one of them.

mod plant;
mod simulate;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use conclave_tests::{mutants, workspace_copy::WorkspaceCopy};

#[derive(Parser)]
#[command(about = "Plants known defects in a copy of the source")]
enum Args {
    /// Check that the simulator finds each of its mutants.
    Simulate(simulate::Options),
    /// Build a server with all mutants, and print its path.
    Server,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mutants = mutants::all()?;
    let copy = WorkspaceCopy::write("mutants", plant::planted_files(&mutants)?)?;

    match args {
        Args::Simulate(options) => {
            let simulator = build(&copy, &["--profile=simulator", "--package=conclave-sim-tools"], "sim")?;
            simulate::find_all(&simulator, &mutants, &options)
        }
        Args::Server => {
            println!("{}", build(&copy, &["--workspace"], "conclave")?.display());
            Ok(())
        }
    }
}

fn build(copy: &WorkspaceCopy, selection: &[&str], program: &str) -> Result<PathBuf> {
    let with_copied_raft = format!("--config=paths=['{}']", plant::RAFT_DIR);
    let arguments = [&["build", "--quiet", &with_copied_raft, "--bin", program], selection].concat();
    copy.build(&arguments, program)
}
