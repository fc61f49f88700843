//! Checks that bad input to the real binary does no harm and gives a clear error, with etcd's text where there is one.

use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use conclave_tests::{
    client::{Client, connect_tcp},
    process::{CommandOutput, Kind, Options, Server, basic_flags, free_ports, run_to_end},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request};

/// Runs a server with these flags after the basic ones; it must refuse to start.
fn assert_start_fails(kind: Kind, data_dir: &Path, flags: &[&str], env: &[(&str, &str)]) -> Result<CommandOutput> {
    let (client, peer) = free_ports()?;
    let mut command = Command::new(kind.program()?);
    command.args(basic_flags(data_dir, client, peer)).args(flags).envs(env.iter().copied());
    let ended = run_to_end(command)?;
    ensure!(!ended.status.success(), "{} {flags:?} {env:?} succeeded unexpectedly", kind.name());
    Ok(ended)
}

#[track_caller]
fn assert_prints(ended: &CommandOutput, words: &[&str]) {
    let output = ended.stderr.to_lowercase();
    for word in words {
        assert!(output.contains(&word.to_lowercase()), "no {word:?} in:\n{}{}", ended.stderr, ended.stdout);
    }
}

#[test]
fn an_unknown_flag_exits_with_2() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let ended = assert_start_fails(kind, dir.path(), &["--no-such-flag=1"], &[])?;
        assert_eq!(ended.status.code(), Some(2), "{}", ended.stderr);
        assert_prints(&ended, &["flag provided but not defined: -no-such-flag"]);
    }
    Ok(())
}

#[test]
fn bad_urls_and_values_create_no_data_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let cases: [(&str, &str); 6] = [
        ("--listen-client-urls=127.0.0.1:2379", "listen-client-urls"),
        ("--listen-client-urls=http://127.0.0.1", "listen-client-urls"),
        ("--listen-client-urls=http://127.0.0.1:99999", "99999"),
        ("--listen-client-urls=ftp://127.0.0.1:2379", "listen-client-urls"),
        ("--heartbeat-interval=soon", "heartbeat-interval"),
        ("--max-txn-ops=-3", "max-txn-ops"),
    ];
    for (flag, word) in cases {
        let ended = assert_start_fails(Kind::Conclave, &data, &[flag], &[])?;
        assert_prints(&ended, &[word]);
        assert!(!data.exists(), "{flag} left a data directory behind");
    }
    Ok(())
}

#[test]
fn a_conflicting_variable_is_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let ended = assert_start_fails(
            kind,
            dir.path(),
            &["--name=one", "--initial-cluster=one=http://127.0.0.1:1"],
            &[("ETCD_NAME", "two")],
        )?;
        assert_prints(
            &ended,
            &[
                "conflicting environment variable",
                "is shadowed by corresponding command-line flag (either unset environment variable or disable flag)",
            ],
        );
    }
    Ok(())
}

#[test]
fn a_foreign_data_directory_is_left_untouched() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let existing = dir.path().join("archive");
    fs::write(&existing, "years of work")?;
    let ended = assert_start_fails(Kind::Conclave, dir.path(), &[], &[])?;
    assert_prints(&ended, &["not a Conclave data directory", "archive"]);
    assert_eq!(fs::read_to_string(&existing)?, "years of work");
    assert_eq!(fs::read_dir(dir.path())?.count(), 1, "files were added to the directory");

    let file = tempfile::NamedTempFile::new()?;
    assert_prints(&assert_start_fails(Kind::Conclave, file.path(), &[], &[])?, &["is not a directory"]);

    let etcd = tempfile::tempdir()?;
    fs::create_dir_all(etcd.path().join("member/wal"))?;
    assert_prints(&assert_start_fails(Kind::Conclave, etcd.path(), &[], &[])?, &["cannot read member/snap/db"]);
    Ok(())
}

/// Root can read everything, so this runs a world-executable copy of the binary as another user.
#[test]
fn an_unreadable_data_directory_is_reported() -> Result<()> {
    let dir = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o755)).tempdir()?;
    let binary = dir.path().join("conclave");
    // Copy in another process. A child of another test could inherit the open file, and exec would fail with ETXTBSY.
    ensure!(Command::new("install").arg(Kind::Conclave.program()?).arg(&binary).status()?.success());
    let data = dir.path().join("data");
    fs::create_dir(&data)?;
    fs::set_permissions(&data, fs::Permissions::from_mode(0o000))?;
    let (client, peer) = free_ports()?;
    let mut command = Command::new(&binary);
    if rustix::process::geteuid().is_root() {
        command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "--"]).arg(&binary);
    }
    command.args(basic_flags(&data, client, peer));
    let ended = run_to_end(command)?;
    assert!(!ended.status.success());
    assert_prints(&ended, &["data directory", "denied"]);
    Ok(())
}

