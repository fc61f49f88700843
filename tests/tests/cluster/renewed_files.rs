//! Running programs follow their certificate, CA and key files.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    drop_in::{Program, retry_until_ok},
    http1::post,
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, conclavectl, free_ports},
    secured::{Ctl, TestCerts, secure},
};

#[test]
fn the_grpc_proxy_follows_a_change_of_ca_in_both_directions() -> Result<()> {
    let mut certs = TestCerts::new()?;
    let nameless = CertOptions { common_name: "", ..CertOptions::default() };
    let upstream = certs.ca.issue("upstream", &nameless)?;
    let mut member = secure(Kind::Conclave, certs.flags("", &certs.good, true))?;

    let (address, _) = free_ports()?;
    let file = |flag: &str, path: &Path| format!("--{flag}={}", path.display());
    let mut flags = vec!["grpc-proxy".to_owned(), "start".to_owned(), format!("--listen-addr={address}")];
    flags.push(format!("--endpoints=https://{}", member.client));
    flags.extend([file("cert", &upstream.certificate), file("key", &upstream.key)]);
    flags.extend([file("cacert", &certs.ca.file), file("trusted-ca-file", &certs.ca.file)]);
    flags.extend(certs.flags("", &certs.good, false));
    let program = Program::new(Kind::Conclave)?;
    let mut proxy = program.start(&flags, [])?;
    proxy.until("started gRPC proxy")?;
    let mut ctl = Ctl::new(address, &certs, Some(&certs.good));
    ctl.bare = ctl.bare.by(conclavectl()?);
    retry_until_ok(|| ctl.all(&["put key before"]))?;

    member.kill()?;
    certs.ca = CertificateAuthority::new(certs.dir.path(), "authority", (-1, 30))?;
    certs.ca.issue("good", &CertOptions::default())?;
    certs.ca.issue("upstream", &nameless)?;
    let mut flags = certs.flags("", &certs.good, true);
    flags.extend(["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=https://{}", member.client)));
    let options = Options { flags, addresses: Some((member.client, member.peer)), ..Options::default() };
    member = Server::start(Kind::Conclave, &options)?;
    retry_until_ok(|| ctl.all(&["put key after"]))?;

    // A renewal must not make every client of the proxy a user.
    member.kill()?;
    certs.ca.issue("upstream", &CertOptions { common_name: "root", ..nameless })?;
    let _member = Server::start(Kind::Conclave, &options)?;
    retry_until_ok(|| ctl.all(&["put key again"]))?;
    proxy.until("non empty Common Name (root)").map(drop)
}

#[test]
fn a_new_jwt_key_replaces_the_old_one() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    fs::write(&key, "the first secret")?;
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    let flags = vec![jwt, "--bcrypt-cost=4".to_owned()];
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let root = r#"{"name": "root", "password": "pw"}"#;
    for (path, body) in [("user/add", root), ("user/grant", r#"{"user": "root", "role": "root"}"#), ("enable", "{}")] {
        ensure!(post(server.client, &format!("/v3/auth/{path}"), &[], body)?.status == 200, "{path}");
    }

    let log_in = || -> Result<String> {
        let response = post(server.client, "/v3/auth/authenticate", &[], root)?.value()?;
        Ok(response["token"].as_str().context("no token")?.to_owned())
    };
    let expect_status = |token: &str, expected: u16| -> Result<()> {
        let status = post(server.client, "/v3/kv/range", &[("Authorization", token)], r#"{"key": "YQ=="}"#)?.status;
        ensure!(status == expected, "status {status}");
        Ok(())
    };
    let old_token = log_in()?;
    expect_status(&old_token, 200)?;

    fs::write(&key, "the second secret")?;
    retry_until_ok(|| expect_status(&old_token, 401))?;
    expect_status(&log_in()?, 200)
}
