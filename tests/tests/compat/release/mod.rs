//! The data of each release opens whole, and its interfaces are still accepted. `README.md` describes the fixtures.

mod data;
mod finalize;
mod interfaces;
mod messages;
mod upgrade;

use std::{
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    json::send_request,
    process::{Kind, Options, Server, conclavectl, run_to_end},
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

fn ctl(dir: &Path, line: &str) -> Result<String> {
    let mut command = Command::new(conclavectl()?);
    command.args(line.split(' ')).current_dir(dir);
    let ended = run_to_end(command)?;
    ensure!(ended.status.success(), "{line}: {ended:?}");
    Ok(ended.stdout)
}

fn get(address: SocketAddr, path: &str) -> Result<String> {
    send_request(TcpStream::connect(address)?, "GET", path, &[], "")?.text()
}
