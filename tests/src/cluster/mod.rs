//! The process harness: a cluster of real members, with an optional fault-injecting proxy in front of each.
//!
//! This file starts, stops and observes members. `membership` adds and removes them.
//!
//! [`Cluster::enter`] brings a cluster into a `situation`. A test then reaches it as its administrator or its application
//! (`access`), writes and checks its kinds of data (`records`), and disturbs and heals it (`conditions`).

mod access;
mod conditions;
mod membership;
mod previous_release;
mod records;
mod situation;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_wire::etcdserverpb as pb;

use crate::{
    chaos::final_checks::wait_serving,
    client::{Client, Endpoint, TIMEOUT},
    etcdctl::Bare,
    pki::{CertificateAuthority, Issued},
    process::{Kind, Options, Role, Server, Tracer, free_ports, metric},
    proxy::Proxy,
};
pub use access::{APP, FORBIDDEN_KEY, NAMELESS, PASSWORD};
pub use records::Record;
pub use situation::ELECTION_TIMEOUT;
use situation::Setting;

/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_PAUSE: Duration = Duration::from_millis(200);
/// How long a member that must exit may keep running.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Flags for every member, including those that are added later.
    pub flags: Vec<String>,
    seed: u64,
    is_proxied: bool,
    setting: Setting,
    dir: PathBuf,
    /// Declared last, so that the members are killed before their files are removed.
    temporary: Option<tempfile::TempDir>,
}

/// A member and its command line.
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
    /// The value of `--initial-cluster`.
    pub initial_cluster: String,
    /// Flags that override the cluster's.
    pub flags: Vec<String>,
    /// Overrides the default executable.
    pub program: Option<PathBuf>,
    /// Optional command prefix.
    pub under: Vec<String>,
    /// Optional log file.
    pub log: Option<PathBuf>,
    zookeeper: Option<SocketAddr>,
    root_certificate: Option<PathBuf>,
    /// Declared before `server`, because a traced process cannot be reaped.
    stalled_apply: Option<Tracer>,
    /// `None` if not running.
    pub server: Option<Server>,
}

impl MemberAddresses {
    /// Chooses free loopback ports.
    ///
    /// # Errors
    /// Fails if no ports are free.
    pub fn free() -> Result<Self> {
        let (client, peer) = free_ports()?;
        Ok(Self { client, peer, under: Vec::new() })
    }
}

impl Member {
    /// Returns the client URL. It includes the administrator's certificate if the situation requires one.
    #[must_use]
    pub fn url(&self) -> String {
        self.endpoint().url()
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint {
            is_tls: self.scheme == "https",
            address: self.client.to_string(),
            login: None,
            certificate: self.root_certificate.clone(),
        }
    }

    /// Returns the advertised peer URL.
    #[must_use]
    pub fn peer_url(&self) -> String {
        format!("{}://{}", self.scheme, self.advertise)
    }

    fn role(&self) -> Role {
        Role {
            name: self.name.clone(),
            initial: self.initial_cluster.clone(),
            advertise: self.advertise,
            scheme: self.scheme,
        }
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
        let mut cluster = Self {
            members: Vec::new(),
            kind: layout.kind,
            flags: layout.flags.clone(),
            seed: layout.seed,
            is_proxied: layout.addresses.is_empty(),
            dir,
            temporary,
            setting: Setting::default(),
        };
        for n in 0..layout.size {
            cluster.plan_member_at(layout.addresses.get(n).cloned().map_or_else(MemberAddresses::free, Ok)?)?;
        }

        let initial_cluster = cluster.initial_cluster(0..layout.size);
        cluster.members.iter_mut().for_each(|member| member.initial_cluster.clone_from(&initial_cluster));
        Ok(cluster)
    }

    /// Configures another member without adding or starting it, and returns its index.
    ///
    /// # Errors
    /// Fails if no ports are free.
    pub fn plan_member(&mut self) -> Result<usize> {
        self.plan_member_at(MemberAddresses::free()?)
    }

