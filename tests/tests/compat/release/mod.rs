//! The data of each release opens whole, and its interfaces are still accepted. `README.md` describes the fixtures.

mod data;
mod finalize;
mod interfaces;
mod messages;
mod pacing;
mod queues;
mod sequences;
mod upgrade;

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    process::{Kind, Options, Server},
    release::Release,
};
use tempfile::TempDir;

fn unpack(release: Release, name: &str) -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    ensure!(Command::new("tar").arg("-xzf").arg(release.fixture(name)).current_dir(&dir).status()?.success());
    Ok(dir)
}

/// Starts this version on the data directory `default` in `dir`.
fn serve(dir: &Path) -> Result<Server> {
    Server::start(Kind::Conclave, &Options { data_dir: Some(dir.join("default")), ..Options::default() })
}
