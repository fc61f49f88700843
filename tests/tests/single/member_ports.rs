//! What clients see on a member's ports before it serves, and on HTTP/1 connections that they keep open.

use std::{
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixDatagram,
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_net::tls::{TlsFlags, TrustPolicy, client_config};
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::Cluster,
    delay::delay,
    drop_in::{Started, get, retry_until_ok},
    process::{Kind, Options, Server, conclavectl, free_ports, run_to_end},
    secured::TestCerts,
};
use conclave_wire::etcdserverpb as pb;

const PHASE: &str = "waiting for the other members";

fn connect(address: SocketAddr) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(BufReader::new(stream))
}

fn read_line(stream: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(stream.read_line(&mut line)? > 0, "the connection was closed");
    Ok(line.trim_end().to_owned())
}

fn skip_head(stream: &mut impl BufRead) -> Result<()> {
    while !read_line(stream)?.is_empty() {}
    Ok(())
}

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

    let mut grpc = connect(client)?;
    grpc.get_mut().write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
    let mut frames = Vec::new();
    grpc.read_to_end(&mut frames)?;
    ensure!(frames[3] == GOAWAY && frames.ends_with(PHASE.as_bytes()), "{frames:?}");

    // The kubelet's probes offer both versions of HTTP.
    let mut config = client_config(&TlsFlags::default(), &TrustPolicy::Any, None)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let mut probe = rustls::ClientConnection::new(config.into(), secure.ip().into())?;
    probe.complete_io(connect(secure)?.get_mut())?;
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
    let mut stream = connect(server.client)?;
    let request = b"HEAD /version HTTP/1.1\r\nhost: localhost\r\n\r\n";
    stream.get_mut().write_all(request)?;
    skip_head(&mut stream)?;

    delay(Duration::from_millis(1500), "the connection must stay idle beyond the timeout").await;
    stream.get_mut().write_all(request)?;
    skip_head(&mut stream)
}

#[tokio::test]
async fn a_large_json_watch_response_is_one_chunk() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let put = pb::PutRequest { key: "k".into(), value: vec![b'v'; 300_000].into(), ..Default::default() };
    Client::connect(&server.url()).await?.kv.put(put).await?;

    let mut stream = connect(server.client)?;
    let body = r#"{"create_request": {"key": "aw==", "start_revision": 1}}"#;
    let head = format!("POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}", body.len());
    write!(stream.get_mut(), "{head}\r\n\r\n{body}")?;
    skip_head(&mut stream)?;

    for field in ["created", "events"] {
        let mut chunk = vec![0; usize::from_str_radix(&read_line(&mut stream)?, 16)?];
        stream.read_exact(&mut chunk)?;
        read_line(&mut stream)?;
        ensure!(!serde_json::from_slice::<serde_json::Value>(&chunk)?["result"][field].is_null());
    }
    Ok(())
}
