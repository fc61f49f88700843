//! The registry's DNS, xDS, Prometheus and Consul front ends.

mod access;
mod clients;
mod consul_api;
mod differential;
mod dns;
mod envoy;
mod http_sd;
mod moving_in;
mod policies;
mod programs;

use std::{net::SocketAddr, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::{Connection, Ports, dig_program},
    drop_in::retry_until_ok,
    http1::send_request,
    process::{Kind, Options, Server, metric},
};
use serde_json::json;

/// A single member with all three front ends.
struct Member {
    server: Server,
    ports: Ports,
}

impl Member {
    fn start(extra: &[&str]) -> Result<Self> {
        let ports = Ports::free()?;
        let mut flags = ports.flags();
        flags.extend(["--enable-http-sd"].iter().chain(extra).map(ToString::to_string));
        let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
        ports.wait_until_writable()?;
        Ok(Self { server, ports })
    }

    /// Registers an instance whose ID is its address, and returns the service's index once the catalog has it.
    fn register(&self, service: &str, address: &str) -> Result<u64> {
        let body = json!({ "Name": service, "ID": address, "Address": address, "Port": 80 });
        self.ports.put("agent/service/register", &body.to_string())?;
        Ok(self.ports.call("GET", &format!("health/service/{service}"), "")?.ok()?.index)
    }

    /// Starts a query and waits until it is the only one that is blocked.
    fn block(&self, path: &str) -> Result<Connection> {
        let mut connection = Connection::open(self.ports.http)?;
        connection.send("GET", path, "")?;
        self.wait_for_metric("conclave_consul_blocked_queries", 1.0).map(|()| connection)
    }

    fn wait_for_metric(&self, name: &str, expected: f64) -> Result<()> {
        retry_until_ok(|| {
            let found = metric(self.server.client, name)?;
            ensure!(found == expected, "{name} is {found}");
            Ok(())
        })
    }
}

/// Returns the status and body of a GET request.
fn get(address: SocketAddr, path: &str, headers: &[(&str, &str)]) -> Result<(u16, String)> {
    let response = send_request(std::net::TcpStream::connect(address)?, "GET", path, headers, "")?;
    Ok((response.status, response.text()?))
}

pub(super) fn dig(server: SocketAddr, arguments: &str) -> Result<String> {
    let output = Command::new(dig_program()?)
        .args(["-r", &format!("@{}", server.ip()), "-p", &server.port().to_string(), "+time=30", "+tries=1"])
        .args(arguments.split(' '))
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn expect_dig(server: SocketAddr, arguments: &str, expected: &str) -> Result<()> {
    let output = dig(server, arguments)?;
    ensure!(output.contains(expected), "no {expected:?} in:\n{output}");
    Ok(())
}
