//! Changes to the file of trusted CAs.

use std::{
    fs,
    io::{self, ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_client::{Options, Session, SessionOptions};
use conclave_net::tls::{File, Pair, TlsFlags, TlsVersions, TrustPolicy, client_config};
use conclave_tests::{
    client::{Client, TIMEOUT, connect_tcp, in_time},
    cluster::{Cluster, eventually},
    delay::delay,
    drop_in::Started,
    http1::Connection,
    pki::{self, CertOptions, CertificateAuthority, Issued},
    process::{Kind, Server, free_ports},
    secured::secure,
};
use conclave_wire::etcdserverpb as pb;
use conclave_zookeeper::codec::Writer;
use rustls::{ClientConnection, HandshakeKind, StreamOwned, client::Resumption};

use crate::withdrawn_access::Watches;

const CLOSING: &str = "has left the trusted file";

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Two CAs with a certificate each, and a file that trusts both at first.
struct Authorities {
    old: CertificateAuthority,
    new: CertificateAuthority,
    leaked: Issued,
    kept: Issued,
    trusted: PathBuf,
    dir: tempfile::TempDir,
}

impl Authorities {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let old = CertificateAuthority::new(dir.path(), "old", (-1, 30))?;
        let new = CertificateAuthority::new(dir.path(), "new", (-1, 30))?;
        let leaked = old.issue("leaked", &CertOptions::default())?;
        let kept = new.issue("kept", &CertOptions::default())?;
        let cas = Self { old, new, leaked, kept, trusted: dir.path().join("trusted.pem"), dir };
        cas.trust(&[&cas.new, &cas.old])?;
        Ok(cas)
    }

    fn trust(&self, cas: &[&CertificateAuthority]) -> Result<()> {
        let files: io::Result<Vec<_>> = cas.iter().map(|ca| fs::read(&ca.file)).collect();
        Ok(fs::write(&self.trusted, files?.concat())?)
    }

    fn flags(&self, prefix: &str, presented: &Issued) -> Vec<String> {
        let files = [("cert", &presented.certificate), ("key", &presented.key), ("trusted-ca", &self.trusted)];
        files.map(|(name, path)| format!("--{prefix}{name}-file={}", path.display())).into()
    }
}

fn start_proxy(member: &Server, member_ca: &Path, cas: &Authorities) -> Result<(Started, SocketAddr)> {
    let nameless = cas.new.issue("nameless", &CertOptions { common_name: "", ..CertOptions::default() })?;
    let (address, _) = free_ports()?;
    let mut command = Command::new(Kind::Conclave.program()?);
    command.args(["grpc-proxy", "start", "--advertise-client-url="]).args(cas.flags("", &cas.kept));
    command.args([format!("--listen-addr={address}"), format!("--endpoints=https://{}", member.client)]);
    for (flag, path) in
        [("--cacert", member_ca), ("--cert", nameless.certificate.as_path()), ("--key", nameless.key.as_path())]
    {
        command.arg(flag).arg(path);
    }
    let mut proxy = Started::new(command)?;
    proxy.until("started gRPC proxy")?;
    Ok((proxy, address))
}

async fn connect(address: SocketAddr, certificate: &Issued) -> Result<Client> {
    Ok(Client::from_channel(pki::connect(address, Some(certificate)).await?))
}

fn put(value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: "key".into(), value: value.into(), ..Default::default() }
}

