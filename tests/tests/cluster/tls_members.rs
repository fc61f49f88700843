//! Checks that members using peer TLS elect, replicate and recover normally, and reject untrusted peers.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use anyhow::{Context, Result, ensure};
use conclave_net::tls::{TlsFlags, TrustPolicy, client_config};
use conclave_tests::{
    client::{Client, TIMEOUT, connect_tcp},
    cluster::{Cluster, eventually, wait_converged},
    drop_in::Started,
    pki::{CertOptions, CertificateAuthority, Issued},
    process::{Kind, Options, Server, free_ports},
    secured::TestCerts,
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;
use rcgen::ExtendedKeyUsagePurpose::ClientAuth;
use rustls::{ClientConnection, pki_types::ServerName};

/// Three members on loopback, each with its own extra flags.
struct Three {
    addresses: [(SocketAddr, SocketAddr); 3],
    flags: [Vec<String>; 3],
    running: [Option<Server>; 3],
    /// Declared last, so that the members are killed before their files are removed.
    dir: tempfile::TempDir,
}

fn pair(issued: &Issued) -> [String; 2] {
    [format!("--peer-cert-file={}", issued.certificate.display()), format!("--peer-key-file={}", issued.key.display())]
}

fn trust_flags(ca: &Path) -> [String; 2] {
    ["--peer-client-cert-auth".to_owned(), format!("--peer-trusted-ca-file={}", ca.display())]
}

impl Three {
    fn plan(flags: [Vec<String>; 3], dir: tempfile::TempDir) -> Result<Self> {
        Ok(Self { addresses: [free_ports()?, free_ports()?, free_ports()?], dir, flags, running: [None, None, None] })
    }

    /// Starts a member without waiting for it.
    fn spawn(&mut self, n: usize) -> Result<()> {
        let url = |n: usize| format!("m{n}=https://{}", self.addresses[n].1);
        let (initial, peer) = ([url(0), url(1), url(2)].join(","), self.addresses[n].1);
        let mut flags = vec![format!("--name=m{n}"), format!("--initial-cluster={initial}")];
        flags.extend(
            ["listen", "initial-advertise"].map(|description| format!("--{description}-peer-urls=https://{peer}")),
        );
        flags.extend(self.flags[n].iter().cloned());
        let data_dir = Some(self.dir.path().join(format!("m{n}")));
        let options = Options { flags, data_dir, addresses: Some(self.addresses[n]), ..Options::default() };
        self.running[n] = Some(Server::spawn(Kind::Conclave, &options)?);
        Ok(())
    }

    fn url(&self, n: usize) -> String {
        format!("http://{}", self.addresses[n].0)
    }

    fn logs(&self) -> String {
        self.running.iter().flatten().map(|server| format!("{}\n\n", server.log())).collect()
    }

    /// Puts through this member, which requires a connected majority.
    async fn put(&self, n: usize, value: &str) -> Result<()> {
        let put = async || {
            let mut client = Client::connect(&self.url(n)).await?;
            let request = pb::PutRequest { key: "k".into(), value: value.to_owned().into(), ..Default::default() };
            client.kv.put(request).await?;
            Ok(())
        };
        eventually("put", put).await.with_context(|| self.logs())
    }

    async fn wait_converged(&self) -> Result<()> {
        wait_converged(&[self.url(0), self.url(1), self.url(2)]).await.with_context(|| self.logs())?;
        Ok(())
    }

    async fn leader(&self) -> Result<usize> {
        for n in 0..3 {
            let mut client = Client::connect(&self.url(n)).await?;
            let status = client.maintenance.status(pb::StatusRequest {}).await?.into_inner();
            if status.header.context("missing header")?.member_id == status.leader {
                return Ok(n);
            }
        }
        anyhow::bail!("no member is the leader\n{}", self.logs())
    }
}

/// Elects, replicates, kills the leader and restarts it.
async fn survive_loss(mut three: Three) -> Result<()> {
    (0..3).try_for_each(|n| three.spawn(n))?;
    three.put(0, "1").await?;
    three.wait_converged().await?;
    let leader = three.leader().await?;
    three.running[leader].take().context("the member is not running")?.kill()?;
    three.put((leader + 1) % 3, "2").await?;
    three.spawn(leader)?;
    three.put(leader, "3").await?;
    three.wait_converged().await?;
    Ok(())
}

#[tokio::test]
async fn a_cluster_works_with_certificates_from_one_ca() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let flags = |n: usize| -> Result<Vec<String>> {
        let issued =
            ca.issue(&format!("member{n}"), &CertOptions { common_name: "member", ..CertOptions::default() })?;
        // The outgoing certificate is for client use only and names a different host.
        let options = CertOptions {
            common_name: "member",
            hosts: vec!["10.1.2.3"],
            usages: vec![ClientAuth],
            ..CertOptions::default()
        };
        let outgoing = ca.issue(&format!("outgoing{n}"), &options)?;
        let more = [
            "--peer-cert-allowed-cn=somebody,member".to_owned(),
            "--peer-skip-client-san-verification".to_owned(),
            format!("--peer-client-cert-file={}", outgoing.certificate.display()),
            format!("--peer-client-key-file={}", outgoing.key.display()),
        ];
        Ok(pair(&issued).into_iter().chain(trust_flags(&ca.file)).chain(more).collect())
    };
    let flags = [flags(0)?, flags(1)?, flags(2)?];
    survive_loss(Three::plan(flags, dir)?).await
}

