//! Tests certificate reporting across file changes, and client name allowlists.

use std::{fs, net::SocketAddr};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    drop_in::Program,
    etcdctl::Bare,
    pki::{CertOptions, CertificateAuthority, get},
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::conclave::admin::v1 as admin;
use ring::digest::{SHA256, digest};

/// Returns the fingerprint of the certificate presented in a new handshake.
fn presented_fingerprint(secure: SocketAddr) -> Result<Vec<u8>> {
    Ok(digest(&SHA256, &get(secure, "/health", None)?.1).as_ref().to_vec())
}

/// Returns the client listener's certificate as the member reports it.
async fn reported_certificate(server: &Server) -> Result<admin::Certificate> {
    let mut client = Client::connect(&server.url()).await?;
    let all = client.admin.certificates(admin::CertificatesRequest {}).await?.into_inner().certificates;
    all.into_iter().find(|one| one.door == "client" && !one.authority).context("no certificate for the client listener")
}

#[tokio::test]
async fn the_reported_certificate_is_the_presented_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let issue = |days| ca.issue("served", &CertOptions { common_name: "served", days, ..CertOptions::default() });
    let served = issue((-1, 30))?;
    let ((client, peer), (secure, _)) = (free_ports()?, free_ports()?);
    let flags = vec![
        format!("--listen-client-urls=http://{client},https://{secure}"),
        format!("--cert-file={}", served.certificate.display()),
        format!("--key-file={}", served.key.display()),
        format!("--peer-cert-file={}", served.certificate.display()),
        format!("--peer-key-file={}", served.key.display()),
        format!("--peer-trusted-ca-file={}", ca.file.display()),
    ];
    let server =
        Server::start(Kind::Conclave, &Options { flags, addresses: Some((client, peer)), ..Options::default() })?;
    let first = reported_certificate(&server).await?;
    ensure!(
        first.sha256 == presented_fingerprint(secure)? && first.subject == "CN=served" && first.trouble.is_empty(),
        "{first:?}"
    );

    // A new certificate without its key is not used, and the member reports the reason.
    let key = fs::read(&served.key)?;
    issue((-1, 60))?;
    let new_key = fs::read(&served.key)?;
    fs::write(&served.key, key)?;
    let half = reported_certificate(&server).await?;
    ensure!(half.sha256 == first.sha256 && half.trouble.contains("the key does not match --cert-file"), "{half:?}");
    let ctl = Bare::conclavectl(client)?;
    let printed = ctl.run(&["cluster", "certificates"], "")?;
    ensure!(printed.out.contains("cannot load the current certificate files: --key-file"), "{printed:?}");

    fs::write(&served.key, new_key)?;
    let second = reported_certificate(&server).await?;
    ensure!(
        second.sha256 == presented_fingerprint(secure)? && second.sha256 != first.sha256 && second.trouble.is_empty(),
        "{second:?}"
    );
    ensure!(second.not_after - first.not_after > 29 * 86_400, "{first:?} {second:?}");
    let metrics = get(secure, "/metrics", None)?.0;
    let line = format!("conclave_tls_certificate_not_after_seconds{{door=\"client\"}} {}\n", second.not_after);
    ensure!(metrics.contains(&line), "no {line}");

    let printed = ctl.run(&["cluster", "certificates"], "")?;
    let fingerprint: Vec<_> = second.sha256.iter().map(|byte| format!("{byte:02X}")).collect();
    let rows =
        |words: [&str; 2]| printed.out.lines().filter(|line| words.iter().all(|word| line.contains(word))).count();
    ensure!(
        printed.success && rows(["shown", &fingerprint.join(":")]) == 2,
        "expected client and peer certificates: {printed:?}"
    );
    ensure!(rows(["trusted", "CN=authority"]) == 1, "only the peer listener should trust a CA: {printed:?}");
    Ok(())
}

/// etcd supports this setting only in its configuration file.
#[test]
fn a_config_file_restricts_client_common_names() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let named = |name| ca.issue(name, &CertOptions { common_name: name, ..CertOptions::default() });
    let (trusted, untrusted) = (named("friend")?, named("stranger")?);
    for kind in [Kind::Etcd, Kind::Conclave] {
        let program = Program::new(kind)?;
        let (client, peer) = free_ports()?;
        let file = program.at("etcd.yml");
        let text = format!(
            "name: m\ndata-dir: {}\nlisten-client-urls: https://{client}\nadvertise-client-urls: https://{client}\n\
             listen-peer-urls: http://{peer}\ninitial-advertise-peer-urls: http://{peer}\ninitial-cluster: m=http://{peer}\n\
             client-transport-security:\n  cert-file: {}\n  key-file: {}\n  trusted-ca-file: {}\n  client-cert-auth: true\n  \
             allowed-cn: [nobody, friend]\n",
            program.at("data").display(),
            trusted.certificate.display(),
            trusted.key.display(),
            ca.file.display(),
        );
        fs::write(&file, text)?;
        let mut server = program.start(&[format!("--config-file={}", file.display())], [])?;
        server.until("ready to serve client requests")?;
        get(client, "/health", Some(&trusted)).with_context(|| kind.name())?;
        ensure!(get(client, "/health", Some(&untrusted)).is_err(), "{} accepted an unlisted name", kind.name());
    }
    Ok(())
}
