//! A cluster of real processes on loopback, with a fault-injecting proxy for each member.

use std::{net::SocketAddr, path::PathBuf, process::Command, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_wire::etcdserverpb as pb;

use crate::{
    client::{Client, TIMEOUT},
    pki::{CertificateAuthority, Issued},
    process::{Kind, Options, Role, Server, free_ports, metric},
    proxy::Proxy,
};

/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How a cluster is laid out.
#[derive(Clone, Debug)]
pub struct Layout {
    pub kind: Kind,
    pub size: usize,
    /// Seed for the proxies.
    pub seed: u64,
    /// Flags for every member.
    pub flags: Vec<String>,
    /// Persistent directory for data and logs. If `None`, they are temporary.
    pub dir: Option<PathBuf>,
    /// Member addresses. If empty, members use loopback and proxies.
    pub addresses: Vec<MemberAddresses>,
}

/// A member's addresses and command prefix.
#[derive(Clone, Debug)]
pub struct MemberAddresses {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub under: Vec<String>,
}

/// The members of one cluster, running or not.
#[derive(Debug)]
pub struct Cluster {
    pub members: Vec<Member>,
    pub kind: Kind,
    flags: Vec<String>,
    initial: String,
    _dir: Option<tempfile::TempDir>,
}

#[derive(Debug)]
pub struct Member {
    pub name: String,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data_dir: PathBuf,
    /// Advertised peer address: the proxy's or the member's own.
    pub advertise: SocketAddr,
    pub proxy: Proxy,
    /// Scheme of the client and peer URLs.
    pub scheme: &'static str,
    /// Flags that override the cluster's.
    pub flags: Vec<String>,
    /// Overrides the default executable.
    pub program: Option<PathBuf>,
    /// Optional command prefix.
    pub under: Vec<String>,
    /// Optional log file.
    pub log: Option<PathBuf>,
    /// `None` if not running.
    pub server: Option<Server>,
}

impl Member {
    #[must_use]
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.client)
    }
}

impl Cluster {
    /// Chooses ports and directories without starting members.
    ///
    /// # Errors
    /// Fails if no ports are free.
    pub fn plan(kind: Kind, size: usize, seed: u64) -> Result<Self> {
        let (flags, dir, addresses) = Default::default();
        Self::configure(&Layout { kind, size, seed, flags, dir, addresses })
    }

