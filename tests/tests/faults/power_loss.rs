//! Power cuts on real file systems, a few of them in each `make test`; `make verify` runs a campaign, `make power` any.

use std::process::Command;

use anyhow::{Result, ensure};

fn power(args: &[&str]) -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_power")).args(args).status()?;
    ensure!(status.success(), "power {} failed ({status})", args.join(" "));
    Ok(())
}

#[test]
fn three_members_lose_their_power() -> Result<()> {
    power(&["--rounds=1", "--cuts=3", "--members=3", "--load=histories", "--short"])
}

#[test]
fn a_single_member_loses_its_power() -> Result<()> {
    power(&["--rounds=1", "--cuts=3", "--members=1", "--load=floods", "--short"])
}
