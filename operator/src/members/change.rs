//! Requests that change a cluster. Each goes to the leader that was just queried.

use std::time::Duration;

use conclave_wire::{
    conclave::admin::v1::{AddReadReplicaRequest, FinalizeUpgradeRequest, ReplaceRequest, admin_client::AdminClient},
    etcdserverpb::{
        CompactionRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
        cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
    },
};
use tonic::Status;

use super::{Credentials, query::connect};
use crate::plan::MemberId;

/// The time limit of a request. The limit allows for replacing a voter, which waits until the old voter learns of its
/// removal. It must stay far below [`Desired::lost_after_s`](crate::plan::Desired::lost_after_s), after which the
/// planner assumes that a request is no longer in flight.
const DEADLINE: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    AddLearner {
        peer_url: String,
    },
    AddReadReplica {
        peer_url: String,
    },
    Promote(MemberId),
    Replace {
        old: MemberId,
        new: MemberId,
    },
    Remove(MemberId),
    MoveLeader {
        to: MemberId,
    },
    /// Discard history before this revision.
    Compact {
        revision: i64,
    },
    FinalizeUpgrade,
}

/// # Errors
/// Fails if the leader returns an error or does not respond. The change may still have been applied.
pub async fn change(leader_url: &str, tls: Option<&Credentials>, change: Change) -> Result<(), Status> {
    let channel = connect(leader_url, tls, DEADLINE).await;
    let channel = channel.ok_or_else(|| Status::unavailable("cannot connect to the leader"))?;
    let mut cluster = ClusterClient::new(channel.clone());
    match change {
        Change::AddLearner { peer_url } => {
            let learner = MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner: true };
            cluster.member_add(learner).await.map(drop)
        }
        Change::AddReadReplica { peer_url } => {
            let request = AddReadReplicaRequest { peer_urls: vec![peer_url] };
            AdminClient::new(channel).add_read_replica(request).await.map(drop)
        }
        Change::Promote(MemberId(id)) => cluster.member_promote(MemberPromoteRequest { id }).await.map(drop),
        Change::Remove(MemberId(id)) => cluster.member_remove(MemberRemoveRequest { id }).await.map(drop),
        Change::Replace { old: MemberId(old_id), new: MemberId(new_id) } => {
            AdminClient::new(channel).replace(ReplaceRequest { old_id, new_id }).await.map(drop)
        }
        Change::MoveLeader { to: MemberId(target_id) } => {
            MaintenanceClient::new(channel).move_leader(MoveLeaderRequest { target_id }).await.map(drop)
        }
        Change::FinalizeUpgrade => {
            AdminClient::new(channel).finalize_upgrade(FinalizeUpgradeRequest::default()).await.map(drop)
        }
        Change::Compact { revision } => {
            KvClient::new(channel).compact(CompactionRequest { revision, physical: false }).await.map(drop)
        }
    }
}
