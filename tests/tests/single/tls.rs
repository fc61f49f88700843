//! Tests TLS on the real binary with generated certificates, comparing with etcd where possible.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::connect_tcp,
    drop_in::retry_within,
    etcdctl::Bare,
    pki::{CertOptions, CertificateAuthority, Issued, get},
    process::{CommandOutput, Kind, Options, Server, conclavectl, free_ports, run_to_end},
    secured::{Ctl, TestCerts, secure},
};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

/// Longer than any step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn both_clis_work_with_client_certificates() -> Result<()> {
    let certs = TestCerts::new()?;
    let untrusted = CertificateAuthority::new(certs.dir.path(), "stranger", (-1, 30))?;
    let wrong = untrusted.issue("wrong", &CertOptions::default())?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = secure(kind, certs.flags("", &certs.good, true))?;
        for program in [None, Some(conclavectl()?)] {
            let with = |presented| {
                let mut ctl = Ctl::new(server.client, &certs, presented);
                ctl.bare = program.iter().fold(ctl.bare.clone(), |bare, program| bare.by(program.clone()));
                ctl
            };
            let ctl = with(Some(&certs.good));
            ctl.assert_prints(&["put", "a", "1"], "OK\n")?;
            ctl.assert_prints(&["get", "a"], "a\n1\n")?;
            let health = ctl.run(&["endpoint", "health"])?;
            assert!(health.success, "{kind:?}: {health:?}");
            for presented in [None, Some(&wrong)] {
                let rejected = with(presented).run(&["get", "a", "--command-timeout=2s"])?;
                assert!(!rejected.success && rejected.out.is_empty(), "{kind:?} {presented:?}: {rejected:?}");
            }
            let mut distrustful = with(Some(&certs.good));
            distrustful.flags[1] = format!("--cacert={}", untrusted.file.display());
            assert!(!distrustful.run(&["get", "a", "--command-timeout=2s"])?.success, "{kind:?}");
            distrustful.flags[1] = "--insecure-skip-tls-verify".to_owned();
            distrustful.assert_prints(&["get", "a"], "a\n1\n")?;
        }
    }
    Ok(())
}

/// A client certificate, and whether the client, metrics and peer ports accept it.
type Case<'a> = (&'static str, Option<&'a Issued>, [bool; 3]);

/// Starts a server that requires client certificates everywhere. Returns its client, metrics and peer addresses.
fn secure_everywhere(
    kind: Kind,
    certs: &TestCerts,
    trusted: &Path,
    revoked: &Path,
) -> Result<(Server, [SocketAddr; 3])> {
    let ((client, peer), (metrics, _)) = (free_ports()?, free_ports()?);
    let mut flags = Vec::new();
    for (prefix, crl) in [("", "client-"), ("peer-", "peer-")] {
        flags.extend(certs.flags(prefix, &certs.good, true));
        flags.push(format!("--{prefix}trusted-ca-file={}", trusted.display()));
        flags.push(format!("--{crl}crl-file={}", revoked.display()));
    }
    flags.extend(["listen", "advertise"].map(|description| format!("--{description}-client-urls=https://{client}")));
    flags
        .extend(["listen", "initial-advertise"].map(|description| format!("--{description}-peer-urls=https://{peer}")));
    flags.push(format!("--initial-cluster=default=https://{peer}"));
    flags.push(format!("--listen-metrics-urls=https://{metrics}"));
    let options = Options { flags, addresses: Some((client, peer)), ..Options::default() };
    Ok((Server::start(kind, &options)?, [client, metrics, peer]))
}