    /// Creates a cluster from `layout` without starting members.
    ///
    /// # Errors
    /// Fails if no ports are free.
    pub fn configure(layout: &Layout) -> Result<Self> {
        let (dir, temporary) = match &layout.dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let dir = tempfile::Builder::new().prefix("conclave-cluster-").tempdir()?;
                (dir.path().to_owned(), Some(dir))
            }
        };
        let member = |n: usize| -> Result<Member> {
            let proxy = Proxy::start(layout.seed + n as u64)?;
            let (client, peer, advertise, under) = match layout.addresses.get(n) {
                Some(addresses) => (addresses.client, addresses.peer, addresses.peer, addresses.under.clone()),
                None => {
                    let (client, peer) = free_ports()?;
                    proxy.set_target(peer);
                    (client, peer, proxy.address, Vec::new())
                }
            };
            let name = format!("m{}", n + 1);
            let log = layout.dir.as_ref().map(|dir| dir.join(format!("{name}.log")));
            let data_dir = dir.join(&name);
            let (scheme, flags, program) = ("http", Vec::new(), None);
            Ok(Member {
                name,
                client,
                peer,
                data_dir,
                advertise,
                proxy,
                scheme,
                flags,
                program,
                under,
                log,
                server: None,
            })
        };
        let members = (0..layout.size).map(member).collect::<Result<Vec<_>>>()?;
        let entry = |member: &Member| format!("{}=http://{}", member.name, member.advertise);
        let initial = members.iter().map(entry).collect::<Vec<_>>().join(",");
        Ok(Self { members, kind: layout.kind, flags: layout.flags.clone(), initial, _dir: temporary })
    }

    /// Starts a cluster and waits until it is ready.
    ///
    /// # Errors
    /// Fails with the log of a member that does not start.
    pub fn start(kind: Kind, size: usize, seed: u64) -> Result<Self> {
        let all: Vec<_> = (0..size).collect();
        // Another process may take a port before it is bound; retry with new ports.
        let mut last = None;
        for _ in 0..3 {
            let mut cluster = Self::plan(kind, size, seed)?;
            match cluster.start_members(&all) {
                Ok(()) => return Ok(cluster),
                Err(e) if format!("{e:#}").to_lowercase().contains("address already in use") => last = Some(e),
                Err(e) => return Err(e),
            }
        }
        Err(last.expect("each failed attempt stored its error"))
    }

    /// Starts a cluster without proxies, for benchmarks.
    ///
    /// # Errors
    /// Fails if a member does not start.
    pub fn unproxied(kind: Kind, size: usize, flags: Vec<String>) -> Result<Self> {
        let addresses = |_| {
            let (client, peer) = free_ports()?;
            Ok(MemberAddresses { client, peer, under: Vec::new() })
        };
        let places = (0..size).map(addresses).collect::<Result<Vec<_>>>()?;
        let mut cluster = Self::configure(&Layout { kind, size, seed: 0, flags, dir: None, addresses: places })?;
        cluster.start_members(&(0..size).collect::<Vec<_>>())?;
        Ok(cluster)
    }

    /// Enables TLS on all ports, and mutual TLS between peers. Call before the first start.
    pub fn secure(&mut self, ca: &CertificateAuthority, cert: &Issued) {
        for side in ["", "peer-"] {
            self.flags.push(format!("--{side}cert-file={}", cert.certificate.display()));
            self.flags.push(format!("--{side}key-file={}", cert.key.display()));
        }
        self.flags.push("--peer-client-cert-auth".to_owned());
        self.flags.push(format!("--peer-trusted-ca-file={}", ca.file.display()));
        self.initial = self.initial.replace("http://", "https://");
        self.members.iter_mut().for_each(|member| member.scheme = "https");
    }

    fn role(&self, member: &Member) -> Role {
        Role {
            name: member.name.clone(),
            initial: self.initial.clone(),
            advertise: member.advertise,
            scheme: member.scheme,
        }
    }

    fn options(&self, n: usize) -> Options {
        let member = &self.members[n];
        Options {
            flags: [self.flags.clone(), member.flags.clone()].concat(),
            program: member.program.clone(),
            data_dir: Some(member.data_dir.clone()),
            addresses: Some((member.client, member.peer)),
            cluster: Some(self.role(member)),
            under: member.under.clone(),
            log: member.log.clone(),
            ..Options::default()
        }
    }

    /// Starts a member without waiting, as it may need others to become ready.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn spawn(&mut self, n: usize) -> Result<()> {
        self.members[n].server = Some(Server::spawn(self.kind, &self.options(n))?);
        Ok(())
    }

    /// Starts these at the same time, and waits until they are ready.
    ///
    /// # Errors
    /// If one does not start.
    pub fn start_members(&mut self, which: &[usize]) -> Result<()> {
        let kind = self.kind;
        let starting: Vec<_> = which
            .iter()
            .map(|&n| {
                let options = self.options(n);
                (n, thread::spawn(move || Server::start(kind, &options)))
            })
            .collect();
        // Join all threads even after a failure, or a server would leak.
        let mut failed = Ok(());
        for (n, starting) in starting {
            match starting.join().expect("starting does not panic") {
                Ok(server) => self.members[n].server = Some(server),
                Err(error) => failed = Err(error.context(self.members[n].name.clone())),
            }
        }
        failed
    }

    /// The command that starts a member, for those that are expected to end.
    ///
    /// # Errors
    /// If the program cannot be built.
    pub fn command(&self, n: usize) -> Result<Command> {
        let member = &self.members[n];
        let mut command = Command::new(self.kind.program()?);
        command.args(self.role(member).flags(&member.data_dir, member.client, member.peer));
        command.args(&self.flags);
        Ok(command)
    }

    /// Kills a member.
    ///
    /// # Errors
    /// Fails if it is not running or cannot be reaped.
    pub fn kill(&mut self, n: usize) -> Result<()> {
        self.members[n].server.take().context("the member is not running")?.kill()
    }

    /// The last lines that each running member logged, for the message of a failure.
    #[must_use]
    pub fn logs(&self) -> String {
        let running = self.members.iter().filter_map(|member| Some((&member.name, member.server.as_ref()?)));
        running.map(|(name, server)| format!("{name}:\n{}\n", server.log())).collect()
    }

    /// Returns the running members' client URLs.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().filter(|member| member.server.is_some()).map(Member::url).collect()
    }

    /// Returns the leader's index once all running members agree.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn leader(&self) -> Result<usize> {
        eventually("agreement on a leader", async || {
            let mut found = Vec::new();
            for (n, member) in self.members.iter().enumerate().filter(|(_, member)| member.server.is_some()) {
                let status = Client::connect(&member.url()).await?.maintenance.status(pb::StatusRequest {}).await?;
                let status = status.into_inner();
                found.push((n, status.header.context("missing header")?.member_id, status.leader));
            }
            let leader = found.first().context("no member is running")?.2;
            ensure!(leader != 0 && found.iter().all(|(.., other)| *other == leader), "{found:?}");
            Ok(found.iter().find(|(_, id, _)| *id == leader).context("the leader is not running")?.0)
        })
        .await
    }

    /// Waits until every member has reached a feature level. A member can be ready before that.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_feature_level(&self, level: u32) -> Result<()> {
        eventually("agreement on the feature level", async || {
            for member in &self.members {
                let found = metric(member.client, "conclave_feature_level")?;
                ensure!(found >= f64::from(level), "{} is at level {found}", member.name);
            }
            Ok(())
        })
        .await
    }

    /// Waits until every running member has applied what is committed now, while writes go on.
    ///
    /// # Errors
    /// If one does not in time.
    pub async fn caught_up(&self) -> Result<()> {
        let mut committed = 0;
        for url in self.urls() {
            let status = Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner();
            committed = status.raft_index.max(committed);
        }
        eventually("members that caught up", async || {
            for url in self.urls() {
                let status = Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner();
                let applied = status.raft_applied_index;
                ensure!(applied >= committed, "{url} has applied {applied} of {committed}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until all running members hold the same key space, and checks that by its hash.
    ///
    /// # Errors
    /// Fails if they do not converge in time.
    pub async fn wait_converged(&self) -> Result<i64> {
        wait_converged(&self.urls()).await
    }
}

/// Waits until the members at these endpoints hold the same key space, and checks that by its hash.
///
/// # Errors
/// Fails if they do not converge in time.
pub async fn wait_converged(urls: &[String]) -> Result<i64> {
    eventually("agreement on the hash of the key space", async || {
        let mut found = Vec::new();
        for url in urls {
            let mut client = Client::connect(url).await?;
            let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
            found.push((hash.hash_revision, hash.hash));
        }
        ensure!(found.windows(2).all(|pair| pair[0] == pair[1]), "{found:?}");
        Ok(found.first().context("no member is running")?.0)
    })
    .await
}

/// Retries `check` until it succeeds.
///
/// # Errors
/// Returns the last error on timeout.
pub async fn eventually<T>(description: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let until = tokio::time::Instant::now() + TIMEOUT;
    let (mut ticker, mut last) = (tokio::time::interval(POLL_INTERVAL), anyhow::anyhow!("no response"));
    loop {
        ticker.tick().await;
        match tokio::time::timeout_at(until, check()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) if tokio::time::Instant::now() < until => last = error,
            Ok(Err(error)) => return Err(error.context(format!("no {description}"))),
            // The previous error is more useful than the timeout.
            Err(_) => return Err(last.context(format!("no {description}"))),
        }
    }
}
