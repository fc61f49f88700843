//! Tests the limits of each listener with abusive clients. Each test lowers the relevant limit, while a well-behaved
//! client keeps using its connection.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use conclave_tests::{
    client::{Client, TIMEOUT, connect_tcp},
    cluster::{Cluster, eventually},
    http2::{self, Connection, END_HEADERS},
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, free_ports},
};
use conclave_wire::etcdserverpb::{self as pb, request_op::Request, watch_request::RequestUnion};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
};

/// Long enough for one-second limits to expire, but not the ten-second defaults.
const SHORT_TIMEOUT: Duration = Duration::from_secs(8);

/// Protocol-level tests run against both HTTP/2 implementations.
const HTTP2_IMPLEMENTATIONS: [&str; 2] = ["--http2=own", "--http2=hyper"];

/// A server with a listener of each kind, and one for the well-behaved client.
struct Fixture {
    server: Server,
    all: [(&'static str, SocketAddr); 4],
    _certs: tempfile::TempDir,
}

impl Fixture {
    fn open(scheme: &str, flags: &[&str]) -> Result<Self> {
        let certs = tempfile::tempdir()?;
        let ((client, peer), (clients, http), (metrics, _)) = (free_ports()?, free_ports()?, free_ports()?);
        let mut all = vec![
            format!("--listen-client-urls=http://{client},{scheme}://{clients}"),
            format!("--listen-client-http-urls={scheme}://{http}"),
            format!("--listen-metrics-urls={scheme}://{metrics}"),
            format!("--listen-peer-urls={scheme}://{peer}"),
            format!("--initial-advertise-peer-urls={scheme}://{peer}"),
            format!("--initial-cluster=default={scheme}://{peer}"),
        ];
        if scheme == "https" {
            all.extend(certificates(certs.path())?);
        }
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let options = Options { flags: all, addresses: Some((client, peer)), ..Options::default() };
        let all = [("clients", clients), ("http", http), ("metrics", metrics), ("members", peer)];
        Ok(Self { server: Server::start(Kind::Conclave, &options)?, all, _certs: certs })
    }
}

fn certificates(dir: &Path) -> Result<Vec<String>> {
    let issued = CertificateAuthority::new(dir, "authority", (-1, 30))?.issue("server", &CertOptions::default())?;
    let pair = |prefix: &str| {
        let (certificate, key) = (issued.certificate.display(), issued.key.display());
        [format!("--{prefix}cert-file={certificate}"), format!("--{prefix}key-file={key}")]
    };
    Ok([pair(""), pair("peer-")].concat())
}

/// A well-behaved client that puts sequentially on one connection and must be unaffected.
struct Regular(Receiver<Result<()>>);

impl Regular {
    fn start(server: &Server) -> Self {
        let (outcomes, puts) = mpsc::channel();
        let url = server.url();
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async move {
                let mut client = match Client::connect(&url).await {
                    Ok(client) => client,
                    Err(error) => return drop(outcomes.send(Err(error))),
                };
                // The loop ends when the receiver is dropped.
                loop {
                    let put = client.kv.put(pb::PutRequest { key: "regular".into(), ..Default::default() }).await;
                    if outcomes.send(put.map(drop).map_err(Into::into)).is_err() {
                        return;
                    }
                }
            });
        });
        Self(puts)
    }

    /// Checks that all puts since the last call, and the next few, succeed.
    fn assert_progress(&self) -> Result<()> {
        let before: Vec<_> = self.0.try_iter().collect();
        let next = (0..20).map(|_| self.0.recv_timeout(TIMEOUT).unwrap_or_else(|_| Err(anyhow!("no more puts"))));
        before.into_iter().chain(next).collect()
    }
}

