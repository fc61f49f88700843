//! Tests TLS on the real binary with generated certificates, comparing with etcd where possible.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    etcdctl::Bare,
    pki::{Authority, Issued, Wish, get},
    process::{Ended, Kind, Options, Server, conclavectl, free_ports, run_to_end},
    secured::{Ctl, Papers, secure},
};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

/// Longer than any step on a busy machine, including the handshake timeout.
const PATIENCE: Duration = Duration::from_secs(40);

#[test]
fn both_clis_work_with_client_certificates() -> Result<()> {
    let papers = Papers::new()?;
    let stranger = Authority::new(papers.folder.path(), "stranger", (-1, 30))?;
    let wrong = stranger.issue("wrong", &Wish::default())?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = secure(kind, papers.flags("", &papers.good, true))?;
        for program in [None, Some(conclavectl()?)] {
            let with = |shown| {
                let mut ctl = Ctl::new(server.client, &papers, shown);
                ctl.bare = program.iter().fold(ctl.bare.clone(), |bare, program| bare.by(program.clone()));
                ctl
            };
            let ctl = with(Some(&papers.good));
            ctl.says(&["put", "a", "1"], "OK\n")?;
            ctl.says(&["get", "a"], "a\n1\n")?;
            let health = ctl.run(&["endpoint", "health"])?;
            assert!(health.success, "{kind:?}: {health:?}");
            for shown in [None, Some(&wrong)] {
                let refused = with(shown).run(&["get", "a", "--command-timeout=2s"])?;
                assert!(!refused.success && refused.out.is_empty(), "{kind:?} {shown:?}: {refused:?}");
            }
            let mut distrustful = with(Some(&papers.good));
            distrustful.flags[1] = format!("--cacert={}", stranger.file.display());
            assert!(!distrustful.run(&["get", "a", "--command-timeout=2s"])?.success, "{kind:?}");
            distrustful.flags[1] = "--insecure-skip-tls-verify".to_owned();
            distrustful.says(&["get", "a"], "a\n1\n")?;
        }
    }
    Ok(())
}

/// A client certificate, and whether the client, metrics and peer ports accept it.
type Case<'a> = (&'static str, Option<&'a Issued>, [bool; 3]);

/// Starts a server that requires client certificates everywhere. Returns its client, metrics and peer addresses.
fn secure_everywhere(kind: Kind, papers: &Papers, trusted: &Path, revoked: &Path) -> Result<(Server, [SocketAddr; 3])> {
    let ((client, peer), (metrics, _)) = (free_ports()?, free_ports()?);
    let mut flags = Vec::new();
    for (prefix, crl) in [("", "client-"), ("peer-", "peer-")] {
        flags.extend(papers.flags(prefix, &papers.good, true));
        flags.push(format!("--{prefix}trusted-ca-file={}", trusted.display()));
        flags.push(format!("--{crl}crl-file={}", revoked.display()));
    }
    flags.extend(["listen", "advertise"].map(|what| format!("--{what}-client-urls=https://{client}")));
    flags.extend(["listen", "initial-advertise"].map(|what| format!("--{what}-peer-urls=https://{peer}")));
    flags.push(format!("--initial-cluster=default=https://{peer}"));
    flags.push(format!("--listen-metrics-urls=https://{metrics}"));
    let options = Options { flags, addresses: Some((client, peer)), ..Options::default() };
    Ok((Server::start(kind, &options)?, [client, metrics, peer]))
}

