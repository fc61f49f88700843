//! Assigns loopback ports to test servers.
//!
//! An OS-assigned port could go to two members in turn, or to an outgoing connection before the bind. Ports therefore come
//! from below the ephemeral range. A process reserves them in blocks, so that concurrent test runs do not take the port of
//! a stopped member.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    ops::Range,
    os::{linux::net::SocketAddrExt, unix::net as unix},
    sync::Mutex,
};

use anyhow::{Context, Result, bail};
use conclave_storage::sync::lock;
use tokio::net::TcpSocket;

const PORTS: Range<u16> = 10_000..32_000;
const BLOCK_PORTS: u16 = 200;
const BLOCKS: u16 = (PORTS.end - PORTS.start) / BLOCK_PORTS;
/// Beyond this, a process releases its oldest block.
const MAX_RESERVED_BLOCKS: usize = 20;

static ALL: Mutex<Ports> = Mutex::new(Ports::new());

struct Ports {
    unused: Range<u16>,
    /// Each block is reserved by an abstract socket name, which the kernel frees when the process ends.
    reserved: VecDeque<unix::UnixDatagram>,
}

impl Ports {
    const fn new() -> Self {
        Self { unused: 0..0, reserved: VecDeque::new() }
    }

    fn take(&mut self) -> Result<SocketAddr> {
        for _ in PORTS {
            let Some(port) = self.unused.next() else {
                self.reserve_block()?;
                continue;
            };
            let address = SocketAddr::from(([127, 0, 0, 1], port));
            // Do not listen: a child of another thread can hold a copy of the socket until its exec, and a listening
            // copy would block the server's bind.
            let probe = TcpSocket::new_v4()?;
            probe.set_reuseaddr(true)?;
            if probe.bind(address).is_ok() {
                return Ok(address);
            }
        }
        bail!("no port of {PORTS:?} is free")
    }

    fn reserve_block(&mut self) -> Result<()> {
        let reserve = |block: u16| {
            let start = PORTS.start + block % BLOCKS * BLOCK_PORTS;
            let name = unix::SocketAddr::from_abstract_name(format!("conclave-test-ports-{start}")).ok()?;
            Some((start, unix::UnixDatagram::bind_addr(&name).ok()?))
        };
        let first = rand::random_range(0..BLOCKS);
        let (start, socket) = (first..first + BLOCKS).find_map(reserve).context("all ports are reserved")?;
        self.unused = start..start + BLOCK_PORTS;
        self.reserved.truncate(MAX_RESERVED_BLOCKS - 1);
        self.reserved.push_front(socket);
        Ok(())
    }
}

/// Returns two unused ports.
///
/// # Errors
/// Fails if no port is free.
pub fn free_ports() -> Result<(SocketAddr, SocketAddr)> {
    let mut ports = lock(&ALL);
    Ok((ports.take()?, ports.take()?))
}

/// Returns the first of `count` unused ports in a row, for a program that derives its ports from one.
///
/// # Errors
/// Fails if there is no such range.
pub fn consecutive_ports(count: usize) -> Result<u16> {
    let mut ports = lock(&ALL);
    let mut taken = 0..0;

    for _ in PORTS {
        let port = ports.take()?.port();
        let start = if port == taken.end { taken.start } else { port };
        taken = start..port + 1;
        if taken.len() == count {
            return Ok(start);
        }
    }
    bail!("no {count} consecutive ports of {PORTS:?} are free")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn independent_allocators_never_share_a_port() -> Result<()> {
        let mut all: Vec<_> = (0..30).map(|_| Ports::new()).collect();
        let taken: std::collections::BTreeSet<_> = all.iter_mut().map(Ports::take).collect::<Result<_>>()?;
        assert_eq!(taken.len(), all.len());
        Ok(())
    }
}
