//! Tests Unix socket listeners with the standard clients.

use std::{
    fs,
    os::unix::net::{UnixDatagram, UnixStream},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    etcdctl::Bare,
    http1::Connection,
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, conclavectl, free_ports},
};

/// Covers both servers, with and without TLS. The certificate names the socket file.
#[test]
fn both_clis_work_over_a_unix_socket() -> Result<()> {
    let certs = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(certs.path(), "authority", (-1, 30))?;
    let issued = ca.issue("server", &CertOptions { hosts: vec!["secure.sock"], ..CertOptions::default() })?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let dir = tempfile::tempdir()?;
        let at = |name: &str| dir.path().join(name).display().to_string();
        let (plain, secure) = (format!("unix://{}", at("plain.sock")), format!("unixs://{}", at("secure.sock")));
        let (client, peer) = free_ports()?;
        // A stale socket file from a killed member must not block startup. Do not listen: another test's child can
        // hold a copy of the socket until its exec, and that copy would accept connections.
        drop(UnixDatagram::bind(at("plain.sock"))?);
        let flags = vec![
            format!("--listen-client-urls=http://{client},{plain},{secure}"),
            format!("--advertise-client-urls=http://{client},{plain}"),
            format!("--cert-file={}", issued.certificate.display()),
            format!("--key-file={}", issued.key.display()),
        ];
        let options = Options { flags, addresses: Some((client, peer)), ..Options::default() };
        let mut server = Server::start(kind, &options)?;
        let trust_policy = format!("--cacert={}", ca.file.display());
        for program in [None, Some(conclavectl()?)] {
            let ctl = program.into_iter().fold(Bare::new(client), Bare::by);
            for (endpoint, flags) in [(&plain, &[][..]), (&secure, &[trust_policy.as_str()][..])] {
                let endpoint = format!("--endpoints={endpoint}");
                let run = |args: &[&str]| ctl.run(&[&[endpoint.as_str()][..], flags, args].concat(), "");
                for (args, expected) in [(&["put", "a", "1"][..], "OK\n"), (&["get", "a"][..], "a\n1\n")] {
                    let printed = run(args)?;
                    ensure!(printed.success && printed.out == expected, "{kind:?} {endpoint} {args:?}: {printed:?}");
                }
                let members = run(&["member", "list"])?;
                ensure!(members.out.contains(&plain), "{kind:?}: {members:?}");
            }
        }
        server.stop()?;
        let remaining = fs::exists(at("plain.sock"))? || fs::exists(at("secure.sock"))?;
        ensure!(!remaining || kind == Kind::Etcd, "files are left behind");
    }
    Ok(())
}

#[test]
fn metrics_and_http_work_over_a_unix_socket() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let at = |name: &str| dir.path().join(name);
    let flags = vec![
        format!("--listen-metrics-urls=unix://{}", at("metrics").display()),
        format!("--listen-client-http-urls=unix:{}", at("http").display()),
    ];
    let _server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    for (name, path, expected) in [("metrics", "/metrics", "etcd_server_has_leader 1"), ("http", "/version", "3.7")] {
        let stream = UnixStream::connect(at(name))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let response = Connection::new(stream).get("localhost", path)?;
        ensure!(response.status == 200, "{response:?}");
        let page = response.text()?;
        ensure!(page.contains(expected), "{page}");
    }
    Ok(())
}
