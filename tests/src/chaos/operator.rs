//! Administrative operations during faults. Any request or response may be lost.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use conclave_wire::{conclave::admin::v1::ReplaceRequest, etcdserverpb as pb};
use tokio::time::timeout;

use crate::{client::Client, cluster::Cluster};

/// Longer than a change takes in a healthy cluster. The nemesis blocks meanwhile.
const TIMEOUT: Duration = Duration::from_millis(600);

/// A member replacement in progress. The new member keeps the index and client address, but has a new peer address.
#[derive(Debug)]
pub struct Replacement {
    pub index: usize,
    /// The old one keeps its vote until the new one takes it; otherwise it is removed first.
    joint: bool,
    old: SocketAddr,
    new: SocketAddr,
    /// Round-robin counter for choosing the member to contact.
    attempts: usize,
}

/// The outcome of a replacement step.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// More steps are needed.
    Continue,
    /// The new member now has the index. The caller must kill the old process and start the new one.
    Moved,
    /// Finished after this many membership changes.
    Done(usize),
}

impl Replacement {
    #[must_use]
    pub fn of(cluster: &Cluster, index: usize, joint: bool) -> Self {
        let old = cluster.members[index].peer;
        Self { index, joint, old, new: SocketAddr::new(old.ip(), old.port() + 1), attempts: 0 }
    }

    /// Returns whether the old member still has the index. It exits when it learns of its removal.
    #[must_use]
    pub fn is_leaving(&self, cluster: &Cluster) -> bool {
        cluster.members[self.index].peer == self.old
    }

    /// Takes the next step, based only on the current membership.
    ///
    /// # Errors
    /// Fails on a rejection or timeout. The step can be retried.
    pub async fn step(&mut self, cluster: &mut Cluster, time_limit: Duration) -> Result<Step> {
        self.attempts += 1;
        timeout(time_limit.max(TIMEOUT), self.try_step(cluster)).await?
    }

    async fn try_step(&self, cluster: &mut Cluster) -> Result<Step> {
        let mut client = Client::connect(&cluster.members[self.attempts % cluster.members.len()].url()).await?;
        let table = members(&mut client).await?;
        let url = |address| format!("{}://{address}", cluster.members[self.index].scheme);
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
        Ok(Step::Continue)
    }

    fn move_in(&self, cluster: &mut Cluster, table: &[pb::Member], id: u64) {
        let member = &mut cluster.members[self.index];
        member.name = format!("m{}-{}", self.index + 1, self.new.port());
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

/// Returns the current members.
///
/// # Errors
/// Returns the server's error.
pub async fn members(client: &mut Client) -> Result<Vec<pb::Member>> {
    Ok(client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner().members)
}

/// Transfers leadership between two member indexes.
///
/// # Errors
/// Fails unless the transfer is acknowledged.
pub async fn transfer(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    timeout(TIMEOUT, async {
        let status =
            Client::connect(&cluster.members[to].url()).await?.maintenance.status(pb::StatusRequest {}).await?;
        let target_id = status.into_inner().header.context("missing header")?.member_id;
        let mut leader = Client::connect(&cluster.members[from].url()).await?;
        leader.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await?;
        Ok(())
    })
    .await?
}

/// Clears only the NOSPACE alarms and returns their number.
///
/// # Errors
/// Fails if member `index` does not respond.
pub async fn disarm(cluster: &Cluster, index: usize) -> Result<usize> {
    timeout(TIMEOUT, async {
        let mut client = Client::connect(&cluster.members[index].url()).await?;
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
