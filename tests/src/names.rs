//! A test DNS server for addresses and SRV records.

use std::{
    collections::HashMap,
    fs,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::Path,
    process::Command,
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

/// A DNS server for the host `m0.c.test`, which runs until the test process exits.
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
        let hosts = HashMap::from([(HOST.to_owned(), vec![Ipv4Addr::LOCALHOST])]);
        Zone { hosts, services: services.collect() }.serve(socket);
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

/// The records of a DNS server.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    /// The addresses of each host. Every response starts with the next one.
    pub hosts: HashMap<String, Vec<Ipv4Addr>>,
    /// The port of each SRV name, on `m0.c.test`.
    pub services: HashMap<String, u16>,
}

impl Zone {
    /// Answers the queries on `socket` until the process exits.
    pub fn serve(mut self, socket: UdpSocket) {
        thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query) {
                let _ = socket.send_to(&self.respond(&query[..length]), from);
            }
        });
    }

    fn respond(&mut self, query: &[u8]) -> Vec<u8> {
        let mut labels = Vec::new();
        let mut at = 12;
        while query[at] != 0 {
            let end = at + 1 + usize::from(query[at]);
            labels.push(String::from_utf8_lossy(&query[at + 1..end]).to_lowercase());
            at = end;
        }
        let kind = query[at + 2];
        let question = &query[12..at + 5];

        let records = self.records(&labels.join("."), kind);
        let code = if records.is_some() { 0x80 } else { 0x83 };
        let records = records.unwrap_or_default();
        let count = u8::try_from(records.len()).expect("few records");

        let mut response = [&query[..2], &[0x81, code, 0, 1, 0, count, 0, 0, 0, 0], question].concat();
        for data in records {
            let length = u8::try_from(data.len()).expect("a short record");
            response.extend_from_slice(&[0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 9, 0, length]);
            response.extend_from_slice(&data);
        }
        response
    }

    /// Returns the data of each record, or `None` if the name does not exist.
    fn records(&mut self, name: &str, kind: u8) -> Option<Vec<Vec<u8>>> {
        if kind == SERVICE {
            let port = self.services.get(name)?;
            // Priority, weight, port, host.
            return Some(vec![[&[0, 0, 0, 0][..], &port.to_be_bytes(), b"\x02m0\x01c\x04test\0"].concat()]);
        }

        let addresses = self.hosts.get_mut(name)?;
        if kind != ADDRESS {
            return Some(Vec::new());
        }
        addresses.rotate_left(1);
        Some(addresses.iter().map(|address| address.octets().to_vec()).collect())
    }
}
