//! What clients see on a member's ports before it serves, and on HTTP/1 connections that they keep open.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    os::unix::net::UnixDatagram,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_net::tls::{TlsFlags, TrustPolicy, client_config};
use conclave_tests::{
    client::{Client, TIMEOUT, connect_tcp},
    cluster::Cluster,
    delay::delay,
    drop_in::{Started, retry_until_ok},
    http1::{Connection, get},
    process::{Kind, Options, Server, conclavectl, free_ports, run_to_end},
    secured::TestCerts,
};
use conclave_wire::etcdserverpb as pb;

const PHASE: &str = "waiting for the other members";

#[test]
fn a_starting_member_attracts_no_clients_and_says_why() -> Result<()> {
    const GOAWAY: u8 = 7;

    let cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    let certs = TestCerts::new()?;
    let client = cluster.members[0].client;
    let (consul, zookeeper) = free_ports()?;
    let (xds, dns) = free_ports()?;
    let (secure, _) = free_ports()?;
    let systemd = UnixDatagram::bind(certs.file("notify"))?;
    let mut command = cluster.command(0)?;
    command.env("NOTIFY_SOCKET", certs.file("notify")).args(certs.flags("", &certs.good, false)).args([
        format!("--listen-client-urls=http://{client},https://{secure}"),
        format!("--listen-consul-urls=http://{consul}"),
        format!("--listen-zookeeper-urls=zk://{zookeeper}"),
        format!("--listen-xds-urls=http://{xds}"),
        format!("--listen-dns={dns}"),
    ]);
    let _member = Started::new(command)?;
    retry_until_ok(|| {
        ensure!(get(client, "/readyz")?.1.contains(PHASE));
        Ok(())
    })?;

    let mut grpc = connect_tcp(client, TIMEOUT)?;
    grpc.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
    let mut frames = Vec::new();
    grpc.read_to_end(&mut frames)?;
    ensure!(frames[3] == GOAWAY && frames.ends_with(PHASE.as_bytes()), "{frames:?}");

    // The kubelet's probes offer both versions of HTTP.
    let mut config = client_config(&TlsFlags::default(), &TrustPolicy::Any, None)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let mut probe = rustls::ClientConnection::new(config.into(), secure.ip().into())?;
    probe.complete_io(&mut connect_tcp(secure, TIMEOUT)?)?;
    ensure!(probe.alpn_protocol() == Some(&b"http/1.1"[..]));

    let mut notice = [0; 64];
    systemd.set_read_timeout(Some(TIMEOUT))?;
    systemd.recv(&mut notice)?;
    ensure!(notice.starts_with(b"EXTEND_TIMEOUT_USEC="));

    for address in [consul, xds, dns, zookeeper] {
        let refusal = TcpStream::connect(address).err().map(|error| error.kind());
        ensure!(refusal == Some(ErrorKind::ConnectionRefused), "{address}: {refusal:?}");
    }
    retry_until_ok(|| {
        let mut status = Command::new(conclavectl()?);
        status.args(["status", "--command-timeout=1s", &format!("--endpoints={client}")]);
        let printed = run_to_end(status)?;
        ensure!(printed.stdout.contains(PHASE) || printed.stderr.contains(PHASE), "{printed:?}");
        Ok(())
    })
}

#[tokio::test]
async fn the_header_timeout_does_not_run_between_requests() -> Result<()> {
    let flags = vec!["--request-header-timeout=1s".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let mut connection = Connection::new(connect_tcp(server.client, TIMEOUT)?);
    connection.send("HEAD", "/version", &[], "")?.receive()?;

    delay(Duration::from_millis(1500), "the connection must stay idle beyond the timeout").await;
    connection.send("HEAD", "/version", &[], "")?.receive().map(drop)
}

#[tokio::test]
async fn a_large_json_watch_response_is_one_chunk() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let put = pb::PutRequest { key: "k".into(), value: vec![b'v'; 300_000].into(), ..Default::default() };
    Client::connect(&server.url()).await?.kv.put(put).await?;

    let body = r#"{"create_request": {"key": "aw==", "start_revision": 1}}"#;
    let mut response = Connection::new(connect_tcp(server.client, TIMEOUT)?).call("POST", "/v3/watch", &[], body)?;

    for field in ["created", "events"] {
        let chunk = response.chunk()?.context("the stream ended")?;
        ensure!(!serde_json::from_slice::<serde_json::Value>(&chunk)?["result"][field].is_null());
    }
    Ok(())
}