/// Waits until the server closes the connection, periodically sending `more`.
fn until_ended(stream: &mut TcpStream, more: &[u8]) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_millis(100)))?;
    let started = Instant::now();
    while started.elapsed() < SHORT_TIMEOUT {
        match stream.read(&mut [0; 1024]) {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                if stream.write_all(more).is_err() {
                    return Ok(());
                }
            }
            Err(_) => return Ok(()),
        }
    }
    anyhow::bail!("still open")
}

#[test]
fn incomplete_handshakes_time_out() -> Result<()> {
    let fixture = Fixture::open("https", &["--tls-handshake-timeout=1s"])?;
    let regular = Regular::start(&fixture.server);
    // The header of a record with a 512-byte ClientHello, and only its first bytes.
    let half = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    for (name, address) in fixture.all {
        let open = |n: usize| -> Result<TcpStream> {
            let mut stream = TcpStream::connect(address)?;
            stream.write_all(&half[..n % half.len()])?;
            Ok(stream)
        };
        let mut silent = (0..200).map(open).collect::<Result<Vec<_>>>()?;
        regular.assert_progress().with_context(|| name)?;

        for stream in &mut silent {
            until_ended(stream, &[]).with_context(|| name)?;
        }
        regular.assert_progress().with_context(|| name)?;
    }
    Ok(())
}

/// Sends headers slowly over HTTP/1 and HTTP/2.
#[test]
fn incomplete_headers_time_out_on_every_listener() -> Result<()> {
    let fixture = Fixture::open("http", &["--request-header-timeout=1s"])?;
    let regular = Regular::start(&fixture.server);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let hello = [&preface[..], &http2::frame(http2::SETTINGS, 0, 0, &[])].concat();
    let half = &http2::frame(http2::HEADERS, END_HEADERS, 1, &[0; 500])[..20];
    let unended = http2::frame(http2::HEADERS, 0, 1, &http2::headers("/x"));
    let beginnings = [
        ("nothing", Vec::new()),
        ("a request", b"GET /health HTTP/1.1\r\nx: ".to_vec()),
        ("half a hello", preface[..20].to_vec()),
        ("half a frame", [&hello[..], half].concat()),
        ("headers without an end", [hello, unended].concat()),
    ];
    thread::scope(|scope| {
        let mut attacks = Vec::new();
        for (name, address) in fixture.all {
            for (description, beginning) in &beginnings {
                let attack = move || -> Result<()> {
                    let mut stream = TcpStream::connect(address)?;
                    stream.write_all(beginning)?;
                    // Any frame other than a continuation would fail immediately.
                    let more: &[u8] = if description.ends_with("end") { &[] } else { b"a" };
                    until_ended(&mut stream, more).with_context(|| format!("{description}, {name}"))
                };
                attacks.push(scope.spawn(attack));
            }
        }
        attacks.into_iter().try_for_each(|attack| attack.join().expect("an attack does not panic"))
    })?;
    regular.assert_progress()
}

/// Connects from a loopback address and keeps the connection after a response. Returns `None` if it is rejected.
async fn served(from: [u8; 4], to: SocketAddr) -> Result<Option<tokio::net::TcpStream>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let mut stream = socket.connect(to).await?;
    // A rejection may only show up here.
    let _ = stream.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").await;
    let mut response = [0; 9];
    match stream.read_exact(&mut response).await {
        Ok(_) => {
            ensure!(&response == b"HTTP/1.1 ", "{response:?}");
            Ok(Some(stream))
        }
        Err(_) => Ok(None),
    }
}

