//! A test cluster whose membership can change.

use std::{
    net::SocketAddr,
    path::PathBuf,
    process::ExitStatus,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_wire::etcdserverpb as pb;

use crate::{
    client::Client,
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Role, Server, free_ports},
};

/// A member and its command line, running or not.
#[derive(Debug)]
pub struct Member {
    pub name: String,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data_dir: PathBuf,
    pub options: Options,
    pub server: Option<Server>,
}

/// A cluster whose membership can change.
#[derive(Debug)]
pub struct DynamicCluster {
    kind: Kind,
    pub members: Vec<Member>,
    /// Declared last, so that the members are killed before their files are removed.
    dir: tempfile::TempDir,
}

impl DynamicCluster {
    /// Starts a single-member cluster and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the member does not start.
    pub fn begin(kind: Kind, flags: &[&str]) -> Result<Self> {
        let mut growing = Self { kind, dir: tempfile::tempdir()?, members: Vec::new() };
        let (client, peer) = free_ports()?;
        growing.plan("m1", client, peer, &format!("m1=http://{peer}"), flags);
        growing.start(0)?;
        Ok(growing)
    }

    /// Bootstraps a cluster of `size` members, and waits until all are ready and listed by name.
    ///
    /// # Errors
    /// Fails if no leader is elected.
    pub async fn found(kind: Kind, size: usize, flags: &[&str]) -> Result<Self> {
        let mut growing = Self { kind, dir: tempfile::tempdir()?, members: Vec::new() };
        let addresses = (0..size).map(|_| free_ports()).collect::<Result<Vec<_>>>()?;
        let entries = addresses.iter().enumerate().map(|(n, (_, peer))| format!("m{}=http://{peer}", n + 1));
        let initial = entries.collect::<Vec<_>>().join(",");
        for (n, (client, peer)) in addresses.into_iter().enumerate() {
            growing.plan(&format!("m{}", n + 1), client, peer, &initial, flags);
            growing.spawn(n)?;
        }
        growing.members.iter_mut().flat_map(|member| &mut member.server).try_for_each(Server::wait_until_ready)?;
        for n in 0..size {
            growing.has_started(0, n).await?;
        }
        growing.leader().await?;
        Ok(growing)
    }

    /// Configures another member without starting it.
    pub fn plan(&mut self, name: &str, client: SocketAddr, peer: SocketAddr, initial: &str, flags: &[&str]) {
        let data_dir = self.dir.path().join(name);
        let role = Role { name: name.to_owned(), initial: initial.to_owned(), advertise: peer, scheme: "http" };
        let options = Options {
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            data_dir: Some(data_dir.clone()),
            addresses: Some((client, peer)),
            cluster: Some(role),
            log: Some(self.dir.path().join(format!("{name}.log"))),
            ..Options::default()
        };
        self.members.push(Member { name: name.to_owned(), client, peer, data_dir, options, server: None });
    }

    /// Starts a member and waits until it is ready.
    ///
    /// # Errors
    /// Fails if it does not become ready.
    pub fn start(&mut self, n: usize) -> Result<()> {
        self.members[n].server = Some(Server::start(self.kind, &self.members[n].options)?);
        Ok(())
    }

    /// Starts a member without waiting.
    ///
    /// # Errors
    /// Fails if it cannot be spawned.
    pub fn spawn(&mut self, n: usize) -> Result<()> {
        self.members[n].server = Some(Server::spawn(self.kind, &self.members[n].options)?);
        Ok(())
    }

    /// Kills a member if it is running.
    ///
    /// # Errors
    /// Fails if it cannot be reaped.
    pub fn kill(&mut self, n: usize) -> Result<()> {
        self.members[n].server.take().map_or(Ok(()), |mut server| server.kill())
    }

    /// Kills the members but keeps their data and logs.
    #[must_use]
    pub fn keep(mut self) -> PathBuf {
        self.members.clear();
        self.dir.keep()
    }

    /// Finds a member's index in [`Self::members`] by its peer URL.
    #[must_use]
    pub fn index_of(&self, member: &pb::Member) -> Option<usize> {
        let url = member.peer_ur_ls.first()?;
        self.members.iter().position(|one| *url == format!("http://{}", one.peer))
    }

