//! The processes that age: three members as in `docs/operations/three-machines.md`, a backup schedule and an application.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{APP, Cluster, Layout, MemberAddresses, PASSWORD, eventually},
    drop_in::Started,
    mutants,
    process::{Kind, free_ports},
};
use conclave_wire::etcdserverpb as pb;

use crate::{
    application::{Application, Settings},
    certificates::Certificates,
};

pub(crate) const MEMBERS: usize = 3;
pub(crate) const BACKUP_DIR: &str = "backups";
pub(crate) const KEPT_BACKUPS: usize = 5;
pub(crate) const BACKUP_INTERVAL: Duration = Duration::from_secs(9);

/// These shorten periods, or make frequent logins affordable. The limits on memory keep their defaults.
///
/// A member keeps the segments that it once needed for a paused follower. One must be small beside the whole data
/// directory of about 8 MiB, or it would count as growth.
const FLAGS: [&str; 5] = [
    "--auto-compaction-retention=3s",
    "--auth-token-ttl=20",
    "--scrub-interval=1m",
    "--log-segment-bytes=65536",
    "--bcrypt-cost=4",
];

pub(crate) struct Deployment {
    pub(crate) application: Application,
    pub(crate) backups: Started,
    pub(crate) zookeeper: Vec<SocketAddr>,
    pub(crate) cluster: Cluster,
}

impl Deployment {
    pub(crate) async fn start(length: Duration, mutant: Option<&str>) -> Result<(Self, Certificates)> {
        let addresses = (0..MEMBERS).map(|_| MemberAddresses::free()).collect::<Result<_>>()?;
        let flags = FLAGS.map(String::from).into();
        let layout = Layout { kind: Kind::Conclave, size: MEMBERS, seed: 0, flags, dir: None, addresses };
        let mut cluster = Cluster::configure(&layout)?;
        let certificates = Certificates::install(&mut cluster)?;
        let users = cluster.dir().join("zookeeper-users");
        fs::write(&users, format!("{APP}:{PASSWORD}\n"))?;
        cluster.flags.push(format!("--zookeeper-sasl-users-file={}", users.display()));

        let mut settings = Settings { dir: cluster.dir().to_owned(), seconds: length.as_secs(), ..Settings::default() };
        for member in &mut cluster.members {
            let (zookeeper, consul) = free_ports()?;
            member.flags.push(format!("--listen-zookeeper-urls=zk://{zookeeper}"));
            member.flags.push(format!("--listen-consul-urls=http://{consul}"));
            if let Some(mutant) = mutant {
                member.under = mutants::launcher(mutant);
            }
            settings.etcd.push(format!("https://{}", member.client));
            settings.zookeeper.push(zookeeper);
            settings.consul.push(consul);
        }
        cluster.start_members(&Vec::from_iter(0..MEMBERS))?;
        cluster.enable_authentication().await?;

        fs::create_dir(cluster.dir().join(BACKUP_DIR))?;
        let schedule = format!(
            "backup run --to={BACKUP_DIR} --every={BACKUP_INTERVAL:?} --increments-every=3s \
             --keep-last={KEPT_BACKUPS} --endpoints={}",
            settings.etcd[1..].join(",")
        );
        let mut backups = Started::new(cluster.conclavectl(0, &schedule)?)?;
        backups.until("stored in")?;

        let application = Application::start(&settings).await?;
        Ok((Self { application, backups, zookeeper: settings.zookeeper, cluster }, certificates))
    }

    pub(crate) async fn move_leader(&self) -> Result<()> {
        let next = (self.cluster.leader().await? + 1) % MEMBERS;
        let target_id = self.cluster.status(next).await?.header.context("missing header")?.member_id;
        eventually("transfer of the leadership", async || {
            let mut leader = self.cluster.client(self.cluster.leader().await?).await?;
            leader.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await?;
            Ok(())
        })
        .await
    }

    /// Pauses the leader until it is replaced. That makes its clients and peers connect again.
    pub(crate) async fn pause_leader(&self) -> Result<()> {
        let leader = self.cluster.leader().await?;
        let former_id = self.cluster.status(leader).await?.leader;
        let follower = self.cluster.client((leader + 1) % MEMBERS).await?;
        self.cluster.server(leader)?.pause(true)?;
        eventually("new leader", async || {
            let status = follower.maintenance.clone().status(pb::StatusRequest {}).await?.into_inner();
            ensure!(status.leader != 0 && status.leader != former_id);
            Ok(())
        })
        .await?;
        self.cluster.server(leader)?.pause(false)
    }

    /// Returns a line for each full backup. It is complete only after the schedule has stopped.
    pub(crate) fn backup_reports(&self) -> Vec<&str> {
        self.backups.seen.iter().map(|(_, line)| line.as_str()).filter(|line| line.contains("stored in")).collect()
    }

    pub(crate) fn compactions(&self) -> Result<u64> {
        let log = fs::read_to_string(self.cluster.members[0].log.as_ref().context("the member has no log")?)?;
        Ok(log.matches("finished scheduled compaction").count() as u64)
    }
}