#[tokio::test]
async fn connection_limits_are_enforced() -> Result<()> {
    let limits = ["--max-connections=60", "--max-connections-per-address=25", "--request-header-timeout=100s"];
    let fixture = Fixture::open("http", &limits)?;
    let regular = Regular::start(&fixture.server);
    regular.assert_progress()?;
    let mut held = Vec::new();
    // The listeners for clients share their limit.
    let ([(_, clients), (_, http), ..], own) = (fixture.all, [127, 0, 0, 1]);
    for (from, to, expected) in [(2, clients, 25), (3, http, 25), (4, clients, 60 - 1 - 50), (5, http, 0)] {
        let before = held.len();
        for _ in 0..200 {
            held.extend(served([127, 0, 0, from], to).await?);
        }
        ensure!(held.len() - before == expected, "from {from}: got {}, expected {expected}", held.len() - before);
        regular.assert_progress()?;
    }
    ensure!(served(own, clients).await?.is_none(), "a connection beyond the limit was served");
    // Probes and peers have separate limits.
    for (name, address) in &fixture.all[2..] {
        ensure!(served(own, *address).await?.is_some(), "{name}");
    }
    drop(held);
    eventually("free connection slot", async || served(own, clients).await?.context("refused")).await?;
    regular.assert_progress()
}

/// CVE-2023-44487 (rapid reset), CVE-2025-8671 (the server is made to reset), CVE-2024-27316 (continuations), and pings.
#[test]
fn frame_floods_do_not_disturb_other_clients() -> Result<()> {
    HTTP2_IMPLEMENTATIONS
        .into_iter()
        .try_for_each(|implementation| cost_only_the_server(implementation).context(implementation))
}

fn cost_only_the_server(implementation: &str) -> Result<()> {
    const ENHANCE_YOUR_CALM: u32 = 11;
    let resets = ["--max-pending-resets=5", "--max-error-resets=5", implementation];
    let fixture = Fixture::open(
        "http",
        &[&resets[..], &["--max-concurrent-streams=20", "--grpc-keepalive-min-time=1h"]].concat(),
    )?;
    let regular = Regular::start(&fixture.server);
    let call = |id: u32| http2::frame(http2::HEADERS, END_HEADERS, id, &http2::headers("/etcdserverpb.KV/Range"));
    let each =
        |then: &dyn Fn(u32) -> Vec<u8>| (0..30).flat_map(|n| [call(2 * n + 1), then(2 * n + 1)].concat()).collect();
    let reset = |id| http2::frame(http2::RST_STREAM, 0, id, &8_u32.to_be_bytes());
    // Overflowing the window causes a stream error.
    let overflow = |id| http2::frame(http2::WINDOW_UPDATE, 0, id, &0x7fff_ffff_u32.to_be_bytes());
    // A header named x with a 127-byte value, sent one byte at a time.
    let beginning = [&http2::headers("/x")[..], &[0, 1, b'x', 0x7f, 0]].concat();
    let unended = http2::frame(http2::HEADERS, 0, 1, &beginning);
    let attacks: [(&str, Vec<u8>); 5] = [
        ("rapid reset", each(&reset)),
        ("made to reset", each(&overflow)),
        ("continuations", [unended, http2::frame(http2::CONTINUATION, 0, 1, b"a").repeat(100)].concat()),
        ("too many concurrent calls", each(&|_| Vec::new())),
        ("pings", http2::frame(http2::PING, 0, 0, &[7; 8]).repeat(30)),
    ];
    for (name, address) in fixture.all {
        for (description, frames) in &attacks {
            let attack = || -> Result<()> {
                let mut connection = Connection::open(address)?;
                connection.write(frames)?;
                let last = connection.goaway()?;
                ensure!(last.code == ENHANCE_YOUR_CALM, "{last:?}");
                Ok(())
            };
            attack().with_context(|| format!("{description}, {name}"))?;
        }
    }
    regular.assert_progress()
}

fn resident_bytes(server: &Server) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{}/statm", server.pid()))?;
    let pages: u64 = text.split(' ').nth(1).context("missing second number")?.parse()?;
    Ok(pages * rustix::param::page_size() as u64)
}

/// Each frame needs an acknowledgement. The server stops reading from a client that reads none.
#[test]
fn unread_settings_acks_use_bounded_memory() -> Result<()> {
    HTTP2_IMPLEMENTATIONS
        .into_iter()
        .try_for_each(|implementation| unread_responses(implementation).context(implementation))
}

