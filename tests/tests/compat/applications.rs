//! Real applications do their main job against Conclave.

use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    drop_in::{Started, retry_until_ok},
    etcdctl::Bare,
    http1::get,
    process::{Kind, Options, Server, free_ports, root, run_to_end},
};

/// Flags of `unshare`. PostgreSQL refuses to run as root. The PID namespace ends its processes together with Patroni.
pub(super) const POSTGRES_NAMESPACES: [&str; 5] =
    ["--map-user=nobody", "--map-group=65534", "--pid", "--mount-proc", "--kill-child"];

/// Installs a program and returns its path.
pub(super) fn install(name: &str) -> Result<PathBuf> {
    let output = Command::new(root().join("scripts/applications.sh")).arg(name).output()?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().into())
}

pub(super) fn await_status(address: SocketAddr, path: &str, expected: u16) -> Result<()> {
    retry_until_ok(|| {
        let (status, body) = get(address, path)?;
        ensure!(status == expected, "{path}: {status}\n{body}");
        Ok(())
    })
}

#[test]
#[ignore = "long: builds an old Go client"]
fn go_client_3_5_0_locks_writes_and_watches() -> Result<()> {
    let program = install("go-client-3.5.0")?;
    for flag in ["--http2=own", "--http2=hyper"] {
        let server = Server::start(Kind::Conclave, &Options { flags: vec![flag.to_owned()], ..Options::default() })?;
        let mut client = Command::new(&program);
        client.args([server.url(), server.client.to_string()]);
        let ended = run_to_end(client)?;
        ensure!(ended.status.success() && ended.stdout == "hello\n", "{flag}: {ended:?}");
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads CoreDNS"]
fn coredns_resolves_stored_records() -> Result<()> {
    const QUERY: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\x04test\0\0\x01\0\x01";
    let (mut coredns, server) =
        (Command::new(install("coredns")?), Server::start(Kind::Conclave, &Options::default())?);
    let (corefile, (dns, _)) = (tempfile::NamedTempFile::new()?, free_ports()?);
    fs::write(
        &corefile,
        format!("test:{} {{\nbind {}\netcd {{\nendpoint {}\n}}\n}}\n", dns.port(), dns.ip(), server.url()),
    )?;
    coredns.arg("-conf").arg(corefile.path());
    let mut coredns = Started::new(coredns)?;
    coredns.until("CoreDNS-")?;
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    for last in [1, 2] {
        Bare::new(server.client)
            .succeed(["put", "/skydns/test/web", &format!("{{\"host\":\"192.0.2.{last}\"}}")], "")?;
        socket.send_to(QUERY, dns)?;
        let mut response = [0; 512];
        let length = socket.recv(&mut response)?;
        ensure!(response[..length].ends_with(&[192, 0, 2, last]), "{:?}", &response[..length]);
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads Traefik"]
fn traefik_follows_stored_routes() -> Result<()> {
    let (mut traefik, server) =
        (Command::new(install("traefik")?), Server::start(Kind::Conclave, &Options::default())?);
    let (web, _) = free_ports()?;
    Bare::new(server.client)
        .succeed(["put", "traefik/http/services/s/loadbalancer/servers/0/url", &server.url()], "")?;
    Bare::new(server.client).succeed(["put", "traefik/http/routers/r/service", "s"], "")?;
    traefik.args([format!("--entrypoints.web.address={web}"), format!("--providers.etcd.endpoints={}", server.client)]);
    traefik.args(["--global.checknewversion=false", "--global.sendanonymoususage=false"]);
    let _traefik = Started::new(traefik)?;
    for (routed, unrouted) in [("/version", "/health"), ("/health", "/version")] {
        Bare::new(server.client).succeed(["put", "traefik/http/routers/r/rule", &format!("Path(`{routed}`)")], "")?;
        await_status(web, routed, 200)?;
        await_status(web, unrouted, 404)?;
    }
    Ok(())
}

/// Starts a Patroni node and returns the address of its REST API.
pub(super) fn start_patroni(
    program: &Path,
    dir: &Path,
    name: &str,
    store_kind: &str,
    store: &serde_json::Value,
) -> Result<(Started, SocketAddr)> {
    let ((api, postgres), file) = (free_ports()?, dir.join(name).with_extension("yml"));
    let config = serde_json::json!({
        "scope": "db",
        "name": name,
        store_kind: store,
        "restapi": { "listen": api, "connect_address": api },
        "bootstrap": { "dcs": { "ttl": 20, "loop_wait": 1, "retry_timeout": 9 }, "initdb": ["no-locale", "no-sync"] },
        "watchdog": { "mode": "off" },
        "postgresql": {
            "listen": postgres,
            "connect_address": postgres,
            "data_dir": dir.join(name),
            "bin_dir": program.parent().context("a directory")?,
            "pgpass": file.with_extension("pgpass"),
            "parameters": { "unix_socket_directories": dir, "fsync": "off" },
            "basebackup": ["no-sync", { "checkpoint": "fast" }],
            "authentication": { "superuser": { "username": "postgres" }, "replication": { "username": "replicator" } },
        },
    });
    fs::write(&file, config.to_string())?;
    let mut command = Command::new("unshare");
    command.args(POSTGRES_NAMESPACES).arg(program).arg(file);
    Ok((Started::new(command)?, api))
}

#[test]
#[ignore = "long: downloads Patroni and PostgreSQL"]
fn patroni_fails_over_when_the_leaders_lease_expires() -> Result<()> {
    let (program, dir) = (install("patroni")?, tempfile::tempdir()?);
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let store = serde_json::json!({ "host": server.client });
    let leader = || Bare::new(server.client).succeed(["get", "/service/db/leader", "--print-value-only"], "");
    let (mut first, _) = start_patroni(&program, dir.path(), "first", "etcd3", &store)?;
    first.until("the leader with the lock")?;
    let (mut second, api) = start_patroni(&program, dir.path(), "second", "etcd3", &store)?;
    second.until("a secondary, and following a leader")?;
    await_status(api, "/replica?lag=1kB", 200)?;
    assert_eq!(leader()?, "first\n");
    drop(first);
    second.until("promoted self to leader")?;
    await_status(api, "/primary", 200)?;
    assert_eq!(leader()?, "second\n");
    Ok(())
}
