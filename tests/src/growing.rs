//! A cluster that begins with one member, and whose members come and go.

use std::{
    net::SocketAddr,
    path::PathBuf,
    process::ExitStatus,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_proto::etcdserverpb as pb;

use crate::{
    client::Client,
    cluster::eventually,
    etcdctl::Bare,
    process::{Kind, Options, Role, Server, free_ports},
};

/// One member, running or not, whose start line is kept.
#[derive(Debug)]
pub struct Member {
    pub name: String,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data_dir: PathBuf,
    pub options: Options,
    pub server: Option<Server>,
}

/// A cluster that began with one member.
#[derive(Debug)]
pub struct Growing {
    kind: Kind,
    folder: tempfile::TempDir,
    pub members: Vec<Member>,
}

impl Growing {
    /// The first member, which is ready then.
    ///
    /// # Errors
    /// If that does not come about.
    pub fn begin(kind: Kind, flags: &[&str]) -> Result<Self> {
        let mut growing = Self { kind, folder: tempfile::tempdir()?, members: Vec::new() };
        let (client, peer) = free_ports()?;
        growing.plan("m1", client, peer, &format!("m1=http://{peer}"), flags);
        growing.start(0)?;
        Ok(growing)
    }

    /// So many at once.
    ///
    /// # Errors
    /// If they do not come to have a leader.
    pub async fn found(kind: Kind, size: usize, flags: &[&str]) -> Result<Self> {
        let mut growing = Self { kind, folder: tempfile::tempdir()?, members: Vec::new() };
        let places = (0..size).map(|_| free_ports()).collect::<Result<Vec<_>>>()?;
        let entries = places.iter().enumerate().map(|(n, (_, peer))| format!("m{}=http://{peer}", n + 1));
        let initial = entries.collect::<Vec<_>>().join(",");
        for (n, (client, peer)) in places.into_iter().enumerate() {
            growing.plan(&format!("m{}", n + 1), client, peer, &initial, flags);
            growing.spawn(n)?;
        }
        growing.leader().await?;
        Ok(growing)
    }

    /// One more, which is not started: its start line.
    pub fn plan(&mut self, name: &str, client: SocketAddr, peer: SocketAddr, initial: &str, flags: &[&str]) {
        let data_dir = self.folder.path().join(name);
        let role = Role { name: name.to_owned(), initial: initial.to_owned(), advertise: peer, scheme: "http" };
        let options = Options {
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            data_dir: Some(data_dir.clone()),
            addresses: Some((client, peer)),
            cluster: Some(role),
            log: Some(self.folder.path().join(format!("{name}.log"))),
            ..Options::default()
        };
        self.members.push(Member { name: name.to_owned(), client, peer, data_dir, options, server: None });
    }

    /// Starts one and waits until it is ready.
    ///
    /// # Errors
    /// If that does not come about.
    pub fn start(&mut self, n: usize) -> Result<()> {
        self.members[n].server = Some(Server::start(self.kind, &self.members[n].options)?);
        Ok(())
    }

    /// Starts one and waits for nothing.
    ///
    /// # Errors
    /// If that does not come about.
    pub fn spawn(&mut self, n: usize) -> Result<()> {
        self.members[n].server = Some(Server::spawn(self.kind, &self.members[n].options)?);
        Ok(())
    }

    /// Ends one without warning, if it has not ended.
    ///
    /// # Errors
    /// If it cannot be waited for.
    pub fn kill(&mut self, n: usize) -> Result<()> {
        self.members[n].server.take().map_or(Ok(()), |mut server| server.kill())
    }

    /// Leaves data and logs where they are.
    #[must_use]
    pub fn keep(mut self) -> PathBuf {
        self.members.clear();
        self.folder.keep()
    }

    /// Where each member of a table stands in [`Self::members`], by its peer URL.
    #[must_use]
    pub fn place(&self, member: &pb::Member) -> Option<usize> {
        let url = member.peer_ur_ls.first()?;
        self.members.iter().position(|one| *url == format!("http://{}", one.peer))
    }

    /// The member that leads, as it says itself and all others that run say too.
    ///
    /// # Errors
    /// If they do not agree in time.
    pub async fn leader(&self) -> Result<usize> {
        eventually("agreement on a leader", async || {
            let mut found = Vec::new();
            for (n, member) in self.members.iter().enumerate().filter(|(_, member)| member.server.is_some()) {
                let url = format!("http://{}", member.client);
                let status = Client::connect(&url).await?.maintenance.status(pb::StatusRequest {}).await?.into_inner();
                found.push((n, status.header.context("a header")?.member_id, status.leader));
            }
            let leader = found.first().context("one runs")?.2;
            ensure!(leader != 0 && found.iter().all(|(.., other)| *other == leader), "{found:?}");
            Ok(found.iter().find(|(_, id, _)| *id == leader).context("the leader runs")?.0)
        })
        .await
    }

    /// A client of one member.
    ///
    /// # Errors
    /// If it does not answer.
    pub async fn client(&self, n: usize) -> Result<Client> {
        Client::connect(&format!("http://{}", self.members[n].client)).await
    }

    /// What etcdctl prints.
    ///
    /// # Errors
    /// If that does not come about.
    pub fn ctl(&self, n: usize, args: &[&str]) -> Result<String> {
        let printed = Bare::new(self.members[n].client).run(args, "")?;
        ensure!(printed.success, "etcdctl {}: {printed:#?}", args.join(" "));
        Ok(printed.out)
    }

    /// What etcdctl says when it must fail.
    ///
    /// # Errors
    /// If that does not come about.
    pub fn refused(&self, n: usize, args: &[&str]) -> Result<String> {
        let printed = Bare::new(self.members[n].client).run(args, "")?;
        ensure!(!printed.success, "etcdctl {} succeeded: {printed:#?}", args.join(" "));
        Ok(printed.errors.join("\n"))
    }

    /// Adds a member by etcdctl and starts it with what that printed, as etcd's documentation has it.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn add(&mut self, through: usize, learner: bool) -> Result<usize> {
        let n = self.plan_added(through, learner).await?;
        self.spawn(n)?;
        Ok(n)
    }

    /// Adds a member by etcdctl and does not start it.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn plan_added(&mut self, through: usize, learner: bool) -> Result<usize> {
        let (client, peer) = free_ports()?;
        let name = format!("m{}", self.members.len() + 1);
        let url = format!("--peer-urls=http://{peer}");
        let mut args = vec!["member", "add", &name, &url];
        if learner {
            args.push("--learner");
        }
        // Two changes in a row are refused while the last newcomer has not been connected for long enough.
        let printed = eventually("a member that may be added", async || self.ctl(through, &args)).await?;
        let initial = printed
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=\""))
            .and_then(|line| line.strip_suffix('"'))
            .with_context(|| printed.clone())?
            .to_owned();
        self.plan(&name, client, peer, &initial, &["--initial-cluster-state=existing"]);
        Ok(self.members.len() - 1)
    }

    /// Ids by name, as a member's own table has them.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn table(&self, n: usize) -> Result<Vec<pb::Member>> {
        let url = format!("http://{}", self.members[n].client);
        let mut client = Client::connect(&url).await?;
        let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?;
        Ok(list.into_inner().members)
    }

    /// The id of the member that goes by the name.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn id(&self, n: usize, name: &str) -> Result<u64> {
        let table = self.table(n).await?;
        Ok(table.iter().find(|member| member.name == name).with_context(|| format!("{table:?}"))?.id)
    }

    /// Waits until the newcomer has said its name, which it does through the log.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn has_started(&self, n: usize, newcomer: usize) -> Result<u64> {
        let started = eventually("a newcomer that runs", async || self.id(n, &self.members[newcomer].name).await).await;
        started.with_context(|| self.logs())
    }

    /// Removes a member by etcdctl, as often as it takes.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn remove(&self, through: usize, id: u64) -> Result<()> {
        let hex = format!("{id:x}");
        let others = |n: &usize| *n != through && self.members[*n].server.is_some();
        let others: Vec<_> = (0..self.members.len()).filter(others).collect();
        eventually("a member that may be removed", async || {
            let Err(error) = self.ctl(through, &["member", "remove", &hex]) else { return Ok(()) };
            // The answer to a member's own removal may be lost with the member.
            for other in &others {
                if self.table(*other).await.is_ok_and(|table| table.iter().all(|member| member.id != id)) {
                    return Ok(());
                }
            }
            Err(error)
        })
        .await
    }

    /// Waits until a member has ended by itself.
    ///
    /// # Errors
    /// If that does not come about.
    pub async fn ended(&mut self, n: usize) -> Result<(ExitStatus, String)> {
        let mut server = self.members[n].server.take().context("it runs")?;
        let until = Instant::now() + Duration::from_secs(60);
        let mut looks = tokio::time::interval(Duration::from_millis(100));
        while Instant::now() < until {
            if let Some(status) = server.ended()? {
                return Ok((status, server.log()));
            }
            looks.tick().await;
        }
        bail!("{} goes on\n{}", self.members[n].name, server.log())
    }

    /// Client endpoints of those that run.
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