/// Checks every certificate defect on every listener, for both servers.
#[test]
fn each_listener_validates_certificates_as_etcd_does() -> Result<()> {
    let certs = TestCerts::new()?;
    let issue = |name: &str, options: CertOptions| certs.ca.issue(name, &options);
    let good = || CertOptions::default();
    let untrusted = CertificateAuthority::new(certs.dir.path(), "stranger", (-1, 30))?;
    let late = CertificateAuthority::new(certs.dir.path(), "late", (-9, -1))?;
    let cas = certs.file("authorities.pem");
    let expired = issue("expired", CertOptions { days: (-9, -1), ..good() })?;
    let early = issue("early", CertOptions { days: (1, 9), ..good() })?;
    let unknown = untrusted.issue("unknown", &good())?;
    let of_late = late.issue("of-late", &good())?;
    let revoked = issue("revoked", good())?;
    let nowhere = issue("nowhere", CertOptions { hosts: Vec::new(), ..good() })?;
    let elsewhere = issue("elsewhere", CertOptions { hosts: vec!["10.1.2.3"], ..good() })?;
    let by_name = issue("by-name", CertOptions { hosts: vec!["localhost"], ..good() })?;
    let for_servers = issue("for-servers", CertOptions { usages: vec![ServerAuth], ..good() })?;
    let for_clients = issue("for-clients", CertOptions { usages: vec![ClientAuth], ..good() })?;
    let for_anything = issue("for-anything", CertOptions { usages: Vec::new(), ..good() })?;
    // Directly trusted, but signed by an untrusted CA.
    let pinned = untrusted.issue("pinned", &CertOptions { is_ca: true, ..good() })?;
    let mut trusted = Vec::new();
    for file in [&certs.ca.file, &late.file, &pinned.certificate] {
        trusted.extend(fs::read(file)?);
    }
    fs::write(&cas, trusted)?;
    let list = certs.file("revoked.crl");
    certs.ca.revoke(&list, &[&revoked])?;

    let (all, none, clients_only) = ([true; 3], [false; 3], [true, false, false]);
    let cases: [Case<'_>; 14] = [
        ("good", Some(&certs.good), all),
        ("none", None, none),
        ("expired", Some(&expired), none),
        ("not yet valid", Some(&early), none),
        ("from an unknown CA", Some(&unknown), none),
        ("from an expired CA", Some(&of_late), none),
        ("revoked", Some(&revoked), none),
        ("without a host", Some(&nowhere), all),
        ("for another host", Some(&elsewhere), clients_only),
        ("for this host's name", Some(&by_name), all),
        ("for servers only", Some(&for_servers), none),
        ("for clients only", Some(&for_clients), all),
        ("for any usage", Some(&for_anything), all),
        ("directly trusted", Some(&pinned), all),
    ];
    for kind in [Kind::Etcd, Kind::Conclave] {
        let (server, [client, metrics, peer]) = secure_everywhere(kind, &certs, &cas, &list)?;
        let mut wrong = Vec::new();
        for (name, presented, expected) in &cases {
            for (listener, path, expected) in
                [(client, "/health", expected[0]), (metrics, "/health", expected[1]), (peer, "/version", expected[2])]
            {
                let came = get(listener, path, *presented);
                if came.is_ok() != expected {
                    wrong.push(format!(
                        "{} {name}, {path} at {listener}: {:?}",
                        kind.name(),
                        came.map(|(response, _)| response)
                    ));
                }
            }
        }
        assert!(wrong.is_empty(), "{}\n{}", wrong.join("\n"), server.log());
    }
    Ok(())
}

/// New certificates, CAs and revocation lists apply from the next handshake.
#[test]
fn tls_files_reload_without_breaking_connections() -> Result<()> {
    let certs = TestCerts::new()?;
    let served = certs.ca.issue("served", &CertOptions::default())?;
    let list = certs.file("revoked.crl");
    certs.ca.revoke(&list, &[])?;
    let mut flags = certs.flags("", &served, true);
    flags.push(format!("--client-crl-file={}", list.display()));
    let server = secure(Kind::Conclave, flags)?;
    let ctl = Ctl::new(server.client, &certs, Some(&certs.good));
    let watch = ctl.bare.follow(&ctl.args(&["watch", "k"]))?;
    // The first event shows that the watch is active; earlier puts are ignored.
    retry_within(TIMEOUT, || {
        ctl.assert_prints(&["put", "k", "before"], "OK\n")?;
        watch.lines.recv_timeout(Duration::from_millis(200)).context("command has no arguments")?;
        Ok(())
    })?;
    let presented = || Ok::<_, anyhow::Error>(get(server.client, "/health", Some(&certs.good))?.1);
    let before = presented()?;

    // While the new key is missing, the old pair stays in use.
    let key = fs::read(&served.key)?;
    certs.ca.issue("served", &CertOptions::default())?;
    let new_key = fs::read(&served.key)?;
    fs::write(&served.key, key)?;
    assert_eq!(presented()?, before);
    fs::write(&served.key, new_key)?;
    assert_ne!(presented()?, before, "the new certificate was not loaded");

    // A client's certificate is revoked, then the list cannot be read at all.
    let other = certs.ca.issue("other", &CertOptions::default())?;
    get(server.client, "/health", Some(&other))?;
    certs.ca.revoke(&list, &[&other])?;
    assert!(get(server.client, "/health", Some(&other)).is_err(), "revoked");
    presented()?;
    fs::write(&list, "nonsense")?;
    assert!(presented().is_err(), "an unreadable revocation list must reject all clients");
    certs.ca.revoke(&list, &[&other])?;
    presented()?;

    // Replace the CA; existing connections stay open.
    let next = CertificateAuthority::new(certs.dir.path(), "next", (-1, 30))?;
    let of_next = next.issue("of-next", &CertOptions::default())?;
    assert!(get(server.client, "/health", Some(&of_next)).is_err());
    fs::write(&certs.ca.file, [fs::read(&certs.ca.file)?, fs::read(&next.file)?].concat())?;
    get(server.client, "/health", Some(&of_next))?;
    ctl.assert_prints(&["put", "k", "after"], "OK\n")?;
    watch.until("after").context("on the old connection")?;
    Ok(())
}