    fn plan_member_at(&mut self, addresses: MemberAddresses) -> Result<usize> {
        let n = self.members.len();
        let name = format!("m{}", n + 1);
        let proxy = Proxy::start(self.seed + n as u64)?;
        proxy.set_target(addresses.peer);

        self.members.push(Member {
            client: addresses.client,
            peer: addresses.peer,
            data_dir: self.dir.join(&name),
            advertise: if self.is_proxied { proxy.address } else { addresses.peer },
            proxy,
            scheme: self.members.first().map_or("http", |first| first.scheme),
            initial_cluster: String::new(),
            flags: Vec::new(),
            program: None,
            under: addresses.under,
            log: Some(self.dir.join(format!("{name}.log"))),
            zookeeper: None,
            root_certificate: None,
            stalled_apply: None,
            server: None,
            name,
        });
        self.members[n].initial_cluster = self.initial_cluster([n]);
        Ok(n)
    }

    /// Returns the value of `--initial-cluster` that lists these members.
    pub fn initial_cluster(&self, which: impl IntoIterator<Item = usize>) -> String {
        let entry = |n: usize| format!("{}={}", self.members[n].name, self.members[n].peer_url());
        which.into_iter().map(entry).collect::<Vec<_>>().join(",")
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

    /// Starts a cluster without proxies, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if a member does not start.
    pub fn unproxied(kind: Kind, size: usize, flags: Vec<String>) -> Result<Self> {
        let addresses = (0..size).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
        let mut cluster = Self::configure(&Layout { kind, size, seed: 0, flags, dir: None, addresses })?;
        cluster.start_members(&(0..size).collect::<Vec<_>>())?;
        Ok(cluster)
    }

    /// Like [`Self::unproxied`], but also waits until all members are listed by name and agree on a leader. Members that
    /// are added later do not inherit `flags`.
    ///
    /// # Errors
    /// Fails if a member does not start, or no leader is elected.
    pub async fn bootstrap(kind: Kind, size: usize, flags: &[&str]) -> Result<Self> {
        let mut cluster = Self::unproxied(kind, size, flags.iter().map(ToString::to_string).collect())?;
        let flags = std::mem::take(&mut cluster.flags);
        for n in 0..size {
            cluster.members[n].flags.clone_from(&flags);
            cluster.has_started(0, n).await?;
        }
        cluster.leader().await?;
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
        for member in &mut self.members {
            member.scheme = "https";
            member.initial_cluster = member.initial_cluster.replace("http://", "https://");
        }
    }

    /// Returns the directory that holds the members' data and logs.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Kills the members, but keeps their data and logs in the returned directory.
    #[must_use]
    pub fn keep(self) -> PathBuf {
        self.temporary.map_or(self.dir, tempfile::TempDir::keep)
    }

    fn options(&self, n: usize) -> Options {
        let member = &self.members[n];
        let mut flags = self.flags.clone();
        if self.kind == Kind::Conclave {
            flags.extend_from_slice(&self.setting.conclave_flags);
            flags.extend(member.zookeeper.map(|address| format!("--listen-zookeeper-urls=zk://{address}")));
        }
        flags.extend_from_slice(&member.flags);
        Options {
            flags,
            program: member.program.clone(),
            data_dir: Some(member.data_dir.clone()),
            addresses: Some((member.client, member.peer)),
            cluster: Some(member.role()),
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

    /// Starts a member and waits until it is ready, without blocking the runtime.
    ///
    /// # Errors
    /// Fails with its log if it does not start.
    pub async fn start_member(&mut self, n: usize) -> Result<()> {
        let kind = self.kind;
        let options = self.options(n);
        self.members[n].server = Some(tokio::task::spawn_blocking(move || Server::start(kind, &options)).await??);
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
        command.args(member.role().flags(&member.data_dir, member.client, member.peer));
        command.args(&self.flags);
        Ok(command)
    }

    /// Kills a member if it is running.
    ///
    /// # Errors
    /// Fails if it cannot be reaped.
    pub fn kill(&mut self, n: usize) -> Result<()> {
        let Some(mut server) = self.members[n].server.take() else { return Ok(()) };
        if let Some(_tracer) = self.members[n].stalled_apply.take() {
            // Otherwise the member would catch up when the tracer lets go.
            server.pause(true)?;
        }
        server.kill()
    }

    /// Stops a member with SIGTERM.
    ///
    /// # Errors
    /// Fails unless it exits cleanly.
    pub async fn stop(&mut self, n: usize) -> Result<()> {
        self.members[n].stalled_apply = None;
        let mut server = self.members[n].server.take().context("the member is not running")?;
        // Do not block this runtime: the member waits for it to close connections.
        tokio::task::spawn_blocking(move || {
            ensure!(server.stop()?.success(), "unclean exit: {}", server.log());
            Ok(())
        })
        .await?
    }

    /// Waits for a member to exit by itself.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn ended(&mut self, n: usize) -> Result<(ExitStatus, String)> {
        let mut server = self.members[n].server.take().context("the member is not running")?;
        let until = Instant::now() + EXIT_TIMEOUT;
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        while Instant::now() < until {
            if let Some(status) = server.ended()? {
                return Ok((status, server.log()));
            }
            ticker.tick().await;
        }
        bail!("{} is still running\n{}", self.members[n].name, server.log())
    }

    /// Waits until the log of member `n` contains `text`.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_log(&self, n: usize, text: &str) -> Result<()> {
        self.server(n)?.wait_for_log(text).await
    }

    /// Starts those of these members that are not running, and waits until each answers a linearizable read.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn resume(&mut self, which: impl IntoIterator<Item = usize> + Clone) -> Result<()> {
        for n in which.clone() {
            if self.members[n].server.is_none() {
                self.spawn(n)?;
            }
        }
        for n in which {
            let member = &mut self.members[n];
            if let Err(error) = wait_serving(&member.url()).await {
                let server = member.server.as_mut().context("the member is not running")?;
                let state = server.ended()?.map_or_else(|| "still running".to_owned(), |status| status.to_string());
                return Err(error.context(format!("{} does not serve ({state}):\n{}", member.name, server.log())));
            }
        }
        Ok(())
    }

