//! Test infrastructure for the ZooKeeper protocol. The oracle is the real ZooKeeper 3.9, which `scripts/zookeeper.sh` installs.

mod ensemble;

use std::{
    io::Write,
    net::{SocketAddr, TcpStream},
    process::Command,
};

use anyhow::Result;

use crate::{client::TIMEOUT, process};

pub use ensemble::Ensemble;

/// JVM flags that halve the cost of a short run.
pub const LIGHT_JVM: &[&str] = &["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m"];

/// Returns a command for a program of `scripts/zookeeper.sh`, which is installed on first use.
///
/// # Errors
/// Fails if the installation fails.
pub fn program(name: &str) -> Result<Command> {
    process::script("scripts/zookeeper.sh", &[name]).map(Command::new)
}

/// Sends a four-letter word and returns the response.
///
/// # Errors
/// Fails if the server is unreachable.
pub fn four_letter_word(address: SocketAddr, word: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(word.as_bytes())?;
    Ok(std::io::read_to_string(stream)?)
}