/// `attacks::incomplete_handshakes_time_out` checks that such connections are closed.
#[test]
fn partial_handshakes_and_garbage_block_no_client() -> Result<()> {
    let certs = TestCerts::new()?;
    let mut flags = certs.flags("", &certs.good, false);
    flags.push("--tls-handshake-timeout=1h".to_owned());
    let server = secure(Kind::Conclave, flags)?;
    let open = |first: &[u8]| -> Result<TcpStream> {
        let mut stream = connect_tcp(server.client, TIMEOUT)?;
        stream.write_all(first)?;
        Ok(stream)
    };
    // The header of a record with a 512-byte ClientHello, and only its first bytes.
    let half = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    let mut silent = (0..300).map(|n| open(&half[..n % half.len()])).collect::<Result<Vec<_>>>()?;
    let nonsense: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0; 900], &[0xff; 900]];
    for first in nonsense {
        let mut response = Vec::new();
        // Expect at most an alert, then a close or reset.
        let ended = open(first)?.read_to_end(&mut response);
        assert!(!ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "still open");
        assert!(response.len() < 16, "{response:?}");
    }
    Ctl::new(server.client, &certs, None).assert_prints(&["put", "a", "1"], "OK\n")?;
    for stream in &mut silent {
        stream.set_nonblocking(true)?;
        let read = stream.read(&mut [0; 64]).map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::WouldBlock), "the put must succeed while the handshakes are pending");
    }
    Ok(())
}

/// A server with https everywhere that must refuse to start.
fn assert_start_fails(kind: Kind, data: &Path, flags: &[String]) -> Result<CommandOutput> {
    let (client, peer) = free_ports()?;
    let mut command = Command::new(kind.program()?);
    command.arg(format!("--data-dir={}", data.display()));
    command.args(["listen", "advertise"].map(|description| format!("--{description}-client-urls=https://{client}")));
    command.arg(format!("--listen-peer-urls=http://{peer}")).args(flags);
    let ended = run_to_end(command)?;
    ensure!(!ended.status.success(), "{} {flags:?} succeeded unexpectedly", kind.name());
    Ok(ended)
}

#[test]
fn unusable_certificates_stop_the_start() -> Result<()> {
    let certs = TestCerts::new()?;
    let data = certs.file("data");
    let other = certs.ca.issue("other", &CertOptions::default())?;
    let expired = certs.ca.issue("expired", &CertOptions { days: (-9, -1), ..CertOptions::default() })?;
    let good = certs.flags("", &certs.good, false);
    let with =
        |more: &[&str]| good.iter().cloned().chain(more.iter().map(|flag| (*flag).to_owned())).collect::<Vec<_>>();
    let path = |file: &Path| file.display().to_string();
    let key = format!("--key-file={}", path(&other.key));
    let missing = "--trusted-ca-file=/nowhere/ca.pem";
    let empty = certs.file("empty");
    fs::write(&empty, "")?;
    let damaged = format!("--cert-file={}", path(&empty));
    let cases: [(Vec<String>, &[&str]); 7] = [
        (with(&[&key]), &["--key-file", "other.key", "the key does not match --cert-file"]),
        (certs.flags("", &expired, false), &["--cert-file", "expired.pem", "has expired on"]),
        (with(&[missing]), &["--trusted-ca-file /nowhere/ca.pem: No such file"]),
        (with(&["--client-crl-file=/nowhere/list"]), &["--client-crl-file /nowhere/list: No such file"]),
        (with(&[&damaged]), &["--cert-file", "has no certificate"]),
        (with(&["--peer-cert-file=/nowhere/peer.pem", "--peer-key-file=/x"]), &["--peer-cert-file /nowhere/peer.pem"]),
        (with(&["--client-cert-file=/x"]), &["ClientKeyFile and ClientCertFile must both be present or both absent"]),
    ];
    for (flags, words) in cases {
        let ended = assert_start_fails(Kind::Conclave, &data, &flags)?;
        for word in words {
            assert!(ended.stderr.contains(word), "{flags:?}: no {word:?} in {}", ended.stderr);
        }
        assert!(!data.exists(), "{flags:?} left a data directory behind");
    }
    Ok(())
}

