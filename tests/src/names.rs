//! A test DNS server for one host, `m0.c.test`, and its SRV records.

use std::{
    collections::HashMap,
    fs,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    process::Command,
    sync::Arc,
    thread,
};

use anyhow::{Context, Result};

use crate::{
    drop_in::Program,
    process::{run_to_end, skip},
};

const HOST: &str = "m0.c.test";
/// Types of records.
const ADDRESS: u8 = 1;
const SERVICE: u8 = 33;

/// A DNS server that runs until the test process exits.
pub struct Names {
    address: SocketAddr,
}

impl Names {
    /// Serves these names and ports under `c.test`. Reports a skip and returns `None` without mount namespaces.
    ///
    /// # Errors
    /// Fails if no address is free.
    pub fn serve(services: &[(&str, u16)]) -> Result<Option<Self>> {
        let mut allowed = Command::new("unshare");
        allowed.args(["--mount", "true"]);
        if !run_to_end(allowed).is_ok_and(|ended| ended.status.success()) {
            skip("no mount namespaces: DNS discovery is not tested");
            return Ok(None);
        }
        // Concurrent tests each get their own address.
        let socket = (77..=177).find_map(|n| UdpSocket::bind((Ipv4Addr::new(127, 0, 0, n), 53)).ok());
        let socket = socket.context("no free address for a name server")?;
        let address = socket.local_addr()?;
        let services = services.iter().map(|(name, port)| (format!("{name}._tcp.c.test"), *port));
        let services = Arc::new(services.collect::<HashMap<_, _>>());
        thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query) {
                let _ = socket.send_to(&respond(&query[..length], &services), from);
            }
        });
        Ok(Some(Self { address }))
    }

    /// Returns a command that runs `program` with only this DNS server.
    ///
    /// # Errors
    /// Fails if `resolv.conf` cannot be written.
    pub fn wrapper(&self, program: &Program) -> Result<Command> {
        self.wrapper_for(&program.at("resolv.conf"), &program.path)
    }

    /// Like `wrapper`, for any program. Writes the resolver settings to `resolv`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn wrapper_for(&self, resolv: &Path, program: &Path) -> Result<Command> {
        fs::write(resolv, format!("nameserver {}\n", self.address.ip()))?;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\""]);
        command.arg(resolv).arg(program);
        Ok(command)
    }
}

fn respond(query: &[u8], services: &HashMap<String, u16>) -> Vec<u8> {
    let (mut name, mut at) = (Vec::new(), 12);
    while query[at] != 0 {
        let end = at + 1 + usize::from(query[at]);
        name.push(String::from_utf8_lossy(&query[at + 1..end]).to_lowercase());
        at = end;
    }
    let (name, kind, nonce) = (name.join("."), query[at + 2], &query[12..at + 5]);
    let data: Option<Vec<u8>> = match kind {
        // Priority, weight, port, host.
        SERVICE => {
            services.get(&name).map(|port| [&[0, 0, 0, 0][..], &port.to_be_bytes(), b"\x02m0\x01c\x04test\0"].concat())
        }
        ADDRESS if name == HOST => Some(vec![127, 0, 0, 1]),
        // The name exists but has no IPv6 address.
        _ if name == HOST => Some(Vec::new()),
        _ => None,
    };
    let records = u8::from(data.as_ref().is_some_and(|data| !data.is_empty()));
    let code = if data.is_some() { 0x80 } else { 0x83 };
    let mut response = [&query[..2], &[0x81, code, 0, 1, 0, records, 0, 0, 0, 0], nonce].concat();
    if let Some(data) = data.filter(|data| !data.is_empty()) {
        let length = u8::try_from(data.len()).expect("short");
        response.extend_from_slice(&[0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 9, 0, length]);
        response.extend_from_slice(&data);
    }
    response
}