fn unread_responses(implementation: &str) -> Result<()> {
    let fixture = Fixture::open("http", &[implementation])?;
    let regular = Regular::start(&fixture.server);
    regular.assert_progress()?;
    let before = resident_bytes(&fixture.server)?;
    let frames = http2::frame(http2::SETTINGS, 0, 0, &[]).repeat(2_000_000);
    for (name, address) in fixture.all {
        let mut connection = Connection::open(address)?;
        connection.set_timeout(Duration::from_secs(1))?;
        // The server may read all frames or stop reading.
        let _ = connection.write(&frames);
        regular.assert_progress().with_context(|| name)?;
        let grown = resident_bytes(&fixture.server)?.saturating_sub(before);
        ensure!(grown < 64 << 20, "{name}: memory grew by {grown} bytes");
    }
    Ok(())
}

#[tokio::test]
async fn oversized_headers_are_rejected() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-header-bytes=8192"])?;
    for (name, address) in fixture.all {
        let mut stream = connect_tcp(address, TIMEOUT)?;
        // Use one write, because the server responds and closes before the request ends.
        let request = format!("GET /version HTTP/1.1\r\nhost: x\r\nx: {}\r\n\r\n", "a".repeat(8_200));
        stream.write_all(request.as_bytes())?;
        let mut response = [0; 12];
        stream.read_exact(&mut response).with_context(|| name)?;
        ensure!(&response == b"HTTP/1.1 431", "{name}: {}", String::from_utf8_lossy(&response));
    }
    let mut client = Client::connect(&fixture.server.url()).await?;
    for (bytes, taken) in [(7_000, true), (8_200, false), (100, true)] {
        let mut request = tonic::Request::new(pb::RangeRequest { key: "a".into(), ..Default::default() });
        request.metadata_mut().insert("x", "a".repeat(bytes).parse()?);
        let response = client.kv.range(request).await;
        ensure!(response.is_ok() == taken, "{bytes}: {response:?}");
    }
    Ok(())
}

#[tokio::test]
async fn watcher_limits_are_enforced() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-watchers=5", "--max-watchers-per-connection=3"])?;
    let (mut reported, mut open) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        let client = Client::connect(&fixture.server.url()).await?;
        for _ in 0..2 {
            let (requests, mut responses) = client.watch_stream();
            for _ in 0..2 {
                let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
                requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
                reported.push(responses.message().await?.context("no response")?.cancel_reason);
            }
            open.push((requests, responses));
        }
    }
    let connection = "conclave: too many watchers on one connection";
    let member = "conclave: too many watchers on this member";
    ensure!(reported == ["", "", "", connection, "", "", member, member], "{reported:?}");
    Ok(())
}

/// The limit holds on every member, including one that has just started.
#[tokio::test]
async fn the_lease_limit_is_enforced() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, vec!["--max-leases=20".to_owned()])?;
    let (urls, follower) = (cluster.urls(), (cluster.leader().await? + 1) % 3);
    let grant = async |url: &str, id| {
        let granted = Client::connect(url).await?.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await;
        anyhow::Ok(granted.err().map(|status| status.code()))
    };
    let full = Some(tonic::Code::ResourceExhausted);
    for id in 1..=30 {
        assert_eq!(grant(&urls[0], id).await?, full.filter(|_| id > 20), "lease {id}");
    }
    cluster.caught_up().await?;
    let mut stopped = cluster.members[follower].server.take().context("the member is not running")?;
    tokio::task::spawn_blocking(move || stopped.stop()).await??;
    cluster.start_members(&[follower])?;
    for url in &urls {
        assert_eq!(grant(url, 31).await?, full, "{url}");
    }
    let mut client = Client::connect(&urls[follower]).await?;
    ensure!(client.keep_alive(2).await?.ttl > 0);
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await?;
    assert_eq!((grant(&urls[follower], 31).await?, grant(&urls[follower], 32).await?), (None, full));
    Ok(())
}

