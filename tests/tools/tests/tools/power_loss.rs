//! Runs a few power losses on real file systems. `make power` runs longer campaigns.

use std::process::Command;

use anyhow::{Result, ensure};

fn power(args: &[&str]) -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_power")).args(args).status()?;
    ensure!(status.success(), "power {} failed ({status})", args.join(" "));
    Ok(())
}

#[test]
fn three_members_survive_power_loss() -> Result<()> {
    power(&["--rounds=1", "--cuts=3", "--members=3", "--load=histories", "--short"])
}

#[test]
fn a_single_member_survives_power_loss() -> Result<()> {
    power(&["--rounds=1", "--cuts=3", "--members=1", "--load=floods", "--short"])
}