/// Waits for the server to close the connection, and returns what it has sent.
fn read_until_closed(mut stream: TlsStream) -> Result<String> {
    let mut received = Vec::new();
    let outcome = stream.read_to_end(&mut received);
    ensure!(!outcome.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the connection is still open");
    Ok(String::from_utf8_lossy(&received).into_owned())
}

/// Opens a connection of each protocol but gRPC. `ports` are those of metrics, Consul, xDS and ZooKeeper.
fn open_all(client: SocketAddr, ports: [SocketAddr; 4], certificate: &Issued) -> Result<Vec<TlsStream>> {
    const WEBSOCKET: [(&str, &str); 4] = [
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("Sec-WebSocket-Version", "13"),
    ];
    const WATCH: &str = r#"{"create_request": {"key": "a2V5"}}"#;
    let [metrics, consul, xds, zookeeper] = ports;
    let open = |address, method, path, headers: &[(&str, &str)], body| {
        let mut stream = pki::open(address, Some(certificate))?;
        Connection::new(&mut stream).call(method, path, headers, body)?;
        anyhow::Ok(stream)
    };
    let mut streams = vec![
        open(client, "POST", "/v3/watch", &[], WATCH)?,
        open(client, "GET", "/v3/watch", &WEBSOCKET, "")?,
        open(client, "POST", "/ui/api/Watch", &[("X-Conclave-Console", "1")], WATCH)?,
        open(metrics, "GET", "/version", &[], "")?,
        open(xds, "GET", "/", &[], "")?,
    ];

    let mut blocked = open(consul, "PUT", "/v1/kv/other", &[], "")?;
    Connection::new(&mut blocked).send("GET", "/v1/kv/key?index=1", &[], "")?;

    let mut handshake = Vec::new();
    Writer(&mut handshake).frame(|out| out.i32(0).i64(0).i32(i32::MAX).i64(0).buffer(Some(&[0; 16])).bool(false));
    let mut session = pki::open(zookeeper, Some(certificate))?;
    session.write_all(&handshake)?;
    session.read_exact(&mut [0; 4])?;

    streams.extend([blocked, session]);
    Ok(streams)
}

#[tokio::test]
async fn a_removed_ca_loses_its_connections_on_every_port() -> Result<()> {
    let cas = Authorities::new()?;
    let served = cas.new.issue("served", &CertOptions::default())?;
    let ((metrics, consul), (xds, zookeeper)) = (free_ports()?, free_ports()?);
    let mut flags = cas.flags("", &served);
    flags.extend(
        [("metrics", metrics), ("consul", consul), ("xds", xds)]
            .map(|(name, address)| format!("--listen-{name}-urls=https://{address}")),
    );
    flags.push(format!("--listen-zookeeper-urls=zks://{zookeeper}"));
    let server = secure(Kind::Conclave, flags)?;
    let (_proxy, proxy) = start_proxy(&server, &cas.new.file, &cas)?;

    let ports = [metrics, consul, xds, zookeeper];
    let _kept = eventually("every port", async || open_all(server.client, ports, &cas.kept)).await?;
    let leaked = open_all(server.client, ports, &cas.leaked)?;
    let mut grpc = Vec::new();
    for address in [server.client, proxy] {
        let kept_watch = Watches::open(&connect(address, &cas.kept).await?, &["key"]).await?;
        let client = connect(address, &cas.leaked).await?;
        grpc.push((kept_watch, Watches::open(&client, &["key"]).await?, client));
    }
    let mut writer = connect(server.client, &cas.kept).await?;

    // A renewal that went wrong must not keep the CA trusted.
    fs::write(&served.key, "not a key")?;
    cas.trust(&[&cas.new])?;
    ensure!(pki::get(server.client, "/health", Some(&cas.leaked)).is_err());
    delay(Duration::from_millis(2_100), "nothing may be delivered once the file is two seconds old").await;
    writer.kv.put(put("secret")).await?;
    Connection::new(pki::open(consul, Some(&cas.kept))?).call("PUT", "/v1/kv/key", &[], "secret")?;

    for (mut kept_watch, mut leaked_watch, mut client) in grpc {
        kept_watch.expect_value("secret").await?;
        ensure!(in_time("the end", leaked_watch.responses.message()).await?.is_err());
        ensure!(client.kv.put(put("forged")).await.is_err());
    }
    // One more is the connection for gRPC.
    let closed = leaked.len() + 1;
    for stream in leaked {
        let received = read_until_closed(stream)?;
        ensure!(!received.contains("c2VjcmV0"), "the secret was delivered: {received}");
    }
    eventually("a message for each connection", async || {
        ensure!(server.log().matches(CLOSING).count() == closed, "{}", server.log());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_renewal_a_broken_file_or_another_cas_removal_closes_nothing() -> Result<()> {
    let cas = Authorities::new()?;
    let served = cas.new.issue("served", &CertOptions::default())?;
    cas.trust(&[&cas.old])?;
    let server = secure(Kind::Conclave, cas.flags("", &served))?;
    let mut old_watch = Watches::open(&connect(server.client, &cas.leaked).await?, &["idle"]).await?;

    // The settled file does not have this client's CA yet.
    cas.trust(&[&cas.old, &cas.new])?;
    let mut client = connect(server.client, &cas.kept).await?;
    let mut watch = Watches::open(&client, &["key"]).await?;
    cas.new.issue("served", &CertOptions::default())?;

    let whole = fs::read(&cas.trusted)?;
    fs::write(&cas.trusted, &whole[..whole.len() - 100])?;
    delay(Duration::from_millis(2_100), "a file without an end must close nothing, however old it is").await;
    client.kv.put(put("while damaged")).await?;
    watch.expect_value("while damaged").await?;
    fs::remove_file(&cas.trusted)?;
    pki::get(server.client, "/health", Some(&cas.kept))?;

    // Cut after its first certificate, the file is valid. A handshake loads it.
    cas.trust(&[&cas.old])?;
    ensure!(pki::get(server.client, "/health", Some(&cas.kept)).is_err());
    client.kv.range(pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() }).await?;

    cas.trust(&[&cas.new])?;
    ensure!(in_time("the end", old_watch.responses.message()).await?.is_err());
    client.kv.put(put("afterwards")).await?;
    watch.expect_value("afterwards").await
}

#[test]
fn no_session_is_resumed() -> Result<()> {
    let cas = Authorities::new()?;
    let server = secure(Kind::Conclave, cas.flags("", &cas.kept))?;
    let pair = Pair { certificate: File::new("", &cas.leaked.certificate), key: File::new("", &cas.leaked.key) };

    for versions in [TlsVersions::Only12, TlsVersions::Only13] {
        let mut config = client_config(&TlsFlags { versions, ..TlsFlags::default() }, &TrustPolicy::Any, Some(&pair))?;
        config.resumption = Resumption::default();
        let config = Arc::new(config);
        for _ in 0..2 {
            let session = ClientConnection::new(Arc::clone(&config), server.client.ip().into())?;
            let mut stream = StreamOwned::new(session, connect_tcp(server.client, TIMEOUT)?);
            Connection::new(&mut stream).get("localhost", "/version")?.text()?;
            ensure!(stream.conn.handshake_kind() != Some(HandshakeKind::Resumed), "{versions:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_proxy_leaves_a_member_whose_ca_is_removed() -> Result<()> {
    let cas = Authorities::new()?;
    let server = secure(Kind::Conclave, cas.flags("", &cas.leaked))?;
    let member_cas = cas.dir.path().join("members.pem");
    fs::copy(&cas.trusted, &member_cas)?;
    let (mut proxy, address) = start_proxy(&server, &member_cas, &cas)?;
    let mut client = connect(address, &cas.kept).await?;
    client.kv.put(put("before")).await?;

    fs::copy(&cas.new.file, &member_cas)?;
    proxy.until(CLOSING)?;
    ensure!(client.kv.put(put("secret")).await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_member_of_a_removed_ca_receives_nothing_more() -> Result<()> {
    let cas = Authorities::new()?;
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.secure(&cas.new, &cas.kept);
    cluster.flags.extend(cas.flags("peer-", &cas.kept));
    cluster.members[2].flags.extend(cas.flags("peer-", &cas.leaked));
    cluster.start_members(&[0, 1, 2])?;
    cluster.leader().await?;

    // That member itself has no reason to close anything.
    cas.trust(&[&cas.new])?;
    eventually("the loss of the leader", async || {
        ensure!(cluster.status(2).await?.leader == 0);
        Ok(())
    })
    .await?;
    eventually("a write", async || Ok(cluster.client(0).await?.kv.put(put("secret")).await?)).await?;
    let read = pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    ensure!(cluster.client(2).await?.kv.range(read).await?.into_inner().count == 0);
    Ok(())
}

#[tokio::test]
async fn a_change_of_ca_costs_renewed_members_and_clients_no_lock() -> Result<()> {
    let cas = Authorities::new()?;
    let members = cas.old.issue("members", &CertOptions::default())?;
    let app = cas.old.issue("app", &CertOptions::default())?;
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.secure(&cas.old, &members);
    cluster.flags.extend(["", "peer-"].into_iter().flat_map(|prefix| cas.flags(prefix, &members)));
    cluster.start_members(&[0, 1, 2])?;

    let options = Options::new(cluster.urls()).mutual_tls_from_pem(&cas.trusted, &app.certificate, &app.key)?;
    let client = options.deadline(TIMEOUT).connect().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let lock = session.mutex("first").lock().await?;

    for name in ["members", "app"] {
        cas.new.issue(name, &CertOptions::default())?;
    }
    cas.trust(&[&cas.new])?;
    eventually("the end of the old connections", async || {
        ensure!(cluster.logs().contains(CLOSING));
        Ok(())
    })
    .await?;

    // This needs the resumed session, and a quorum that has reconnected.
    let second = in_time("the second lock", session.mutex("second").lock()).await??;
    ensure!(lock.is_protected() && second.is_protected(), "{}", cluster.logs());
    Ok(())
}
