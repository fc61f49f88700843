//! Clients for the Consul API and DNS, and a real Consul on loopback to compare with.

use std::{
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    client::connect_tcp,
    drop_in::{Started, retry_until_ok},
    http1,
    process::{free_ports, installed},
};

const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// The discovery ports of a Conclave member or a Consul server.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub http: SocketAddr,
    pub dns: SocketAddr,
}

impl Ports {
    /// # Errors
    /// Fails if no ports are free.
    pub fn free() -> Result<Self> {
        free_ports().map(|(http, dns)| Self { http, dns })
    }

    /// Returns the flags that make Conclave listen on these ports.
    #[must_use]
    pub fn flags(self) -> Vec<String> {
        vec![format!("--listen-consul-urls=http://{}", self.http), format!("--listen-dns={}", self.dns)]
    }

    /// Returns the command for a single Consul server with Conclave's DNS defaults.
    ///
    /// # Errors
    /// Fails if no ports are free.
    pub fn consul_command(self, program: &Path, data_dir: &Path) -> Result<Command> {
        let (server, gossip) = free_ports()?;
        let [http, dns, server, gossip] = [self.http, self.dns, server, gossip].map(|address| address.port());
        let settings = format!(
            "ports {{ http={http} dns={dns} server={server} serf_lan={gossip} serf_wan=-1 }} disable_update_check=true \
             dns_config {{ a_record_limit=8 udp_answer_limit=8 }} limits {{ http_max_conns_per_client=100000 }} \
             performance {{ raft_multiplier=1 }}"
        );
        let mut command = Command::new(program);
        command.args(["agent", "-server", "-bootstrap", "-bind=127.0.0.1", "-client=127.0.0.1", "-node=127.0.0.1"]);
        command.args(["-domain=conclave", "-hcl", &settings, "-data-dir"]).arg(data_dir);
        Ok(command)
    }

    /// Starts Consul and waits until it accepts writes.
    ///
    /// # Errors
    /// Fails if it does not start.
    pub fn start_consul(self, program: &Path, data_dir: &Path) -> Result<Started> {
        let started = Started::new(self.consul_command(program, data_dir)?)?;
        self.wait_until_writable().map(|()| started)
    }

    /// Waits for a leader, the feature level and the catalog, in which a new server lists itself a moment later.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_until_writable(self) -> Result<()> {
        retry_until_ok(|| {
            self.put("catalog/register", r#"{"Node":"ready","Address":"127.0.0.1","Service":{"Service":"ready"}}"#)?;
            self.put("catalog/deregister", r#"{"Node":"ready"}"#)?;
            ensure!(self.get("catalog/service/consul")?[0].is_object(), "no server is listed");
            Ok(())
        })
    }

    /// Sends a request for a path below `/v1/` on a new connection.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub fn call(self, method: &str, path: &str, body: &str) -> Result<Reply> {
        Connection::open(self.http)?.send(method, path, body)?.receive()
    }

    /// # Errors
    /// Fails unless the status is 200.
    pub fn put(self, path: &str, body: &str) -> Result<()> {
        self.call("PUT", path, body)?.ok().map(drop).with_context(|| format!("{path} {body}"))
    }

    /// # Errors
    /// Fails unless the status is 200 and the body is JSON.
    pub fn get(self, path: &str) -> Result<Value> {
        self.call("GET", path, "")?.ok()?.json()
    }
}

#[derive(Debug, Default)]
pub struct Reply {
    pub status: u16,
    /// `X-Consul-Index`, or 0.
    pub index: u64,
    pub body: String,
}

impl Reply {
    /// # Errors
    /// Fails unless the status is 200.
    pub fn ok(self) -> Result<Self> {
        ensure!(self.status == 200, "{self:?}");
        Ok(self)
    }

    /// # Errors
    /// Fails unless the body is JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("{self:?}"))
    }
}

/// A persistent connection for paths below `/v1/`. Sending and receiving are separate, for blocking queries.
#[derive(Debug)]
pub struct Connection(http1::Connection<TcpStream>);

impl Connection {
    /// # Errors
    /// Fails if the server does not accept the connection.
    pub fn open(address: SocketAddr) -> Result<Self> {
        Self::with_timeout(address, READ_TIMEOUT)
    }

    pub fn with_timeout(address: SocketAddr, timeout: Duration) -> Result<Self> {
        Ok(Self(http1::Connection::new(connect_tcp(address, timeout)?)))
    }

    /// # Errors
    /// Fails if the connection is closed.
    pub fn send(&mut self, method: &str, path: &str, body: &str) -> Result<&mut Self> {
        self.0.send(method, &format!("/v1/{path}"), &[], body)?;
        Ok(self)
    }

    /// # Errors
    /// Fails if the response is malformed or late.
    pub fn receive(&mut self) -> Result<Reply> {
        let response = self.0.receive()?;
        // The name must be spelled exactly as Consul does.
        let index = response.headers.iter().find_map(|line| line.strip_prefix("X-Consul-Index: "));
        Ok(Reply { status: response.status, index: index.map_or(Ok(0), str::parse)?, body: response.text()? })
    }
}

/// Encodes a DNS query for the A records of a service.
#[must_use]
pub fn address_query(service: &str) -> Vec<u8> {
    const HEADER: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0";
    [HEADER, &[service.len() as u8], service.as_bytes(), b"\x07service\x08conclave\0\0\x01\0\x01"].concat()
}

/// Returns the path of `dig`.
///
/// # Errors
/// Fails if it is not installed.
pub fn dig_program() -> Result<PathBuf> {
    installed("scripts/setup.sh", &["dig"])
}