/// Checks every certificate defect on every listener, for both servers.
#[test]
fn each_listener_validates_certificates_as_etcd_does() -> Result<()> {
    let papers = Papers::new()?;
    let issue = |name: &str, wish: Wish| papers.authority.issue(name, &wish);
    let good = || Wish::default();
    let stranger = Authority::new(papers.folder.path(), "stranger", (-1, 30))?;
    let late = Authority::new(papers.folder.path(), "late", (-9, -1))?;
    let authorities = papers.file("authorities.pem");
    let expired = issue("expired", Wish { days: (-9, -1), ..good() })?;
    let early = issue("early", Wish { days: (1, 9), ..good() })?;
    let unknown = stranger.issue("unknown", &good())?;
    let of_late = late.issue("of-late", &good())?;
    let revoked = issue("revoked", good())?;
    let nowhere = issue("nowhere", Wish { hosts: Vec::new(), ..good() })?;
    let elsewhere = issue("elsewhere", Wish { hosts: vec!["10.1.2.3"], ..good() })?;
    let by_name = issue("by-name", Wish { hosts: vec!["localhost"], ..good() })?;
    let for_servers = issue("for-servers", Wish { usages: vec![ServerAuth], ..good() })?;
    let for_clients = issue("for-clients", Wish { usages: vec![ClientAuth], ..good() })?;
    let for_anything = issue("for-anything", Wish { usages: Vec::new(), ..good() })?;
    // Directly trusted, but signed by an untrusted CA.
    let pinned = stranger.issue("pinned", &Wish { is_authority: true, ..good() })?;
    let mut trusted = Vec::new();
    for file in [&papers.authority.file, &late.file, &pinned.certificate] {
        trusted.extend(fs::read(file)?);
    }
    fs::write(&authorities, trusted)?;
    let list = papers.file("revoked.crl");
    papers.authority.revoke(&list, &[&revoked])?;

    let (all, none, clients_only) = ([true; 3], [false; 3], [true, false, false]);
    let cases: [Case<'_>; 14] = [
        ("good", Some(&papers.good), all),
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
        let (server, [client, metrics, peer]) = secure_everywhere(kind, &papers, &authorities, &list)?;
        let mut wrong = Vec::new();
        for (name, shown, expected) in &cases {
            for (door, path, expected) in
                [(client, "/health", expected[0]), (metrics, "/health", expected[1]), (peer, "/version", expected[2])]
            {
                let came = get(door, path, *shown);
                if came.is_ok() != expected {
                    wrong.push(format!(
                        "{} {name}, {path} at {door}: {:?}",
                        kind.name(),
                        came.map(|(answer, _)| answer)
                    ));
                }
            }
        }
        assert!(wrong.is_empty(), "{}\n{}", wrong.join("\n"), server.log());
    }
    Ok(())
}

/// Polls until `look` succeeds.
fn until(what: &str, mut look: impl FnMut() -> Result<()>) -> Result<()> {
    let began = Instant::now();
    loop {
        match look() {
            Ok(()) => return Ok(()),
            Err(error) if began.elapsed() > PATIENCE => return Err(error.context(format!("no {what}"))),
            Err(_) => std::thread::yield_now(),
        }
    }
}

/// New certificates, CAs and revocation lists apply from the next handshake.
#[test]
fn tls_files_reload_without_breaking_connections() -> Result<()> {
    let papers = Papers::new()?;
    let served = papers.authority.issue("served", &Wish::default())?;
    let list = papers.file("revoked.crl");
    papers.authority.revoke(&list, &[])?;
    let mut flags = papers.flags("", &served, true);
    flags.push(format!("--client-crl-file={}", list.display()));
    let server = secure(Kind::Conclave, flags)?;
    let ctl = Ctl::new(server.client, &papers, Some(&papers.good));
    let watch = ctl.bare.follow(&ctl.args(&["watch", "k"]))?;
    // The first event shows that the watch is active; earlier puts are ignored.
    until("event", || {
        ctl.says(&["put", "k", "before"], "OK\n")?;
        watch.lines.recv_timeout(Duration::from_millis(200)).context("command has no arguments")?;
        Ok(())
    })?;
    let shown = || Ok::<_, anyhow::Error>(get(server.client, "/health", Some(&papers.good))?.1);
    let before = shown()?;

    // While the new key is missing, the old pair stays in use.
    let key = fs::read(&served.key)?;
    papers.authority.issue("served", &Wish::default())?;
    let new_key = fs::read(&served.key)?;
    fs::write(&served.key, key)?;
    assert_eq!(shown()?, before);
    fs::write(&served.key, new_key)?;
    assert_ne!(shown()?, before, "the new certificate was not loaded");

    // A client's certificate is revoked, then the list cannot be read at all.
    let other = papers.authority.issue("other", &Wish::default())?;
    get(server.client, "/health", Some(&other))?;
    papers.authority.revoke(&list, &[&other])?;
    assert!(get(server.client, "/health", Some(&other)).is_err(), "revoked");
    shown()?;
    fs::write(&list, "nonsense")?;
    assert!(shown().is_err(), "an unreadable revocation list must reject all clients");
    papers.authority.revoke(&list, &[&other])?;
    shown()?;

    // Replace the CA; existing connections stay open.
    let next = Authority::new(papers.folder.path(), "next", (-1, 30))?;
    let of_next = next.issue("of-next", &Wish::default())?;
    assert!(get(server.client, "/health", Some(&of_next)).is_err());
    fs::write(&papers.authority.file, [fs::read(&papers.authority.file)?, fs::read(&next.file)?].concat())?;
    get(server.client, "/health", Some(&of_next))?;
    ctl.says(&["put", "k", "after"], "OK\n")?;
    watch.until("after").context("on the old connection")?;
    Ok(())
}

