//! Test infrastructure for the ZooKeeper protocol. The oracle is the real ZooKeeper 3.9, which `scripts/zookeeper.sh` installs.

pub mod differential;
mod ensemble;
pub mod request;
mod session;

use std::{
    io::Write,
    net::{SocketAddr, TcpStream},
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_state::znode;

use crate::{
    client::TIMEOUT,
    cluster::{Cluster, Layout, MemberAddresses, eventually},
    process::{self, Kind, Options, Server, free_ports},
};

pub use ensemble::Ensemble;
pub use session::{Reply, Session};

/// JVM flags that halve the cost of a short run.
pub const LIGHT_JVM: &[&str] = &["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m"];

/// A [`Session`] sends no pings. With this flag, it outlasts the slow steps of a test.
pub const LONG_SESSIONS: &str = "--zookeeper-max-session-timeout=1h";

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

/// Starts one member of Conclave, and returns it with its ZooKeeper address.
///
/// # Errors
/// Fails if it does not start.
pub async fn start_member(flags: &[&str]) -> Result<(Server, SocketAddr)> {
    let mut options = Options::default();
    let address = add_listener(&mut options.flags, flags)?;
    let server = Server::start(Kind::Conclave, &options)?;
    eventually("feature level for ZooKeeper", async || {
        ensure!(process::metric(server.client, "conclave_feature_level")? >= f64::from(znode::LEVEL));
        Ok(())
    })
    .await?;
    Ok((server, address))
}

/// Starts a Conclave cluster without proxies, and returns it with its members' ZooKeeper addresses.
///
/// # Errors
/// Fails if a member does not start.
pub async fn start_cluster(size: usize, flags: &[&str]) -> Result<(Cluster, Vec<SocketAddr>)> {
    let direct = |_| free_ports().map(|(client, peer)| MemberAddresses { client, peer, under: Vec::new() });
    let addresses = (0..size).map(direct).collect::<Result<_>>()?;
    let layout = Layout { kind: Kind::Conclave, size, seed: 0, flags: Vec::new(), dir: None, addresses };
    let mut cluster = Cluster::configure(&layout)?;
    let addresses: Vec<SocketAddr> =
        cluster.members.iter_mut().map(|member| add_listener(&mut member.flags, flags)).collect::<Result<_>>()?;
    cluster.start_members(&Vec::from_iter(0..size))?;
    cluster.wait_for_feature_level(znode::LEVEL).await?;
    // After a slow first election, a front end refuses clients until it has noticed the leader.
    eventually("front ends that serve clients", async || {
        for address in &addresses {
            ensure!(four_letter_word(*address, "isro")? == "rw", "{address} is not serving");
        }
        Ok(())
    })
    .await?;
    Ok((cluster, addresses))
}

/// Adds a ZooKeeper listener and `more` to a member's flags, and returns the listener's address.
///
/// # Errors
/// Fails if no ports are free.
pub fn add_listener(flags: &mut Vec<String>, more: &[&str]) -> Result<SocketAddr> {
    let (address, _) = free_ports()?;
    flags.push(format!("--listen-zookeeper-urls=zk://{address}"));
    flags.extend(more.iter().map(ToString::to_string));
    Ok(address)
}

/// Formats addresses as clients take them.
#[must_use]
pub fn connect_string(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