/// Each watcher covers one more key than the previous, so responses cannot be shared and total 1 GB. Unread events must
/// stay on disk.
#[tokio::test]
async fn stalled_watchers_use_bounded_memory() -> Result<()> {
    const WATCHERS: usize = 50;
    let fixture = Fixture::open("http", &["--watch-outbox-bytes=100000"])?;
    let regular = Regular::start(&fixture.server);
    regular.assert_progress()?;
    let before = resident_bytes(&fixture.server)?;
    let key = |n: usize| format!("a{n:02}");
    let mut silent = Vec::new();
    for n in 0..WATCHERS {
        let (key, range_end) = (key(0).into(), key(n + 1).into());
        let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
        let message = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec();
        let mut connection = Connection::open(fixture.server.client)?;
        connection.send(http2::HEADERS, END_HEADERS, 1, &http2::headers("/etcdserverpb.Watch/Watch"))?;
        connection.send(http2::DATA, 0, 1, &prefixed(message.len(), &message)?)?;
        connection.until(http2::DATA)?;
        silent.push(connection);
    }
    let put = |n: usize| {
        let put = pb::PutRequest { key: key(n).into(), value: vec![b'x'; 4_000].into(), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let mut client = Client::connect(&fixture.server.url()).await?;
    for _ in 0..200 {
        client.kv.txn(pb::TxnRequest { success: (0..WATCHERS).map(put).collect(), ..Default::default() }).await?;
    }
    regular.assert_progress()?;
    let grown = resident_bytes(&fixture.server)?.saturating_sub(before);
    ensure!(grown < 300 << 20, "memory grew by {grown} bytes");
    Ok(())
}

#[tokio::test]
async fn transaction_nesting_limits_are_enforced() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-txn-all-ops=50", "--max-txn-depth=2"])?;
    let mut client = Client::connect(&fixture.server.url()).await?;
    let get = || Request::RequestRange(pb::RangeRequest { key: "a".into(), ..Default::default() });
    let txn = |ops: usize, op: Request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(op) }; ops],
        ..Default::default()
    };
    let nested = |ops: usize, depth: usize| (0..depth).fold(get(), |op, _| Request::RequestTxn(txn(ops, op)));
    // 6 + 6 * 6 = 42 and 7 + 7 * 7 = 56.
    for (ops, depth, taken) in [(6, 1, true), (7, 1, false), (1, 2, true), (1, 3, false)] {
        let response = client.kv.txn(txn(ops, nested(ops, depth))).await;
        let reported = response.as_ref().err().map(tonic::Status::message);
        let expected = (!taken).then_some("etcdserver: too many operations in txn request");
        ensure!(reported == expected, "{ops} {depth}: {response:?}");
    }
    Ok(())
}

/// Password hashing is slow by design.
#[tokio::test]
async fn a_password_flood_does_not_delay_other_clients() -> Result<()> {
    let fixture = Fixture::open("http", &["--password-threads=1"])?;
    let regular = Regular::start(&fixture.server);
    let client = Client::connect(&fixture.server.url()).await?;
    let mut users = tokio::task::JoinSet::new();
    for n in 0..40 {
        let mut auth = client.auth.clone();
        let password = "secret".to_owned();
        let user = pb::AuthUserAddRequest { name: format!("u{n}"), password, ..Default::default() };
        users.spawn(async move { auth.user_add(user).await });
    }
    while let Some(added) = users.join_next().await {
        added??;
    }
    regular.assert_progress()
}

/// Returns the CPU time of the password threads in nanoseconds.
fn spent_on_passwords(server: &Server) -> Result<u64> {
    let mut spent = 0;
    for thread in fs::read_dir(format!("/proc/{}/task", server.pid()))? {
        let thread = thread?.path();
        if fs::read_to_string(thread.join("comm"))?.starts_with("password") {
            let times = fs::read_to_string(thread.join("schedstat"))?;
            spent += times.split(' ').next().context("a number")?.parse::<u64>()?;
        }
    }
    Ok(spent)
}

