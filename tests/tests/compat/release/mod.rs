//! The release's data opens whole, and its interfaces are still accepted. `README.md` describes the fixtures.

mod data;
mod interfaces;
mod upgrade;

use std::{
    net::{SocketAddr, TcpStream},
    path::PathBuf,
};

use anyhow::Result;
use conclave_tests::{json::send_request, process::root};

fn fixture(name: &str) -> PathBuf {
    root().join("tests/tests/compat/release/d9c8979").join(name)
}

fn get(address: SocketAddr, path: &str) -> Result<String> {
    send_request(TcpStream::connect(address)?, "GET", path, &[], "")?.text()
}
