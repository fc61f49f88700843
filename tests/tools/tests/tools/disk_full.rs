//! Tests full and failing disks on real file systems, for one member and for all.

use std::process::Command;

use anyhow::{Result, ensure};

fn play(scenario: &str) -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_power")).arg(format!("--scenario={scenario}")).status()?;
    ensure!(status.success(), "power --scenario={scenario} failed ({status})");
    Ok(())
}

#[test]
fn a_cluster_survives_one_full_disk() -> Result<()> {
    play("full-one")
}

#[test]
fn a_cluster_survives_all_disks_filling() -> Result<()> {
    play("full-all")
}

#[test]
fn a_cluster_survives_a_disk_filled_beyond_the_ballast() -> Result<()> {
    play("hard")
}

#[test]
fn a_cluster_survives_one_failing_disk() -> Result<()> {
    play("failing-one")
}

#[test]
fn a_cluster_survives_all_disks_failing() -> Result<()> {
    play("failing-all")
}