/// Such connections are closed in time.
#[test]
fn partial_handshakes_and_garbage_block_no_client() -> Result<()> {
    let papers = Papers::new()?;
    let server = secure(Kind::Conclave, papers.flags("", &papers.good, false))?;
    let open = |first: &[u8]| -> Result<TcpStream> {
        let mut stream = TcpStream::connect(server.client)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(first)?;
        Ok(stream)
    };
    // The header of a record with a 512-byte ClientHello, and only its first bytes.
    let half = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    let mut silent = (0..300).map(|n| open(&half[..n % half.len()])).collect::<Result<Vec<_>>>()?;
    let began = Instant::now();
    let nonsense: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0; 900], &[0xff; 900]];
    for first in nonsense {
        let mut answer = Vec::new();
        // Expect at most an alert, then a close or reset.
        let _ = open(first)?.read_to_end(&mut answer);
        assert!(answer.len() < 16, "{answer:?}");
    }
    Ctl::new(server.client, &papers, None).says(&["put", "a", "1"], "OK\n")?;
    assert!(began.elapsed() < Duration::from_secs(10), "the client was blocked by idle connections");
    for stream in &mut silent {
        let ended = stream.read(&mut [0; 64]);
        assert!(!matches!(&ended, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock), "still open");
    }
    Ok(())
}

/// A server with https everywhere that must refuse to start.
fn refuse(kind: Kind, data: &Path, flags: &[String]) -> Result<Ended> {
    let (client, peer) = free_ports()?;
    let mut command = Command::new(kind.program()?);
    command.arg(format!("--data-dir={}", data.display()));
    command.args(["listen", "advertise"].map(|what| format!("--{what}-client-urls=https://{client}")));
    command.arg(format!("--listen-peer-urls=http://{peer}")).args(flags);
    let ended = run_to_end(command)?;
    ensure!(!ended.status.success(), "{} {flags:?} succeeded unexpectedly", kind.name());
    Ok(ended)
}

#[test]
fn unusable_certificates_stop_the_start() -> Result<()> {
    let papers = Papers::new()?;
    let data = papers.file("data");
    let other = papers.authority.issue("other", &Wish::default())?;
    let expired = papers.authority.issue("expired", &Wish { days: (-9, -1), ..Wish::default() })?;
    let good = papers.flags("", &papers.good, false);
    let with =
        |more: &[&str]| good.iter().cloned().chain(more.iter().map(|flag| (*flag).to_owned())).collect::<Vec<_>>();
    let path = |file: &Path| file.display().to_string();
    let key = format!("--key-file={}", path(&other.key));
    let missing = "--trusted-ca-file=/nowhere/ca.pem";
    let empty = papers.file("empty");
    fs::write(&empty, "")?;
    let damaged = format!("--cert-file={}", path(&empty));
    let cases: [(Vec<String>, &[&str]); 7] = [
        (with(&[&key]), &["--key-file", "other.key", "the key does not match --cert-file"]),
        (papers.flags("", &expired, false), &["--cert-file", "expired.pem", "has expired on"]),
        (with(&[missing]), &["--trusted-ca-file /nowhere/ca.pem: No such file"]),
        (with(&["--client-crl-file=/nowhere/list"]), &["--client-crl-file /nowhere/list: No such file"]),
        (with(&[&damaged]), &["--cert-file", "has no certificate"]),
        (with(&["--peer-cert-file=/nowhere/peer.pem", "--peer-key-file=/x"]), &["--peer-cert-file /nowhere/peer.pem"]),
        (with(&["--client-cert-file=/x"]), &["ClientKeyFile and ClientCertFile must both be present or both absent"]),
    ];
    for (flags, words) in cases {
        let ended = refuse(Kind::Conclave, &data, &flags)?;
        for word in words {
            assert!(ended.stderr.contains(word), "{flags:?}: no {word:?} in {}", ended.stderr);
        }
        assert!(!data.exists(), "{flags:?} left a data directory behind");
    }
    Ok(())
}

