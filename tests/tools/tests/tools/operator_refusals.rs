//! The operator tells a member that it cannot log in to from one that is down.

use std::fs;

use anyhow::{Result, ensure};
use conclave_operator::{
    access::{DesiredAccess, ObservedAccess, changes},
    members::{Credentials, MemberResponses, change_access, query_members},
};
use conclave_tests::{
    drop_in::retry_until_ok,
    http1::get,
    pki::{CertOptions, CertificateAuthority, Issued},
    process::{Kind, Options, Server, free_ports},
};

fn credentials(trusted: &CertificateAuthority, own: &Issued) -> Result<Credentials> {
    Ok(Credentials {
        trusted: fs::read_to_string(&trusted.file)?,
        certificate: fs::read_to_string(&own.certificate)?,
        key: fs::read_to_string(&own.key)?,
        host: "localhost".to_owned(),
    })
}

/// Returns the URL and the options of a member that requires client certificates.
fn with_tls(ca: &CertificateAuthority, own: &Issued) -> Result<(String, Options)> {
    let addresses = free_ports()?;
    let url = format!("https://{}", addresses.0);
    let mut flags = vec!["--client-cert-auth".to_owned()];
    flags.extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={url}")));
    let files = [("trusted-ca", &ca.file), ("cert", &own.certificate), ("key", &own.key)];
    flags.extend(files.map(|(flag, file)| format!("--{flag}-file={}", file.display())));
    Ok((url, Options { flags, addresses: Some(addresses), ..Options::default() }))
}

#[tokio::test]
async fn a_starting_member_refuses_only_a_wrong_certificate() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "ca", (-1, 30))?;
    let other_ca = CertificateAuthority::new(dir.path(), "other", (-1, 30))?;
    let as_root = CertOptions { common_name: "root", ..CertOptions::default() };
    let root = ca.issue("root", &as_root)?;

    // Nothing listens at the address to join.
    let (url, mut options) = with_tls(&ca, &root)?;
    let (metrics, absent) = free_ports()?;
    options.flags.extend([format!("--join=http://{absent}"), format!("--listen-metrics-urls=http://{metrics}")]);
    let _server = Server::spawn(Kind::Conclave, &options)?;
    retry_until_ok(|| {
        let (_, body) = get(metrics, "/readyz")?;
        ensure!(body.contains("joining"), "{body}");
        Ok(())
    })?;

    let responses = query_members([url.clone()], Some(&credentials(&ca, &root)?)).await;
    ensure!(responses == MemberResponses::default(), "{responses:?}");
    let untrusted = credentials(&ca, &other_ca.issue("untrusted", &as_root)?)?;
    ensure!(query_members([url], Some(&untrusted)).await.refusal.is_some());
    Ok(())
}

#[tokio::test]
async fn every_failed_handshake_is_a_refusal_and_a_stopped_member_is_none() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "ca", (-1, 30))?;
    let other_ca = CertificateAuthority::new(dir.path(), "other", (-1, 30))?;
    let as_root = CertOptions { common_name: "root", ..CertOptions::default() };
    let root = ca.issue("root", &as_root)?;

    let (url, options) = with_tls(&ca, &root)?;
    let server = Server::start(Kind::Conclave, &options)?;

    let valid = credentials(&ca, &root)?;
    ensure!(!query_members([url.clone()], Some(&valid)).await.clusters.is_empty());

    let expired =
        ca.issue("expired", &CertOptions { common_name: "root", days: (-9, -1), ..CertOptions::default() })?;
    for (tls, cause) in [
        (Some(credentials(&other_ca, &root)?), "handshake fails (invalid peer certificate"),
        (Some(Credentials { host: "elsewhere".to_owned(), ..valid.clone() }), "not valid for name"),
        (Some(credentials(&ca, &other_ca.issue("untrusted", &as_root)?)?), "rejects the operator's certificate"),
        (Some(credentials(&ca, &expired)?), "rejects the operator's certificate"),
        (Some(Credentials { key: "no key".to_owned(), ..valid.clone() }), "are invalid"),
        (None, "has no certificate"),
    ] {
        let refusal = query_members([url.clone()], tls.as_ref()).await.refusal;
        ensure!(refusal.as_ref().is_some_and(|refusal| refusal.contains(cause)), "{cause}: {refusal:?}");
    }

    drop(server);
    let responses = query_members([url], Some(&valid)).await;
    ensure!(responses.leader_view.is_none() && responses.refusal.is_none(), "{responses:?}");
    Ok(())
}

#[tokio::test]
async fn authentication_without_tls_is_a_refusal() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let url = format!("http://{}", server.client);
    let with_auth = DesiredAccess { auth_enabled: Some(true), ..DesiredAccess::default() };
    change_access(&url, None, changes(&with_auth, &ObservedAccess::default())).await?;

    let responses = query_members([url], None).await;
    ensure!(responses.refusal.as_ref().is_some_and(|refusal| refusal.contains("is not admitted")), "{responses:?}");
    Ok(())
}
