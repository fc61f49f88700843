//! Brings a [`Cluster`] into a [`Situation`], with the procedures that an administrator would use.

use std::{collections::BTreeMap, fs, net::SocketAddr, ops::Range, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_sim::situation::{Access, Condition, Origin, Role, Situation, Store};
use conclave_wire::{conclave::admin::v1::LogRequest, etcdserverpb as pb};
use tonic::Code;

use super::{Cluster, Layout, MemberAddresses, eventually, records::Record};
use crate::{
    chaos::clocks::Clock,
    drop_in::Started,
    process::{Kind, free_ports, succeed},
};

/// Half the default, as is the heartbeat interval: more elections in the same time.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const VOTERS: usize = 3;
/// With one voter, this many replicas outnumber the other voters.
const REPLICAS: usize = 2;
/// A member that is briefly away needs a snapshot.
const SHORT_LOG: [&str; 4] =
    ["--log-segment-bytes=32768", "--log-keep-bytes=65536", "--snapshot-count=100", "--snapshot-catchup-entries=50"];

/// The parts of a cluster that its situation adds.
#[derive(Debug, Default)]
pub(super) struct Setting {
    pub(super) situation: Situation,
    pub(super) subject: usize,
    pub(super) founders: Vec<pb::Member>,
    /// Flags that etcd does not get.
    pub(super) conclave_flags: Vec<String>,
    /// The directory of the client certificates, if authentication is on.
    pub(super) certificates: Option<PathBuf>,
    /// The gateway or proxy of each member that has been used.
    pub(super) routes: BTreeMap<usize, (SocketAddr, Started)>,
    pub(super) clock: Option<Clock>,
    pub(super) records: Vec<Record>,
    pub(super) disturbances: usize,
}

impl Cluster {
    /// Configures as many members as [`Self::enter`] needs for this situation.
    pub fn plan_for(situation: Situation) -> Result<Self> {
        Self::plan_unproxied(VOTERS + replicas(situation))
    }

    fn plan_unproxied(size: usize) -> Result<Self> {
        let addresses = (0..size).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
        Self::configure(&Layout { kind: Kind::Conclave, size, seed: 0, flags: Vec::new(), dir: None, addresses })
    }

    /// Starts a configured cluster and gives it the situation's past. Its condition begins with [`Self::disturb`].
    pub async fn enter(&mut self, situation: Situation) -> Result<()> {
        self.setting.situation = situation;
        self.choose_flags()?;
        if situation.access != Access::Open {
            self.require_certificates()?;
        }

        self.start_founders().await.context("first start")?;
        self.write_record().await?;
        self.reach_origin().await.with_context(|| format!("origin {:?}", situation.origin))?;
        self.start_replicas().await?;
        self.write_record().await?;

        self.prepare_subject().await.context("preparing the member under test")?;
        self.settle().await
    }

    #[must_use]
    pub fn situation(&self) -> Situation {
        self.setting.situation
    }

    /// Returns the index of the member under test.
    #[must_use]
    pub fn subject(&self) -> usize {
        self.setting.subject
    }

    /// Returns the indexes of the situation's voters. Read replicas follow them.
    #[must_use]
    pub fn voters(&self) -> Range<usize> {
        0..self.members.len() - replicas(self.situation())
    }

    #[must_use]
    pub fn indexes(&self) -> Range<usize> {
        0..self.members.len()
    }

    /// Returns the first voter that is not member `n`, or `n` if it is alone.
    #[must_use]
    pub fn voter_besides(&self, n: usize) -> usize {
        self.voters().find(|voter| *voter != n).unwrap_or(n)
    }

    /// Returns the member list of the first start.
    #[must_use]
    pub fn founders(&self) -> &[pb::Member] {
        &self.setting.founders
    }

    fn choose_flags(&mut self) -> Result<()> {
        self.flags.extend([
            format!("--heartbeat-interval={}", ELECTION_TIMEOUT.as_millis() / 10),
            format!("--election-timeout={}", ELECTION_TIMEOUT.as_millis()),
            // The check would delay each change until the members have been connected for five seconds.
            "--strict-reconfig-check=false".to_owned(),
            "--bcrypt-cost=4".to_owned(),
        ]);
        let log_flags: &[&str] = match self.situation().store {
            Store::First => &["--log-segment-bytes=4194304"],
            Store::Snapshot => &SHORT_LOG,
        };
        self.setting.conclave_flags.extend(log_flags.iter().map(ToString::to_string));
        self.plan_zookeeper()
    }

    /// Gives a voter the flags with which the cluster was first started.
    pub fn use_founding_flags(&mut self, n: usize) {
        self.members[n].initial_cluster = self.initial_cluster(self.voters());
        self.members[n].flags.clear();
    }

    async fn start_founders(&mut self) -> Result<()> {
        if self.situation().origin == Origin::Converted {
            self.kind = Kind::Etcd;
        }
        if self.situation().origin == Origin::Upgraded {
            self.use_previous_release()?;
        }
        self.voters().for_each(|n| self.use_founding_flags(n));
        self.resume(self.voters()).await?;

        self.setting.founders = eventually("member list", async || self.table(0).await).await?;
        if self.situation().access != Access::Open {
            self.enable_authentication().await?;
        }
        Ok(())
    }

    async fn reach_origin(&mut self) -> Result<()> {
        match self.situation().origin {
            Origin::Fresh => {}
            Origin::Restored => {
                succeed(self.conclavectl(0, "snapshot save origin.snapshot")?).await?;
                for n in self.voters() {
                    self.kill(n)?;
                    fs::remove_dir_all(&self.members[n].data_dir)?;
                    let restore = format!("snapshot restore origin.snapshot {}", self.restore_flags(n));
                    succeed(self.conclavectl(n, &restore)?).await?;
                }
            }
            Origin::Converted => {
                self.voters().try_for_each(|n| self.kill(n))?;
                self.kind = Kind::Conclave;
            }
            Origin::Recovered => {
                self.voters().try_for_each(|n| self.kill(n))?;
                succeed(self.recovery(0)?).await?;
                self.resume([0]).await?;
                for n in self.voters().skip(1) {
                    self.join_empty(n).await?;
                }
            }
            Origin::Upgraded => {
                self.start_replicas().await?;
                for n in self.indexes().rev() {
                    self.stop(n).await?;
                    self.members[n].program = None;
                    self.resume([n]).await?;
                }
            }
            Origin::Replaced => {
                for n in self.voters() {
                    self.stop_and_remove(n).await?;
                    self.join_empty(n).await?;
                }
            }
        }
        self.resume(self.voters()).await
    }

    async fn start_replicas(&mut self) -> Result<()> {
        for n in self.indexes().skip(self.voters().len()) {
            if self.members[n].server.is_none() {
                self.join_empty(n).await?;
            }
        }
        Ok(())
    }

    async fn prepare_subject(&mut self) -> Result<()> {
        let Situation { role, store, condition, .. } = self.situation();
        let mut candidates = if role == Role::Replica { self.voters().end..self.members.len() } else { self.voters() };
        let first = candidates.start;
        let subject = candidates.find(|n| self.store_of(*n) == store).unwrap_or(first);
        self.setting.subject = subject;

        if self.store_of(subject) == Store::First && store == Store::Snapshot {
            self.stop(subject).await?;
            self.truncate_logs().await?;
            self.resume([subject]).await?;
        }
        if condition == Condition::WrongClock {
            self.stop(subject).await?;
            let clock = Clock::make(&self.dir.join(&self.members[subject].name).with_extension("clock"))?;
            self.members[subject].under.extend(clock.under()?);
            self.setting.clock = Some(clock);
        }
        Ok(())
    }

    /// A store that replaces the first one is in a numbered directory.
    fn store_of(&self, n: usize) -> Store {
        let mut entries = fs::read_dir(self.members[n].data_dir.join("kv")).into_iter().flatten().flatten();
        let is_replaced = entries.any(|entry| entry.file_name().to_string_lossy().parse::<u64>().is_ok());
        if is_replaced { Store::Snapshot } else { Store::First }
    }

    /// Commits entries until no running voter has the next one any more.
    async fn truncate_logs(&self) -> Result<()> {
        let first = self.status(self.leader().await?).await?.raft_index + 1;
        for n in self.voters().filter(|n| self.members[*n].server.is_some()) {
            eventually("log truncation", async || {
                self.commit_no_ops(n, 10).await?;
                // A restore creates a first log segment of several megabytes, whatever the member's flags.
                let filler = pb::DeleteRangeRequest { key: vec![b'x'; 512 << 10].into(), ..Default::default() };
                self.client(n).await?.kv.delete_range(filler).await?;

                let read = self.client(n).await?.admin.log(LogRequest { first }).await;
                ensure!(read.is_err_and(|status| status.code() == Code::OutOfRange), "entry {first} still exists");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until all members serve, and the member under test has its role and its kind of store.
    pub async fn settle(&mut self) -> Result<()> {
        self.resume(self.indexes()).await?;
        let subject = self.subject();
        ensure!(self.store_of(subject) == self.situation().store, "the member under test has the wrong kind of store");

        let must_lead = self.situation().role == Role::Leader;
        let successor = if must_lead { subject } else { self.voter_besides(subject) };
        eventually("member under test in its role", async || {
            let leader = self.leader().await?;
            if (leader == subject) != must_lead {
                let target_id = self.status(successor).await?.header.context("missing header")?.member_id;
                self.client(leader).await?.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await?;
                ensure!(self.leader().await? == successor, "another member took over");
            }
            Ok(())
        })
        .await
    }

    /// Configures a separate member to restore into. It has this cluster's flags and credentials, and expects its records.
    pub fn plan_restore_target(&self) -> Result<Self> {
        let mut target = Self::plan_unproxied(1)?;
        target.flags.clone_from(&self.flags);
        target.setting = Setting {
            situation: Situation { role: Role::Leader, ..self.situation() },
            conclave_flags: self.setting.conclave_flags.clone(),
            certificates: self.setting.certificates.clone(),
            records: self.setting.records.clone(),
            ..Setting::default()
        };

        let member = &mut target.members[0];
        member.scheme = self.members[0].scheme;
        member.root_certificate.clone_from(&self.members[0].root_certificate);
        member.zookeeper = self.members[0].zookeeper.and(Some(free_ports()?.0));
        target.use_founding_flags(0);
        Ok(target)
    }

    /// Returns the flags with which conclavectl restores into member `n`.
    #[must_use]
    pub fn restore_flags(&self, n: usize) -> String {
        let member = &self.members[n];
        format!(
            "--data-dir={} --name={} --initial-cluster={} --initial-advertise-peer-urls={}",
            member.data_dir.display(),
            member.name,
            member.initial_cluster,
            member.peer_url()
        )
    }

    /// Returns the command that forces a recovery from the stopped member `n`.
    pub fn recovery(&self, n: usize) -> Result<std::process::Command> {
        let data_dir = self.members[n].data_dir.display();
        self.conclavectl(n, &format!("recover --new-cluster --yes-the-others-are-gone --data-dir={data_dir}"))
    }
}

fn replicas(situation: Situation) -> usize {
    if situation.role == Role::Replica { REPLICAS } else { 0 }
}