    /// Returns a member's process.
    ///
    /// # Errors
    /// Fails if it is not running.
    pub fn server(&self, n: usize) -> Result<&Server> {
        self.members[n].server.as_ref().context("the member is not running")
    }

    /// Returns a member's status.
    ///
    /// # Errors
    /// Fails if the member does not respond.
    pub async fn status(&self, n: usize) -> Result<pb::StatusResponse> {
        Ok(self.client(n).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner())
    }

    /// A client of one member.
    ///
    /// # Errors
    /// Fails if the member does not respond.
    pub async fn client(&self, n: usize) -> Result<Client> {
        Client::connect(&self.members[n].url()).await
    }

    /// Runs etcdctl and returns its output.
    ///
    /// # Errors
    /// Fails if etcdctl fails.
    pub fn ctl(&self, n: usize, args: &[&str]) -> Result<String> {
        Bare::new(self.members[n].client).succeed(args, "")
    }

    /// Like [`Self::ctl`], for `conclavectl`.
    pub fn run_conclavectl(&self, n: usize, args: &[&str]) -> Result<String> {
        Bare::conclavectl(self.members[n].client)?.succeed(args, "")
    }

    /// Runs etcdctl and returns its error lines.
    ///
    /// # Errors
    /// Fails if etcdctl succeeds.
    pub fn rejected(&self, n: usize, args: &[&str]) -> Result<String> {
        let printed = Bare::new(self.members[n].client).run(args, "")?;
        ensure!(!printed.success, "etcdctl {} succeeded: {printed:#?}", args.join(" "));
        Ok(printed.errors.join("\n"))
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
    eventually_within(TIMEOUT, description, check).await
}

/// Like [`eventually`], with the given timeout.
pub async fn eventually_within<T>(
    timeout: Duration,
    description: &str,
    check: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let until = tokio::time::Instant::now() + timeout;
    let (mut ticker, mut last) = (tokio::time::interval(POLL_INTERVAL), anyhow::anyhow!("no response"));
    loop {
        ticker.tick().await;
        let started = Instant::now();
        match tokio::time::timeout_at(until, check()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) if tokio::time::Instant::now() < until => last = error,
            Ok(Err(error)) => return Err(error.context(format!("no {description}"))),
            // The previous error is more useful than the timeout.
            Err(_) => return Err(last.context(format!("no {description}"))),
        }
        ticker.reset_after(pause_after(started.elapsed()));
    }
}

/// Returns the pause after a failed check that took this long. Without it, a check that starts a program would keep a
/// core busy.
pub(crate) fn pause_after(check: Duration) -> Duration {
    (2 * check).clamp(POLL_INTERVAL, MAX_POLL_PAUSE)
}
