//! Disks without room, and disks that take nothing more, on real file systems: one member's, and all of them.

use std::process::Command;

use anyhow::{Result, ensure};

fn play(scenario: &str) -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_power")).arg(format!("--scenario={scenario}")).status()?;
    ensure!(status.success(), "power --scenario={scenario} failed ({status})");
    Ok(())
}

#[test]
fn one_disk_is_full() -> Result<()> {
    play("full-one")
}

#[test]
fn all_disks_are_full() -> Result<()> {
    play("full-all")
}

#[test]
fn a_disk_is_full_beyond_the_ballast() -> Result<()> {
    play("hard")
}

#[test]
fn one_disk_takes_nothing_more() -> Result<()> {
    play("failing-one")
}

#[test]
fn all_disks_take_nothing_more() -> Result<()> {
    play("failing-all")
}
