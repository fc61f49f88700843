//! Membership and leadership.

use conclave_proto::{conclave::admin::v1 as admin, etcdserverpb as pb};
use tokio::time::Instant;

use super::{Admin, Member};
use crate::{Error, call::Repeat};

impl Admin {
    /// Lists the members. The read is linearizable.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        let request = pb::MemberListRequest { linearizable: true };
        let response: pb::MemberListResponse =
            self.client.call("/etcdserverpb.Cluster/MemberList", Repeat::Yes, request).await?;
        Ok(response.members)
    }

    /// Adds a voter, which counts towards the quorum before it has started. Prefer [`add_learner`](Self::add_learner).
    pub async fn add_member(&self, peer_urls: &[&str]) -> Result<Member, Error> {
        self.add(peer_urls, false).await
    }

    /// Adds a member that does not vote until it is [promoted](Self::promote_member).
    pub async fn add_learner(&self, peer_urls: &[&str]) -> Result<Member, Error> {
        self.add(peer_urls, true).await
    }

    async fn add(&self, peer_urls: &[&str], is_learner: bool) -> Result<Member, Error> {
        let request =
            pb::MemberAddRequest { peer_ur_ls: peer_urls.iter().map(|url| (*url).to_owned()).collect(), is_learner };
        let response: pb::MemberAddResponse =
            self.client.call("/etcdserverpb.Cluster/MemberAdd", Repeat::No, request).await?;
        Ok(response.member.unwrap_or_default())
    }

    /// Adds a member that serves clients but never votes. etcd does not support this.
    pub async fn add_read_replica(&self, peer_urls: &[&str]) -> Result<Member, Error> {
        let request =
            admin::AddReadReplicaRequest { peer_urls: peer_urls.iter().map(|url| (*url).to_owned()).collect() };
        let response: pb::MemberAddResponse =
            self.client.call("/conclave.admin.v1.Admin/AddReadReplica", Repeat::No, request).await?;
        Ok(response.member.unwrap_or_default())
    }

    /// Returns the IDs of the read replicas, which [`members`](Self::members) lists as learners. The read is
    /// linearizable. etcd does not support this.
    pub async fn read_replicas(&self) -> Result<Vec<u64>, Error> {
        let request = admin::ReadReplicasRequest { linearizable: true };
        let response: admin::ReadReplicasResponse =
            self.client.call("/conclave.admin.v1.Admin/ReadReplicas", Repeat::Yes, request).await?;
        Ok(response.ids)
    }

    /// Makes a learner a voter. It must have caught up with the leader.
    pub async fn promote_member(&self, id: u64) -> Result<(), Error> {
        let request = pb::MemberPromoteRequest { id };
        self.client.call("/etcdserverpb.Cluster/MemberPromote", Repeat::No, request).await
    }

    /// Replaces a member's peer URLs.
    pub async fn update_member(&self, id: u64, peer_urls: &[&str]) -> Result<(), Error> {
        let request =
            pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls.iter().map(|url| (*url).to_owned()).collect() };
        self.client.call("/etcdserverpb.Cluster/MemberUpdate", Repeat::No, request).await
    }

    /// Removes a member permanently.
    pub async fn remove_member(&self, id: u64) -> Result<(), Error> {
        let request = pb::MemberRemoveRequest { id };
        self.client.call("/etcdserverpb.Cluster/MemberRemove", Repeat::No, request).await
    }

    /// Transfers leadership to a voter. The current leader must be among the client's endpoints.
    pub async fn move_leader(&self, target_id: u64) -> Result<(), Error> {
        let client = &self.client;
        let request = pb::MoveLeaderRequest { target_id };
        let mut untried = client.shared.route.endpoints.len() - 1;
        loop {
            match client.call("/etcdserverpb.Maintenance/MoveLeader", Repeat::No, request).await {
                Err(Error::Refused { text, .. }) if text == "etcdserver: not leader" && untried > 0 => {
                    untried -= 1;
                    client.disconnect(&client.link(Instant::now() + client.options().deadline).await?);
                }
                outcome => return outcome,
            }
        }
    }
}
