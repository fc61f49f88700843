//! What somebody who runs the cluster asks of it, whatever else befalls it meanwhile: any call may be lost, or its answer.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use conclave_proto::{conclave::admin::v1::ReplaceRequest, etcdserverpb as pb};
use tokio::time::timeout;

use crate::{client::Client, cluster::Cluster};

/// Longer than a change takes in a cluster that is well; the nemesis waits meanwhile.
const PATIENCE: Duration = Duration::from_millis(600);

/// A member is being replaced by a new one at its place, which has the same client address and another for peers.
#[derive(Debug)]
pub struct Replacement {
    pub place: usize,
    /// The old one keeps its vote until the new one takes it; otherwise it is removed first.
    joint: bool,
    old: SocketAddr,
    new: SocketAddr,
    /// Members are asked in turn.
    asked: usize,
}

/// What became of a step.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Something was asked for, or nobody answered.
    Again,
    /// The newcomer was added, and has the place now: who runs there is to be ended, and the place started.
    Moved,
    /// It took so many changes of the membership.
    Done(usize),
}

impl Replacement {
    #[must_use]
    pub fn of(cluster: &Cluster, place: usize, joint: bool) -> Self {
        let old = cluster.members[place].peer;
        Self { place, joint, old, new: SocketAddr::new(old.ip(), old.port() + 1), asked: 0 }
    }

    /// Whether the place is still the old member's, which ends when it hears that it was removed.
    #[must_use]
    pub fn is_leaving(&self, cluster: &Cluster) -> bool {
        cluster.members[self.place].peer == self.old
    }

    /// Looks who the members are, and does what follows from that alone.
    ///
    /// # Errors
    /// What was refused, or not answered; the step can be taken again.
    pub async fn step(&mut self, cluster: &mut Cluster, patience: Duration) -> Result<Step> {
        self.asked += 1;
        timeout(patience.max(PATIENCE), self.look_and_ask(cluster)).await?
    }

    async fn look_and_ask(&self, cluster: &mut Cluster) -> Result<Step> {
        let mut client = Client::connect(&cluster.members[self.asked % cluster.members.len()].url()).await?;
        let table = members(&mut client).await?;
        let url = |address| format!("{}://{address}", cluster.members[self.place].scheme);
        let at = |address| table.iter().find(|member| member.peer_ur_ls == [url(address)]);
        match (at(self.old), at(self.new)) {
            (Some(old), _) if !self.joint => {
                client.cluster.member_remove(pb::MemberRemoveRequest { id: old.id }).await?;
            }
            (_, None) => {
                let learner = pb::MemberAddRequest { peer_ur_ls: vec![url(self.new)], is_learner: true };
                client.cluster.member_add(learner).await?;
            }
            (_, Some(new)) if self.is_leaving(cluster) => {
                self.move_in(cluster, &table, new.id);
                return Ok(Step::Moved);
            }
            (Some(old), Some(new)) => {
                drop(client.admin.replace(ReplaceRequest { old_id: old.id, new_id: new.id }).await?)
            }
            (None, Some(new)) if new.is_learner => {
                client.cluster.member_promote(pb::MemberPromoteRequest { id: new.id }).await?;
            }
            (None, Some(_)) => return Ok(Step::Done(if self.joint { 2 } else { 3 })),
        }
        Ok(Step::Again)
    }

    fn move_in(&self, cluster: &mut Cluster, table: &[pb::Member], id: u64) {
        let member = &mut cluster.members[self.place];
        member.name = format!("m{}-{}", self.place + 1, self.new.port());
        member.data_dir.set_file_name(&member.name);
        (member.peer, member.advertise) = (self.new, self.new);
        let entry = |one: &pb::Member| {
            let name = if one.id == id { member.name.clone() } else { format!("{:x}", one.id) };
            format!("{name}={}", one.peer_ur_ls.join(","))
        };
        let initial = table.iter().map(entry).collect::<Vec<_>>().join(",");
        member.flags = vec![format!("--initial-cluster={initial}"), "--initial-cluster-state=existing".to_owned()];
    }
}

/// Who the members are now.
///
/// # Errors
/// What is answered instead.
pub async fn members(client: &mut Client) -> Result<Vec<pb::Member>> {
    Ok(client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner().members)
}

/// Has the leader at one place hand over to the member at another.
///
/// # Errors
/// Unless it is said that it did.
pub async fn transfer(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    timeout(PATIENCE, async {
        let status =
            Client::connect(&cluster.members[to].url()).await?.maintenance.status(pb::StatusRequest {}).await?;
        let target_id = status.into_inner().header.context("a header")?.member_id;
        let mut leader = Client::connect(&cluster.members[from].url()).await?;
        leader.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await?;
        Ok(())
    })
    .await?
}

/// Clears the alarms of full disks, and no others; how many there were.
///
/// # Errors
/// If the member at this place does not answer.
pub async fn disarm(cluster: &Cluster, place: usize) -> Result<usize> {
    timeout(PATIENCE, async {
        let mut client = Client::connect(&cluster.members[place].url()).await?;
        let alarm = pb::AlarmType::Nospace.into();
        let raised =
            client.maintenance.alarm(pb::AlarmRequest { alarm, ..Default::default() }).await?.into_inner().alarms;
        for one in &raised {
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            client.maintenance.alarm(pb::AlarmRequest { action, member_id: one.member_id, alarm }).await?;
        }
        Ok(raised.len())
    })
    .await?
}
