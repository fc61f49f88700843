//! Listener configurations and HTTP/2 requests that etcd accepts.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    drop_in::Program,
    etcdctl::Bare,
    http1::get,
    http2::{Connection, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, RST_STREAM},
    pki,
    process::{Kind, Options, Server, basic_flags, free_ports},
    secured::{Ctl, TestCerts},
};

const READY: &str = "ready to serve client requests";

/// An HPACK literal that is not indexed.
fn field(name: &str, value: &str) -> Vec<u8> {
    [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
}

/// Makes a unary and a streaming call. The second refers to the first one's `:authority` in the dynamic table.
fn call(server: SocketAddr, ca: &str, more: &[u8]) -> Result<()> {
    const POST_OVER_HTTP: &[u8] = &[0x83, 0x86];
    let indexed = [&[0x41, ca.len() as u8], ca.as_bytes()].concat();
    let mut connection = Connection::open(server)?;
    for (stream, path, ca, request, flags) in [
        (1, "/etcdserverpb.KV/Range", &indexed[..], &b"\0\0\0\0\x03\x0a\x01k"[..], END_STREAM),
        (3, "/etcdserverpb.Watch/Watch", &[0xbe], b"\0\0\0\0\x05\x0a\x03\x0a\x01k", 0),
    ] {
        let block = [POST_OVER_HTTP, &field(":path", path), ca, &field("content-type", "application/grpc"), more];
        connection.send(HEADERS, END_HEADERS, stream, &block.concat())?;
        connection.send(DATA, flags, stream, request)?;
        loop {
            let frame = connection.frame()?.context("connection closed")?;
            ensure!(frame.kind != GOAWAY && (frame.kind, frame.stream) != (RST_STREAM, stream), "{frame:?}");
            if (frame.kind, frame.stream) == (DATA, stream) {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn grpc_accepts_any_authority() -> Result<()> {
    for (kind, flag) in [(Kind::Etcd, "--pre-vote"), (Kind::Conclave, "--http2=own"), (Kind::Conclave, "--http2=hyper")]
    {
        let server = Server::start(kind, &Options { flags: vec![flag.to_owned()], ..Options::default() })?;
        for ca in ["a:1", "#initially=[http://a:1;b:2]", "http://a:1", "run%2Fetcd.sock", "a:1,b:2", "/tmp/é s"] {
            call(server.client, ca, &[]).with_context(|| format!("{flag}: {ca}"))?;
        }
        if flag != "--http2=hyper" {
            call(server.client, "", &[field("te", "trailers, gzip"), field("keep-alive", "1")].concat())?;
        }
        assert!(call(server.client, "a:1", &field("connection", "close")).is_err(), "{flag}");
    }
    Ok(())
}

#[test]
fn a_port_serves_plain_clients_only_if_both_schemes_are_listed() -> Result<()> {
    let (program, certs) = (Program::new(Kind::Conclave)?, TestCerts::new()?);
    let ((shared, peer), (secure, _)) = (free_ports()?, free_ports()?);
    let mut flags = [basic_flags(&program.at("data"), shared, peer), certs.flags("", &certs.good, false)].concat();
    flags.push(format!("--listen-client-urls=http://{shared},https://{shared},https://{secure}"));
    let mut server = program.start(&flags, [])?;
    server.until(READY)?;
    assert_eq!(Bare::new(shared).run(&["put", "a", "1"], "")?.out, "OK\n");
    Ctl::new(shared, &certs, None).assert_prints(&["get", "a"], "a\n1\n")?;
    assert!(get(shared, "/version")?.1.contains("etcdserver"));
    assert!(pki::get(shared, "/version", None)?.0.contains("etcdserver"));
    assert!(!get(secure, "/version").is_ok_and(|(_, body)| body.contains("etcdserver")));
    Ok(())
}

#[test]
fn peers_replicate_over_unix_sockets() -> Result<()> {
    let program = Program::new(Kind::Conclave)?;
    let urls = [format!("unix://{}", program.at("peer").display()), "unixs://localhost:1".to_owned()];
    let mut members = Vec::new();
    for (n, url) in urls.iter().enumerate() {
        let (client, peer) = free_ports()?;
        let mut flags = basic_flags(&program.at(&format!("data{n}")), client, peer);
        flags.extend([
            format!("--name=m{n}"),
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster=m0={},m1={},", urls[0], urls[1]),
            "--peer-auto-tls".to_owned(),
        ]);
        members.push((Bare::new(client), program.start(&flags, [])?));
    }
    for (_, server) in &mut members {
        server.until(READY)?;
    }
    assert_eq!(members[0].0.run(&["put", "a", "1"], "")?.out, "OK\n");
    assert_eq!(members[1].0.run(&["get", "a"], "")?.out, "a\n1\n");
    Ok(())
}

#[test]
fn the_initial_cluster_is_compared_by_resolved_address() -> Result<()> {
    for (host, expected) in [("LOCALHOST", READY), ("127.255.255.1", "but --initial-advertise-peer-urls is")] {
        let (program, (client, peer)) = (Program::new(Kind::Conclave)?, free_ports()?);
        let mut flags = basic_flags(&program.at("data"), client, peer);
        flags.push(format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", peer.port()));
        flags.extend(["--name=m".to_owned(), format!("--initial-cluster=m=http://{host}:{}", peer.port())]);
        program.start(&flags, [])?.until(expected)?;
    }
    Ok(())
}