/// Neither the error text nor the timing may reveal whether a user exists.
#[tokio::test]
async fn failed_logins_do_not_reveal_user_names() -> Result<()> {
    let fixture = Fixture::open("http", &["--bcrypt-cost=8"])?;
    let mut client = Client::connect(&fixture.server.url()).await?;
    let root = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    client.auth.user_add(root).await?;
    client.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await?;
    client.auth.auth_enable(pb::AuthEnableRequest {}).await?;
    // Use CPU time, which does not depend on the machine's load.
    let mut spent = [0; 2];
    for round in 0..30 {
        for (name, spent) in ["root", "nobody"].into_iter().zip(&mut spent) {
            let login = pb::AuthenticateRequest { name: name.into(), password: "guess".into() };
            let before = spent_on_passwords(&fixture.server)?;
            let rejected = client.auth.authenticate(login).await.expect_err("the password is wrong");
            // The first unknown name after a start costs more.
            *spent += if round == 0 { 0 } else { spent_on_passwords(&fixture.server)? - before };
            let text = "etcdserver: authentication failed, invalid user ID or password";
            ensure!(rejected.message() == text, "{name}: {rejected:?}");
        }
    }
    let [known, unknown] = spent;
    ensure!(known.abs_diff(unknown) * 4 < known, "known names take {known} ns, unknown ones {unknown}");
    Ok(())
}

#[tokio::test]
async fn excess_writes_are_rejected_but_renewals_succeed() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-writes=10"])?;
    let mut client = Client::connect(&fixture.server.url()).await?;
    let lease = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await?.into_inner().id;
    let flood = async || -> Result<()> {
        let put = async || client.clone().kv.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await;
        let responses = futures::future::join_all((0..1000).map(|_| put())).await;
        let rejected: Vec<_> = responses.iter().filter_map(|response| response.as_ref().err()).collect();
        ensure!(rejected.iter().all(|reason| reason.message() == "etcdserver: too many requests"), "{rejected:?}");
        ensure!((1..1000).contains(&rejected.len()), "{} of 1000 were rejected", rejected.len());
        Ok(())
    };
    let renew = async || -> Result<()> {
        for _ in 0..20 {
            ensure!(client.keep_alive(lease).await?.ttl > 0, "the lease has ended");
        }
        Ok(())
    };
    futures::future::try_join(flood(), renew()).await?;
    client.kv.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await?;
    Ok(())
}

/// Prefixes `message` with a gRPC header that declares `bytes` bytes.
fn prefixed(bytes: usize, message: &[u8]) -> Result<Vec<u8>> {
    Ok([&[0][..], &u32::try_from(bytes)?.to_be_bytes(), message].concat())
}

/// Starts a call that declares `bytes` bytes and sends only `message`.
fn call(connection: &mut Connection, id: u32, path: &str, bytes: usize, message: &[u8]) -> Result<()> {
    connection.send(http2::HEADERS, END_HEADERS, id, &http2::headers(path))?;
    let flags = if message.len() < bytes { 0 } else { http2::END_STREAM };
    connection.send(http2::DATA, flags, id, &prefixed(bytes, message)?)
}