    /// Returns the leader's index once all running members agree.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn leader(&self) -> Result<usize> {
        eventually("agreement on a leader", async || {
            let mut found = Vec::new();
            for (n, member) in self.members.iter().enumerate().filter(|(_, member)| member.server.is_some()) {
                let url = format!("http://{}", member.client);
                let status = Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner();
                found.push((n, status.header.context("missing header")?.member_id, status.leader));
            }
            let leader = found.first().context("no member is running")?.2;
            ensure!(leader != 0 && found.iter().all(|(.., other)| *other == leader), "{found:?}");
            Ok(found.iter().find(|(_, id, _)| *id == leader).context("the leader is not running")?.0)
        })
        .await
    }

    /// A client of one member.
    ///
    /// # Errors
    /// Fails if the member does not respond.
    pub async fn client(&self, n: usize) -> Result<Client> {
        Client::connect(&format!("http://{}", self.members[n].client)).await
    }

    /// Runs etcdctl and returns its output.
    ///
    /// # Errors
    /// Fails if etcdctl fails.
    pub fn ctl(&self, n: usize, args: &[&str]) -> Result<String> {
        let printed = Bare::new(self.members[n].client).run(args, "")?;
        ensure!(printed.success, "etcdctl {}: {printed:#?}", args.join(" "));
        Ok(printed.out)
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

    /// Adds a member with etcdctl and starts it with the printed settings, as etcd documents.
    ///
    /// # Errors
    /// Fails if it cannot be added or spawned.
    pub async fn add(&mut self, through: usize, learner: bool) -> Result<usize> {
        let n = self.plan_added(through, learner).await?;
        self.spawn(n)?;
        Ok(n)
    }

    /// Adds a member with etcdctl without starting it.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn plan_added(&mut self, through: usize, learner: bool) -> Result<usize> {
        self.plan_added_by(&Bare::new(self.members[through].client), learner.then_some("--learner")).await
    }

    /// Adds a read replica with conclavectl without starting it.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn plan_read_replica(&mut self, through: usize) -> Result<usize> {
        let ctl = Bare::new(self.members[through].client).by(crate::process::conclavectl()?);
        self.plan_added_by(&ctl, Some("--read-replica")).await
    }

    async fn plan_added_by(&mut self, ctl: &Bare, role_flag: Option<&str>) -> Result<usize> {
        let (client, peer) = free_ports()?;
        let name = format!("m{}", self.members.len() + 1);
        let url = format!("--peer-urls=http://{peer}");
        let mut args = vec!["member", "add", &name, &url];
        args.extend(role_flag);
        // A change is rejected until the previous new member has been connected long enough.
        let printed = eventually("successful member add", async || {
            let printed = ctl.run(&args, "")?;
            ensure!(printed.success, "{}: {printed:#?}", args.join(" "));
            Ok(printed.out)
        })
        .await?;
        let initial = printed
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=\""))
            .and_then(|line| line.strip_suffix('"'))
            .with_context(|| printed.clone())?
            .to_owned();
        self.plan(&name, client, peer, &initial, &["--initial-cluster-state=existing"]);
        Ok(self.members.len() - 1)
    }

    /// Returns the member list from member `n`.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn table(&self, n: usize) -> Result<Vec<pb::Member>> {
        let url = format!("http://{}", self.members[n].client);
        let mut client = Client::connect(&url).await?;
        let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?;
        Ok(list.into_inner().members)
    }

    /// Returns the ID of the named member.
    ///
    /// # Errors
    /// Fails if it is not listed.
    pub async fn id(&self, n: usize, name: &str) -> Result<u64> {
        let table = self.table(n).await?;
        Ok(table.iter().find(|member| member.name == name).with_context(|| format!("{table:?}"))?.id)
    }

    /// Waits until a new member has published its name through the log.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn has_started(&self, n: usize, new_member: usize) -> Result<u64> {
        let started = eventually("running new member", async || self.id(n, &self.members[new_member].name).await).await;
        started.with_context(|| self.logs())
    }

    /// Removes a member with etcdctl, with retries.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn remove(&self, through: usize, id: u64) -> Result<()> {
        let hex = format!("{id:x}");
        let others = |n: &usize| *n != through && self.members[*n].server.is_some();
        let others: Vec<_> = (0..self.members.len()).filter(others).collect();
        eventually("successful member removal", async || {
            let Err(error) = self.ctl(through, &["member", "remove", &hex]) else { return Ok(()) };
            // A member that removes itself may exit before it responds.
            for other in &others {
                if self.table(*other).await.is_ok_and(|table| table.iter().all(|member| member.id != id)) {
                    return Ok(());
                }
            }
            Err(error)
        })
        .await
    }

    /// Waits for a member to exit by itself.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn ended(&mut self, n: usize) -> Result<(ExitStatus, String)> {
        let mut server = self.members[n].server.take().context("the member is not running")?;
        let until = Instant::now() + Duration::from_secs(60);
        let mut ticker = tokio::time::interval(Duration::from_millis(100));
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
        self.members[n].server.as_ref().context("the member is not running")?.wait_for_log(text).await
    }

    /// Returns the running members' client URLs.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        let running = self.members.iter().filter(|member| member.server.is_some());
        running.map(|member| format!("http://{}", member.client)).collect()
    }

    /// The last lines that each running member logged, for the message of a failure.
    #[must_use]
    pub fn logs(&self) -> String {
        let running = self.members.iter().filter_map(|member| Some((&member.name, member.server.as_ref()?)));
        running.map(|(name, server)| format!("{name}:\n{}\n", server.log())).collect()
    }
}
