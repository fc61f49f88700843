//! Invalid flags, invalid frames and greedy clients. The differential test covers malformed records and paths.

use anyhow::{Context, Result};
use conclave_state::znode::perms;
use conclave_tests::{
    client::in_time,
    process::metric,
    zookeeper::{
        LONG_SESSIONS, Session,
        request::{self, PERSISTENT, Request},
        start_member,
    },
};
use conclave_zookeeper::codec::Opcode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

#[tokio::test]
async fn invalid_flags_are_explained() {
    for (flag, expected) in [
        ("--listen-zookeeper-urls=127.0.0.1:2181", "expected zk://HOST:PORT"),
        ("--listen-zookeeper-urls=zks://127.0.0.1:0", "needs --cert-file"),
        ("--zookeeper-min-session-timeout=1m", "must not exceed --zookeeper-max-session-timeout"),
        ("--zookeeper-reap-interval=0s", "from 10ms"),
        ("--zookeeper-max-request-bytes=9000000", "must not exceed --max-request-bytes"),
        ("--zookeeper-max-writes-per-connection=0", "at least 1"),
        ("--zookeeper-super-digest=super:password", "base64 SHA-1"),
        ("--zookeeper-require-auth=kerberos", "\"kerberos\" is not one of"),
        ("--zookeeper-require-auth=sasl", "needs --zookeeper-sasl-users-file"),
        ("--zookeeper-trusted-ca-file=ca.pem", "need both --zookeeper-cert-file"),
        ("--zookeeper-sasl-users-file=/dev/null", "/dev/null: the file lists no users"),
    ] {
        let error = format!("{:#}", start_member(&[flag]).await.expect_err(flag));
        assert!(error.contains(expected), "{flag}: {error}");
    }
}

#[tokio::test]
async fn invalid_frames_close_only_their_connection() -> Result<()> {
    let (server, address) = start_member(&[]).await?;
    let mut bystander = Session::open(address).await?;
    let frames: [&[u8]; 6] =
        [b"\0\x10\0\0", b"\xff\xff\xff\xff", b"GET ", b"\0\0\0\0", b"\0\0\0\x02ab", b"\0\0\0\x08\0\0\0\x01\0\0\0\x64"];
    for frame in frames {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(frame).await?;
        assert_eq!(in_time("end of the connection", stream.read(&mut [0])).await??, 0);
        let mut session = Session::open(address).await?;
        session.send_bytes(frame).await?;
        session.expect_closed().await?;
        assert_eq!(session.resume(address).await?.id, session.id);
        bystander.succeed(&request::empty(Opcode::Ping)).await?;
    }
    server.wait_for_log("exceeds --zookeeper-max-request-bytes").await?;
    let overhead = 8 + request::create("/largest", b"", PERSISTENT).body.len();
    bystander.succeed(&request::create("/largest", &vec![1; 0xf_ffff - overhead], PERSISTENT)).await?;
    Ok(())
}

#[tokio::test]
async fn limits_stop_only_the_client_that_exceeds_them() -> Result<()> {
    const UNREAD: usize = 100;
    let limits = [
        "--zookeeper-max-watches-per-connection=1",
        "--zookeeper-max-sessions=2",
        LONG_SESSIONS,
        "--max-client-memory-bytes=33554432",
    ];
    let (server, address) = start_member(&limits).await?;
    let (mut slow, mut greedy) = (Session::open(address).await?, Session::open(address).await?);
    assert!(Session::open(address).await.is_err());
    slow.succeed(&request::create("/large", &vec![1; 1_000_000], PERSISTENT)).await?;
    // These replies would exceed the memory budget if the server produced them before the client reads.
    let reads = vec![request::read(Opcode::GetData, "/large", false); UNREAD];
    slow.send(&reads).await?;

    for excessive in [request::read(Opcode::Exists, "/second", true), request::multi(Opcode::MultiRead, &reads)] {
        greedy.succeed(&request::read(Opcode::Exists, "/large", true)).await?;
        greedy.send(&[excessive]).await?;
        greedy.expect_closed().await?;
        greedy = greedy.resume(address).await?;
    }
    for _ in 0..UNREAD {
        assert!(slow.receive().await?.context("the slow client was disconnected")?.body.len() > 1_000_000);
    }
    assert_eq!(metric(server.client, "conclave_zookeeper_requests_total{operation=\"getData\"}")?, UNREAD as f64);
    Ok(())
}

#[tokio::test]
async fn one_request_reads_a_bounded_number_of_acl_entries() -> Result<()> {
    let (server, address) = start_member(&[LONG_SESSIONS]).await?;
    let mut session = Session::open(address).await?;
    let acl = Vec::from_iter((0..2_000).map(|user| request::acl(perms::READ, "sasl", &user.to_string())));
    session
        .succeed(&Request::new(Opcode::Create, |out| out.string("/a").string("").acls(&acl).i32(PERSISTENT)))
        .await?;
    let requests = |count: usize| {
        let (reads, paths) = (vec![request::read(Opcode::GetData, "/a", false); count], vec!["/a"; count]);
        let watches = Request::new(Opcode::SetWatches, |out| {
            out.i64(i64::MAX).list(&paths, |out, path| out.string(path)).i32(0).i32(0)
        });
        [request::multi(Opcode::MultiRead, &reads), watches]
    };
    for (modest, excessive) in requests(10).into_iter().zip(requests(501)) {
        session.succeed(&modest).await?;
        session.send(&[excessive]).await?;
        session.expect_closed().await?;
        session = session.resume(address).await?;
    }
    server.wait_for_log("ACL entries that one request reads").await?;
    Ok(())
}
