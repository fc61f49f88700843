//! Runs a small queue benchmark, which checks that each job ran. `make queues` runs a million jobs.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_tests::process::Kind;

#[test]
fn killed_workers_lose_no_job() -> Result<()> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_bench"));
    program.args(["queues", "--jobs=5000", "--batch=16"]).env("CONCLAVE_BIN", Kind::Conclave.program()?);
    let status = program.status()?;
    ensure!(status.success(), "the queue benchmark failed ({status})");
    Ok(())
}