#[test]
fn invalid_tls_flags_give_etcds_errors() -> Result<()> {
    let certs = TestCerts::new()?;
    let good = certs.flags("", &certs.good, false);
    let cases: [(&[&str], &str); 6] = [
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (&["--cipher-suites=nonsense"], "unexpected TLS cipher suite"),
        (&["--key-file="], "KeyFile and CertFile must both be present"),
        (
            &["--cert-file=", "--key-file="],
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://",
        ),
        (
            &["--cert-file=", "--key-file=", "--auto-tls", "--self-signed-cert-validity=0"],
            "selfSignedCertValidity is invalid",
        ),
    ];
    for kind in [Kind::Etcd, Kind::Conclave] {
        for (more, word) in cases {
            let flags: Vec<_> = good.iter().cloned().chain(more.iter().map(|flag| (*flag).to_owned())).collect();
            let data = tempfile::tempdir()?;
            let ended = assert_start_fails(kind, &data.path().join("data"), &flags)?;
            assert!(ended.stderr.contains(word), "{} {more:?}: {}", kind.name(), ended.stderr);
        }
    }
    Ok(())
}

#[test]
fn version_and_name_restrictions_are_enforced() -> Result<()> {
    let certs = TestCerts::new()?;
    let other = certs.ca.issue("other", &CertOptions { hosts: vec!["other.example"], ..CertOptions::default() })?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let mut flags = certs.flags("", &certs.good, true);
        flags.push("--client-cert-allowed-hostname=nobody.example,localhost".to_owned());
        flags.push("--tls-max-version=TLS1.2".to_owned());
        flags.push("--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned());
        let server = secure(kind, flags)?;
        get(server.client, "/health", Some(&certs.good))?;
        assert!(get(server.client, "/health", Some(&other)).is_err(), "{}", kind.name());
    }
    Ok(())
}

#[test]
fn auto_tls_generates_certificates_once() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let dir = tempfile::tempdir()?;
        let data_dir = Some(dir.path().join("data"));
        let (client, peer) = free_ports()?;
        let mut flags = vec!["--auto-tls".to_owned(), "--peer-auto-tls".to_owned()];
        flags
            .extend(["listen", "advertise"].map(|description| format!("--{description}-client-urls=https://{client}")));
        flags.extend(
            ["listen", "initial-advertise"].map(|description| format!("--{description}-peer-urls=https://{peer}")),
        );
        flags.push(format!("--initial-cluster=default=https://{peer}"));
        let options = Options { flags, data_dir, addresses: Some((client, peer)), ..Options::default() };
        let created = dir.path().join("data/fixtures/client/cert.pem");
        let mut first = None;
        for _ in 0..2 {
            let mut server = Server::start(kind, &options)?;
            let trust_policy = format!("--cacert={}", created.display());
            let endpoint = format!("--endpoints=https://{client}");
            let printed = Bare::new(client).run(&[&endpoint, &trust_policy, "put", "a", "1"], "")?;
            assert!(printed.success, "{}: {printed:?}", kind.name());
            let now = fs::read(&created)?;
            assert_eq!(first.get_or_insert_with(|| now.clone()), &now, "the certificate was regenerated");
            server.stop()?;
        }
    }
    Ok(())
}

/// A client without a token is authenticated by its certificate.
#[test]
fn the_common_name_is_the_user() -> Result<()> {
    let certs = TestCerts::new()?;
    let (root, reader, nobody) = (certs.of_user("root")?, certs.of_user("reader")?, certs.of_user("nobody")?);
    let begin = "put a 1,user add root --no-password,user add reader --no-password,role add reads,\
                 role grant-permission reads read a,user grant-role reader reads,user grant-role root root,auth enable";
    let mut rejected = Vec::new();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = secure(kind, certs.flags("", &certs.good, true))?;
        let with = |presented| Ctl::new(server.client, &certs, Some(presented));
        with(&root).all(&begin.split(',').collect::<Vec<_>>()).context(kind.name())?;
        with(&reader).assert_prints(&["get", "a"], "a\n1\n")?;
        with(&root).assert_prints(&["put", "b", "1"], "OK\n")?;
        let tries: [(&Issued, &[&str]); 4] = [
            (&reader, &["put", "a", "2"]),
            (&reader, &["get", "b"]),
            (&nobody, &["get", "a"]),
            (&reader, &["user", "list"]),
        ];
        rejected.push(
            tries.map(|(presented, args)| {
                with(presented).run(args).map(|printed| (printed.success, printed.errors)).ok()
            }),
        );
    }
    assert!(rejected[0].iter().flatten().all(|(success, errors)| !success && !errors.is_empty()), "{rejected:?}");
    assert_eq!(rejected[0], rejected[1]);
    Ok(())
}
