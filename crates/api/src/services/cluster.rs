//! The Cluster service: lists and changes the membership. The Admin methods for read replicas share its code.
//!
//! etcd's checks before proposing run here, using this member's view of which members have started and how long it has
//! been connected to them. Checks that depend only on the member table are repeated in apply. The leader adds a
//! learner's readiness to the command, because only the leader knows it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use conclave_net::url::Endpoint;
use conclave_node::ProposalResult;
use conclave_state::{
    error::Error,
    members::{self, Member, Voters},
    state::Reply,
};
use conclave_storage::types::{MemberId, Revision, Term};
use conclave_wire::{
    conclave::{
        admin::v1 as admin,
        raft::v1::{MemberAdd, MemberPromote, MemberRemove, MemberUpdate, command::Kind},
    },
    etcdserverpb as pb,
};

use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

/// A connection counts as healthy after this long (etcd's `HealthInterval`).
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// The leader sends every entry to each read replica, so their number is limited.
const MAX_READ_REPLICAS: u32 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Voter,
    Learner,
    ReadReplica,
}

pub(crate) async fn member_list(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::MemberListRequest = codec::decode(message)?;
    wait_until_listed(api).await;
    let view = if request.linearizable { api.handle.linearizable().await? } else { api.handle.read_view() };
    let response = pb::MemberListResponse {
        header: header(api, api.handle.status().term),
        members: encode_members(members::all(&view.view)),
    };
    Ok(codec::encode(&response))
}