#[test]
fn invalid_tls_flags_give_etcds_errors() -> Result<()> {
    let papers = Papers::new()?;
    let good = papers.flags("", &papers.good, false);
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
            let ended = refuse(kind, &data.path().join("data"), &flags)?;
            assert!(ended.stderr.contains(word), "{} {more:?}: {}", kind.name(), ended.stderr);
        }
    }
    Ok(())
}

#[test]
fn version_and_name_restrictions_are_enforced() -> Result<()> {
    let papers = Papers::new()?;
    let other = papers.authority.issue("other", &Wish { hosts: vec!["other.example"], ..Wish::default() })?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let mut flags = papers.flags("", &papers.good, true);
        flags.push("--client-cert-allowed-hostname=nobody.example,localhost".to_owned());
        flags.push("--tls-max-version=TLS1.2".to_owned());
        flags.push("--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned());
        let server = secure(kind, flags)?;
        get(server.client, "/health", Some(&papers.good))?;
        assert!(get(server.client, "/health", Some(&other)).is_err(), "{}", kind.name());
    }
    Ok(())
}

#[test]
fn auto_tls_generates_certificates_once() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let folder = tempfile::tempdir()?;
        let data_dir = Some(folder.path().join("data"));
        let (client, peer) = free_ports()?;
        let mut flags = vec!["--auto-tls".to_owned(), "--peer-auto-tls".to_owned()];
        flags.extend(["listen", "advertise"].map(|what| format!("--{what}-client-urls=https://{client}")));
        flags.extend(["listen", "initial-advertise"].map(|what| format!("--{what}-peer-urls=https://{peer}")));
        flags.push(format!("--initial-cluster=default=https://{peer}"));
        let options = Options { flags, data_dir, addresses: Some((client, peer)), ..Options::default() };
        let made = folder.path().join("data/fixtures/client/cert.pem");
        let mut first = None;
        for _ in 0..2 {
            let mut server = Server::start(kind, &options)?;
            let trusting = format!("--cacert={}", made.display());
            let endpoint = format!("--endpoints=https://{client}");
            let printed = Bare::new(client).run(&[&endpoint, &trusting, "put", "a", "1"], "")?;
            assert!(printed.success, "{}: {printed:?}", kind.name());
            let now = fs::read(&made)?;
            assert_eq!(first.get_or_insert_with(|| now.clone()), &now, "the certificate was regenerated");
            server.stop()?;
        }
    }
    Ok(())
}

/// A client without a token is authenticated by its certificate.
#[test]
fn the_common_name_is_the_user() -> Result<()> {
    let papers = Papers::new()?;
    let (root, reader, nobody) = (papers.of_user("root")?, papers.of_user("reader")?, papers.of_user("nobody")?);
    let begin = "put a 1,user add root --no-password,user add reader --no-password,role add reads,\
                 role grant-permission reads read a,user grant-role reader reads,user grant-role root root,auth enable";
    let mut refused = Vec::new();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = secure(kind, papers.flags("", &papers.good, true))?;
        let with = |shown| Ctl::new(server.client, &papers, Some(shown));
        with(&root).all(&begin.split(',').collect::<Vec<_>>()).context(kind.name())?;
        with(&reader).says(&["get", "a"], "a\n1\n")?;
        with(&root).says(&["put", "b", "1"], "OK\n")?;
        let tries: [(&Issued, &[&str]); 4] = [
            (&reader, &["put", "a", "2"]),
            (&reader, &["get", "b"]),
            (&nobody, &["get", "a"]),
            (&reader, &["user", "list"]),
        ];
        refused.push(
            tries.map(|(shown, args)| with(shown).run(args).map(|printed| (printed.success, printed.errors)).ok()),
        );
    }
    assert!(refused[0].iter().flatten().all(|(success, errors)| !success && !errors.is_empty()), "{refused:?}");
    assert_eq!(refused[0], refused[1]);
    Ok(())
}