#[tokio::test]
async fn a_cluster_works_with_self_signed_certificates() -> Result<()> {
    let auto = || vec!["--peer-auto-tls".to_owned()];
    survive_loss(Three::plan([auto(), auto(), auto()], tempfile::tempdir()?)?).await
}

/// Peers reject a certificate from another CA or for another host. They accept the member without a restart once it has
/// a valid one.
#[tokio::test]
async fn a_member_with_a_wrong_certificate_is_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let untrusted = CertificateAuthority::new(dir.path(), "stranger", (-1, 30))?;
    let good = ca.issue("good", &CertOptions::default())?;
    let odd = ca.issue("odd", &CertOptions::default())?;
    let flags = |issued: &Issued| pair(issued).into_iter().chain(trust_flags(&ca.file)).collect::<Vec<_>>();
    let mut three = Three::plan([flags(&good), flags(&good), flags(&odd)], dir)?;
    (0..3).try_for_each(|n| three.spawn(n))?;
    three.put(2, "1").await?;
    let elsewhere = CertOptions { hosts: vec!["10.1.2.3"], ..CertOptions::default() };
    for (issuer, options, reason) in
        [(&untrusted, CertOptions::default(), "UnknownIssuer"), (&ca, elsewhere, "not 127.0.0.1")]
    {
        three.running[2].take().context("the member is not running")?.kill()?;
        issuer.issue("odd", &options)?;
        three.spawn(2)?;
        three.put(0, "2").await?;
        let rejected = async || {
            let logs = three.logs();
            let mut lines = logs.lines().filter(|line| line.contains("rejected connection on peer endpoint"));
            ensure!(lines.any(|line| line.contains(reason)), "{reason}: {logs}");
            Ok(())
        };
        eventually("logged rejection", rejected).await?;
    }
    ca.issue("odd", &CertOptions::default())?;
    three.put(2, "3").await?;
    three.wait_converged().await
}

/// Starts and abandons handshakes as fast as members respond, until dropped.
struct Flood {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
}

impl Flood {
    /// Reuses one ClientHello, which costs the sender nothing and the member a signature.
    fn start(members: Vec<SocketAddr>) -> Result<Self> {
        let config = client_config(&TlsFlags::default(), &TrustPolicy::Any, None).map_err(anyhow::Error::msg)?;
        let mut words = Vec::new();
        ClientConnection::new(Arc::new(config), ServerName::try_from("localhost")?)?.write_tls(&mut words)?;
        let flood = Self { stop: Arc::default(), acknowledged: Arc::default() };
        for member in members {
            for _ in 0..4 {
                let (stop, responded, words) =
                    (Arc::clone(&flood.stop), Arc::clone(&flood.acknowledged), words.clone());
                thread::spawn(move || {
                    while !stop.load(Relaxed) {
                        let begin = || -> std::io::Result<()> {
                            let mut stream = connect_tcp(member, TIMEOUT)?;
                            stream.write_all(&words)?;
                            stream.read_exact(&mut [0; 5])
                        };
                        responded.fetch_add(usize::from(begin().is_ok()), Relaxed);
                    }
                });
            }
        }
        Ok(flood)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
    }
}

/// Unauthenticated handshakes must not delay heartbeats or entries.
#[tokio::test]
async fn a_handshake_flood_does_not_disturb_replication() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let issued = ca.issue("member", &CertOptions::default())?;
    let flags = || pair(&issued).into_iter().chain(trust_flags(&ca.file)).collect::<Vec<_>>();
    let mut three = Three::plan([flags(), flags(), flags()], dir)?;
    (0..3).try_for_each(|n| three.spawn(n))?;
    three.put(0, "1").await?;
    three.wait_converged().await?;
    let is_leader = async || -> Result<(usize, u64)> {
        let leader = three.leader().await?;
        let mut client = Client::connect(&three.url(leader)).await?;
        Ok((leader, client.maintenance.status(pb::StatusRequest {}).await?.into_inner().raft_term))
    };
    let before = is_leader().await?;
    let flood = Flood::start(three.addresses.iter().map(|(_, peer)| *peer).collect())?;
    let writers = Writers::start((0..3).map(|n| three.url(n)).collect(), 8, "flood");
    while flood.acknowledged.load(Relaxed) < 5_000 {
        writers.more(100).await?;
    }
    // Idle connections fill the handshake slots, which connected members do not need.
    let silent: Vec<_> =
        three.addresses.iter().flat_map(|(_, peer)| (0..300).map(move |_| TcpStream::connect(peer))).collect();
    writers.more(500).await?;
    let written = writers.stop()?;
    ensure!(is_leader().await? == before, "leadership moved\n{}", three.logs());
    ensure!(written.failures.is_empty(), "{:?}\n{}", written.failures, three.logs());
    drop((flood, silent));
    three.wait_converged().await
}

#[test]
fn members_that_reject_each_others_names_log_both_reasons() -> Result<()> {
    let certs = TestCerts::new()?;
    let mut cluster = Cluster::plan(Kind::Conclave, 2, 1)?;
    cluster.secure(&certs.ca, &certs.good);
    let start = |n| {
        let mut command = cluster.command(n)?;
        command.arg("--peer-cert-allowed-cn=another");
        Started::new(command)
    };
    let mut dialer = start(0)?;
    let mut listener = start(1)?;

    let dialed = dialer.until("remote error: tls: bad certificate")?;
    ensure!(dialed.contains("each member rejects the other's certificate"), "{dialed}");
    let accepted = listener.until("rejected connection on peer endpoint")?;
    ensure!(accepted.contains("invalid peer certificate: client certificate authentication failed"), "{accepted}");
    Ok(())
}