/// A request is charged its declared size from its first frame, without starving other clients.
#[tokio::test]
async fn incomplete_requests_have_a_memory_limit() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-incomplete-bytes=3000000"])?;
    let regular = Regular::start(&fixture.server);
    let mut client = Client::connect(&fixture.server.url()).await?;
    let large = || pb::PutRequest { key: "a".into(), value: vec![0; 1_000_000].into(), ..Default::default() };
    client.kv.put(large()).await?;
    let mut silent = Connection::open(fixture.server.client)?;
    // Two calls fit, three wait, and the last would fill the connection's window.
    let mut frames = Vec::new();
    for id in [1, 3, 5, 7, 9, 11] {
        frames.extend(http2::frame(http2::HEADERS, END_HEADERS, id, &http2::headers("/etcdserverpb.KV/Put")));
        frames.extend(http2::frame(http2::DATA, 0, id, &prefixed(1_200_000, b"begun")?));
    }
    silent.write(&frames)?;

    let rejection = silent.until(http2::HEADERS)?;
    assert_eq!(rejection.stream, 11);
    let fields = String::from_utf8_lossy(&rejection.payload).replace("%20", " ");
    for expected in ["etcdserver: too many requests", "conclave-limit", "--max-incomplete-bytes=3000000"] {
        ensure!(fields.contains(expected), "{fields}");
    }
    regular.assert_progress()?;
    drop(silent);
    client.kv.put(large()).await?;
    Ok(())
}

/// An unread list holds only one chunk, so other clients still get theirs.
#[tokio::test]
async fn unread_range_responses_do_not_block_other_readers() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-reply-bytes=4000000"])?;
    let mut client = Client::connect(&fixture.server.url()).await?;
    for n in 0..8 {
        let (key, value) = (format!("l/{n}").into(), vec![b'x'; 1_000_000].into());
        client.kv.put(pb::PutRequest { key, value, ..Default::default() }).await?;
    }
    let list = pb::RangeRequest { key: "l/".into(), range_end: "l0".into(), ..Default::default() };
    let mut silent = Connection::open(fixture.server.client)?;
    let message = list.encode_to_vec();
    call(&mut silent, 1, "/etcdserverpb.KV/Range", message.len(), &message)?;
    silent.until(http2::DATA)?;
    ensure!(client.kv.range(list).await?.into_inner().kvs.len() == 8);
    // Memory was never short, so the slow client keeps its connection.
    silent.ping()
}

/// Other users and lease renewals are unaffected.
#[tokio::test]
async fn a_user_is_rate_limited() -> Result<()> {
    let fixture = Fixture::open("http", &["--max-requests-per-user=10", "--bcrypt-cost=4"])?;
    let mut client = Client::connect(&fixture.server.url()).await?;
    for name in ["root", "greedy"] {
        let user = pb::AuthUserAddRequest { name: name.into(), password: "pw".into(), ..Default::default() };
        client.auth.user_add(user).await?;
        client.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() }).await?;
    }
    let lease = client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await?.into_inner().id;
    client.auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let mut tokens = Vec::new();
    for name in ["root", "greedy"] {
        let login = pb::AuthenticateRequest { name: name.into(), password: "pw".into() };
        tokens.push(client.auth.authenticate(login).await?.into_inner().token);
    }
    let get = async |token: &str| -> Result<Option<String>> {
        let mut request = tonic::Request::new(pb::RangeRequest { key: "a".into(), ..Default::default() });
        request.metadata_mut().insert("token", token.parse()?);
        Ok(client.clone().kv.range(request).await.err().map(|status| status.message().to_owned()))
    };
    let reported = futures::future::try_join_all((0..200).map(|_| get(&tokens[1]))).await?;
    let rejected: Vec<_> = reported.iter().flatten().collect();
    ensure!(rejected.len() > 100 && rejected.len() < 200, "{} of 200 were rejected", rejected.len());
    ensure!(rejected.iter().all(|text| *text == "etcdserver: too many requests"), "{rejected:?}");
    ensure!(get(&tokens[0]).await?.is_none(), "another user was rejected");
    let alive = pb::LeaseKeepAliveRequest { id: lease };
    let mut request = tonic::Request::new(tokio_stream::once(alive));
    request.metadata_mut().insert("token", tokens[1].parse()?);
    let renewed = client.lease.lease_keep_alive(request).await?.into_inner().message().await?;
    ensure!(renewed.is_some_and(|renewed| renewed.ttl > 0), "its lease is not renewed");
    Ok(())
}