#[test]
fn a_stop_during_startup_is_clean() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = Options { data_dir: Some(dir.path().join("data")), ..Options::default() };
    let until = Instant::now() + Duration::from_secs(60);
    for lines in 1..=4 {
        let mut server = Server::spawn(Kind::Conclave, &options)?;
        while server.log().lines().count() < lines {
            ensure!(
                Instant::now() < until && server.ended()?.is_none(),
                "fewer than {lines} lines were logged\n{}",
                server.log()
            );
            thread::park_timeout(Duration::from_millis(1));
        }
        ensure!(server.stop()?.success(), "{}", server.log());
    }
    // The directory is still usable.
    ensure!(Server::start(Kind::Conclave, &options)?.stop()?.success());
    Ok(())
}

#[test]
fn a_locked_or_newer_data_directory_is_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let options = Options { data_dir: Some(data.clone()), ..Options::default() };
    let mut server = Server::start(Kind::Conclave, &options)?;
    assert_prints(&assert_start_fails(Kind::Conclave, &data, &[], &[])?, &["already in use by another process"]);
    ensure!(server.stop()?.success(), "{}", server.log());

    let identity = data.join("identity");
    let text = fs::read_to_string(&identity)?;
    let rest = text.strip_prefix("conclave-data 1 ").expect("the first format");
    fs::write(&identity, format!("conclave-data 3 {rest}"))?;
    assert_prints(
        &assert_start_fails(Kind::Conclave, &data, &[], &[])?,
        &["has format 3", "this version reads up to 2"],
    );
    fs::write(&identity, &text)?;
    Server::start(Kind::Conclave, &options)?;
    Ok(())
}

#[test]
fn a_port_in_use_is_reported() -> Result<()> {
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let dir = tempfile::tempdir()?;
    let flag = format!("--listen-client-urls=http://{}", taken.local_addr()?);
    for kind in [Kind::Etcd, Kind::Conclave] {
        let ended = assert_start_fails(kind, &dir.path().join(kind.name()), &[&flag], &[])?;
        assert_prints(&ended, &["address already in use", &taken.local_addr()?.to_string()]);
    }
    Ok(())
}

#[tokio::test]
async fn invalid_requests_return_clear_errors() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut client = Client::connect(&server.url()).await?;
    let put = |key: &str, size| pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: vec![0; size].into(),
        ..Default::default()
    };
    let status = client.kv.put(put("", 1)).await.expect_err("an empty key");
    assert_eq!((status.code(), status.message()), (tonic::Code::InvalidArgument, "etcdserver: key is not provided"));
    let status = client.kv.put(put("k", 1_600_000)).await.expect_err("too large");
    assert_eq!((status.code(), status.message()), (tonic::Code::InvalidArgument, "etcdserver: request is too large"));
    let status = client.kv.put(put("k", 3_000_000)).await.expect_err("too large for the transport");
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    assert!(status.message().starts_with("grpc: received message larger than max ("), "{}", status.message());
    let op = pb::RequestOp { request: Some(Request::RequestPut(put("k", 1))) };
    let txn = pb::TxnRequest { success: vec![op; 129], ..Default::default() };
    let status = client.kv.txn(txn).await.expect_err("too many operations");
    assert_eq!(status.message(), "etcdserver: too many operations in txn request");
    client.kv.put(put("k", 1)).await?;
    Ok(())
}

/// The connection gets a response or is closed, and the next client is served.
#[tokio::test]
async fn garbage_on_the_client_port_does_no_harm() -> Result<()> {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let long = vec![b'x'; 1 << 20];
    let endless_header = [b"GET / HTTP/1.1\r\nx: ".as_slice(), &long].concat();
    let cases: Vec<Vec<u8>> = vec![
        b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0".to_vec(),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a TLS hello".to_vec(),
        b"GET /no/such/path HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
        b"GET / HTTP/9.9\r\n\r\n".to_vec(),
        b"POST /etcdserverpb.KV/Range HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nhello".to_vec(),
        endless_header,
        PREFACE[..10].to_vec(),
        PREFACE.to_vec(),
        [PREFACE, &[0xff; 64][..]].concat(),
        [PREFACE, b"\xff\xff\xff\x01\x05\x00\x00\x00\x01"].concat(),
        [PREFACE, b"\0\0\0\x04\0\0\0\0\0", b"\0\0\x10\x01\x05\0\0\0\x01garbage in hpack"].concat(),
        long.clone(),
    ];
    for case in &cases {
        let mut stream = connect_tcp(server.client, Duration::from_secs(10))?;
        // The server may close before all of it is written.
        let _ = stream.write_all(case);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut response = Vec::new();
        let _ = Read::take(&mut stream, 1 << 20).read_to_end(&mut response);
    }
    let mut client = Client::connect(&server.url()).await?;
    client.kv.put(pb::PutRequest { key: "still".into(), value: "there".into(), ..Default::default() }).await?;
    Ok(())
}
