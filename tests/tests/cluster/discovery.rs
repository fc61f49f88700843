//! Tests bootstrap through a discovery cluster that requires TLS.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    drop_in::Program,
    etcdctl::Bare,
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, free_ports},
};

const READY: &str = "ready to serve client requests";

#[test]
fn members_discover_each_other_over_tls() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let untrusted = CertificateAuthority::new(dir.path(), "stranger", (-1, 30))?;
    let issued = ca.issue("both", &CertOptions::default())?;
    let (certificate, key) = (issued.certificate.display(), issued.key.display());
    let pair = [format!("--discovery-cert={certificate}"), format!("--discovery-key={key}")];
    let trust_policy = |one: &CertificateAuthority| format!("--discovery-cacert={}", one.file.display());
    let good = trust_policy(&ca);
    // Each case has the endpoint scheme, the TLS flags and the expected log line.
    let cases: [(&str, &str, &str); 5] = [
        ("", &good, READY),
        ("https://", &good, READY),
        ("", "--discovery-insecure-skip-tls-verify", READY),
        ("https://", "--discovery-insecure-transport=false", "UnknownIssuer"),
        ("https://", &trust_policy(&untrusted), "UnknownIssuer"),
    ];
    for kind in [Kind::Etcd, Kind::Conclave] {
        let ((client, peer), (secure, _)) = (free_ports()?, free_ports()?);
        let flags = vec![
            format!("--listen-client-urls=http://{client},https://{secure}"),
            format!("--cert-file={certificate}"),
            format!("--key-file={key}"),
            format!("--trusted-ca-file={}", ca.file.display()),
            "--client-cert-auth".to_owned(),
        ];
        let options = Options { flags, addresses: Some((client, peer)), ..Options::default() };
        let _registry = Server::start(kind, &options)?;
        for (number, (scheme, trust, line)) in cases.iter().enumerate() {
            Bare::new(client).succeed(["put", &format!("/_etcd/registry/{number}/_config/size"), "1"], "")?;
            let program = Program::new(Kind::Conclave)?;
            let (client, peer) = free_ports()?;
            let mut args = vec![
                format!("--name=m{number}"),
                format!("--data-dir={}", program.at("data").display()),
                format!("--listen-client-urls=http://{client}"),
                format!("--advertise-client-urls=http://{client}"),
                format!("--listen-peer-urls=http://{peer}"),
                format!("--initial-advertise-peer-urls=http://{peer}"),
                format!("--discovery-token={number}"),
                format!("--discovery-endpoints={scheme}{secure}"),
                "--bootstrap-delay=0s".to_owned(),
                (*trust).to_owned(),
            ];
            args.extend(pair.clone());
            program.start(&args, [])?.until(line)?;
        }
    }
    Ok(())
}

/// The error names the flag.
#[test]
fn unreadable_tls_files_stop_the_start() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let empty = dir.path().join("empty");
    fs::write(&empty, "")?;
    let program = Program::new(Kind::Conclave)?;
    let cacert = format!("--discovery-cacert={}", empty.display());
    let data = format!("--data-dir={}", program.at("data").display());
    // The member binds its ports before it reads the files.
    let (client, peer) = free_ports()?;
    let args = [
        data,
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        "--discovery-token=t".to_owned(),
        "--discovery-endpoints=localhost:1".to_owned(),
        cacert,
    ];

    program.start(&args, [])?.until("the file has no certificate in PEM form")?;
    ensure!(!program.at("data").exists(), "a data directory was created");
    Ok(())
}