/// Waits up to two seconds for this member to publish its name and client URLs. etcd serves only after that, and
/// clients that replace their endpoints with the listed URLs would otherwise be left with none.
async fn wait_until_listed(api: &Api) {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    const MAX_POLLS: u32 = 200;
    for _ in 0..MAX_POLLS {
        let this_member = members::get(&api.handle.read_view().view, api.member);
        if this_member.is_none_or(|member| member.has_started()) || api.handle.status().leader.is_none() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn member_add(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::MemberAddRequest = codec::decode(message)?;
    let role = if request.is_learner { Role::Learner } else { Role::Voter };
    Ok(add(api, metadata, &request.peer_ur_ls, role).await?)
}

pub(crate) async fn add_read_replica(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: admin::AddReadReplicaRequest = codec::decode(message)?;
    match add(api, metadata, &request.peer_urls, Role::ReadReplica).await {
        Err(Error::NotCapable) => Err(Error::ReadReplicasNotEnabled.into()),
        response => Ok(response?),
    }
}

pub(crate) async fn read_replicas(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: admin::ReadReplicasRequest = codec::decode(message)?;
    let view = if request.linearizable { api.handle.linearizable().await? } else { api.handle.read_view() };
    let ids = members::all(&view.view).iter().filter(|member| member.read_replica).map(|member| member.id.0).collect();
    Ok(codec::encode(&admin::ReadReplicasResponse { header: Some(api.current_header()), ids }))
}

async fn add(api: &Api, metadata: Metadata, peer_urls: &[String], role: Role) -> Result<Bytes, Error> {
    let peer_urls = parse_peer_urls(peer_urls)?;
    let learner = role != Role::Voter;
    let read_replica = role == Role::ReadReplica;
    check_add(api, learner)?;

    let id = members::added_id(&peer_urls, unix_seconds());
    let command = Kind::MemberAdd(MemberAdd {
        id: id.0,
        peer_urls: peer_urls.clone(),
        learner,
        read_replica,
        max_learners: if read_replica { MAX_READ_REPLICAS } else { api.limits.max_learners },
        strict: api.limits.strict_reconfiguration,
    });
    let (term, members) = propose_change(api, metadata, command).await?;

    let member = pb::Member {
        id: id.0,
        name: String::new(),
        peer_ur_ls: peer_urls,
        client_ur_ls: Vec::new(),
        is_learner: learner,
    };
    let response = pb::MemberAddResponse { header: header(api, term), member: Some(member), members };
    Ok(codec::encode(&response))
}

pub(crate) async fn member_remove(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::MemberRemoveRequest = codec::decode(message)?;
    check_remove(api, MemberId(request.id))?;
    let command = MemberRemove { id: request.id, strict: api.limits.strict_reconfiguration };
    let (term, members) = propose_change(api, metadata, Kind::MemberRemove(command)).await?;
    Ok(codec::encode(&pb::MemberRemoveResponse { header: header(api, term), members }))
}

/// Rejects URLs that can never be dialled. etcd accepts any text here, and exits when it cannot dial it.
pub(crate) async fn member_update(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::MemberUpdateRequest = codec::decode(message)?;
    let command = MemberUpdate { id: request.id, peer_urls: parse_peer_urls(&request.peer_ur_ls)? };
    let (term, members) = propose_change(api, metadata, Kind::MemberUpdate(command)).await?;
    Ok(codec::encode(&pb::MemberUpdateResponse { header: header(api, term), members }))
}

pub(crate) async fn member_promote(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::MemberPromoteRequest = codec::decode(message)?;
    // A voter must support the cluster's feature level.
    super::upgrade::require_cluster_level(api, MemberId(request.id)).await?;
    // The leader sets `not_ready` if the learner has not caught up.
    let command = MemberPromote { id: request.id, strict: api.limits.strict_reconfiguration, not_ready: false };
    let (term, members) = propose_change(api, metadata, Kind::MemberPromote(command)).await?;
    Ok(codec::encode(&pb::MemberPromoteResponse { header: header(api, term), members }))
}

/// Proposes a membership change and returns the resulting members.
pub(crate) async fn propose_change(
    api: &Api,
    metadata: Metadata,
    command: Kind,
) -> Result<(Term, Vec<pb::Member>), Error> {
    let response = api.handle.propose_for(metadata.caller, command, Bytes::new()).await?;
    let ProposalResult { reply: Reply::Members(members), term, .. } = response else {
        unreachable!("applying a membership change returns the member list");
    };
    Ok((term, encode_members(members)))
}

/// Requires that a quorum of the resulting cluster, not counting the new member, has started and is stably connected. A
/// learner does not enlarge the quorum, so one can be added to replace a dead voter.
fn check_add(api: &Api, learner: bool) -> Result<(), Error> {
    if !api.limits.strict_reconfiguration {
        return Ok(());
    }
    let members = members::all(&api.handle.read_view().view);
    if !learner && !members::may_add_voter(&members) {
        return Err(Error::MemberNotEnoughStarted);
    }
    // As in etcd, this includes voters that were added but have not joined yet.
    let voters = members.listed_voters();
    let added_voters = isize::from(!learner);
    // A sole voter is exempt. It cannot be a quorum of two by itself, so the cluster could otherwise never grow.
    if voters.size() > 1 && count_connected(api, &voters) < voters.quorum_after(added_voters) {
        return Err(Error::Unhealthy);
    }
    Ok(())
}

/// Requires enough started voters. Removing a connected voter also requires a connected quorum of the others.
fn check_remove(api: &Api, id: MemberId) -> Result<(), Error> {
    let members = members::all(&api.handle.read_view().view);
    let member = members.iter().find(|member| member.id == id);
    if !api.limits.strict_reconfiguration || member.is_some_and(|member| member.learner) {
        return Ok(());
    }
    if !members::may_remove_voter(&members, id) {
        return Err(Error::MemberNotEnoughStarted);
    }

    let is_connected = id == api.member || api.handle.connected_for(id).is_some();
    let voters = members.listed_voters();
    // The voter to remove may be among those counted, so one more than the remaining quorum must be connected.
    if is_connected && count_connected(api, &voters) < 1 + voters.quorum_after(-1) {
        return Err(Error::Unhealthy);
    }
    Ok(())
}

/// Counts the voters with a stable connection to this member, including itself.
fn count_connected(api: &Api, voters: &Voters) -> usize {
    voters.count(|id| id == api.member || api.handle.connected_for(id).is_some_and(|time| time > HEALTHY_AFTER))
}

/// Validates peer URLs and sorts them as strings, as etcd does.
fn parse_peer_urls(given: &[String]) -> Result<Vec<String>, Error> {
    let parse =
        |url: &String| Endpoint::parse(url).ok().filter(|url| url.check_reachable().is_ok()).map(|url| url.to_string());
    let mut urls = given.iter().map(parse).collect::<Option<Vec<_>>>().ok_or(Error::MemberBadURLs)?;
    if urls.is_empty() {
        return Err(Error::MemberBadURLs);
    }
    urls.sort_unstable();
    Ok(urls)
}

fn unix_seconds() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// etcd reports no revision here.
fn header(api: &Api, term: Term) -> Option<pb::ResponseHeader> {
    Some(api.header(Revision(0), term))
}

pub(crate) fn encode_members(members: impl IntoIterator<Item = Member>) -> Vec<pb::Member> {
    let encode = |member: Member| pb::Member {
        id: member.id.0,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.learner,
    };
    members.into_iter().map(encode).collect()
}
