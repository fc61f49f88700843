//! Queries the status of all members.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use conclave_wire::{
    conclave::admin::v1::{self as admin, admin_client::AdminClient},
    etcdserverpb::{
        self as pb, alarm_request::AlarmAction, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
    },
};
use tokio::task::JoinSet;
use tonic::{Status, transport::Channel};

use super::{Credentials, failure::Failure, handshake::rejects_certificate};
use crate::plan::{ClusterId, MemberId, QuorumRisk};

/// Timeout for one call. A healthy member responds within milliseconds.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);
/// Connect timeout. Connections to a lost node hang instead of being refused.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The name lookup comes before the connect timeout. A silent name server costs 5 s per search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

const CERTIFICATE_REJECTED: &str = "the TLS handshake fails (the member rejects the operator's certificate)";

/// The combined responses of all members.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberResponses {
    /// The cluster IDs of the members that responded.
    pub clusters: BTreeSet<ClusterId>,
    /// Each member's own status.
    pub infos: BTreeMap<MemberId, admin::InfoResponse>,
    /// The leader's view. If there are several clusters, it comes from any one of them.
    pub leader_view: Option<LeaderView>,
    /// Some member rejected the query because it is replaying its log after a restart. That member may be the leader,
    /// so a missing `leader_view` does not prove that there is none.
    pub replaying: bool,
    /// Why the operator cannot log in to a member that runs. Set only if no leader responded.
    pub refusal: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LeaderView {
    /// Where the leader was reached.
    pub url: String,
    pub cluster: ClusterId,
    pub leader: MemberId,
    pub db_bytes: u64,
    pub members: Vec<pb::Member>,
    pub read_replicas: BTreeSet<MemberId>,
    pub progress: BTreeMap<MemberId, admin::MemberProgress>,
    pub quorum_checks: BTreeMap<MemberId, QuorumChecks>,
    /// Members whose data differs from the others'.
    pub corrupt: BTreeSet<MemberId>,
    /// The NOSPACE alarm is raised, so the cluster rejects writes.
    pub no_space: bool,
}

/// Whether a member may be stopped, and whether it may be removed; or why not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumChecks {
    pub stop: Result<(), QuorumRisk>,
    pub remove: Result<(), QuorumRisk>,
}

/// Queries the members at `urls`. `tls` is `None` if TLS is disabled.
pub async fn query_members(urls: impl IntoIterator<Item = String>, tls: Option<&Credentials>) -> MemberResponses {
    let mut calls: JoinSet<_> = urls.into_iter().map(|url| query_member(url, tls.cloned())).collect();
    let mut responses = MemberResponses::default();
    let mut refusals = BTreeSet::new();
    while let Some(joined) = calls.join_next().await {
        // A panic in a query is a bug, and counts as no response.
        let Ok(result) = joined else { continue };
        match result {
            Ok(MemberResponse { cluster, member, info, leader_view }) => {
                responses.clusters.insert(cluster);
                responses.infos.insert(member, info);
                responses.leader_view = responses.leader_view.or(leader_view);
            }
            Err(Failure::Replaying) => responses.replaying = true,
            Err(Failure::Refused(cause)) => _ = refusals.insert(cause),
            Err(Failure::Silent | Failure::Closed) => {}
        }
    }
    responses.refusal = refusals.pop_first().filter(|_| responses.leader_view.is_none());
    responses
}

struct MemberResponse {
    cluster: ClusterId,
    member: MemberId,
    info: admin::InfoResponse,
    /// Set if the member is the leader.
    leader_view: Option<LeaderView>,
}

async fn query_member(url: String, tls: Option<Credentials>) -> Result<MemberResponse, Failure> {
    let mut result = try_query(&url, tls.as_ref()).await;
    if let (Err(Failure::Closed), Some(tls)) = (&result, &tls)
        && rejects_certificate(&url, tls).await
    {
        result = Err(Failure::Refused(CERTIFICATE_REJECTED.to_owned()));
    }
    result.map_err(|failure| match failure {
        Failure::Refused(cause) => Failure::Refused(format!("cannot log in to the member at {url}: {cause}")),
        failure => failure,
    })
}

async fn try_query(url: &str, tls: Option<&Credentials>) -> Result<MemberResponse, Failure> {
    let channel = try_connect(url, tls, DEADLINE).await?;
    let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await?.into_inner();
    let header = status.header.as_ref().ok_or_else(|| Status::internal("the response has no header"))?;
    let cluster = ClusterId(header.cluster_id);
    let member = MemberId(header.member_id);
    let info = AdminClient::new(channel.clone()).info(admin::InfoRequest {}).await?.into_inner();
    if status.leader != header.member_id {
        return Ok(MemberResponse { cluster, member, info, leader_view: None });
    }
    let leader_view = match query_leader(url.to_owned(), &channel, &status).await.map_err(Failure::from) {
        Err(refused @ Failure::Refused(_)) => return Err(refused),
        // A member that has just lost leadership is treated as a follower.
        result => result.ok().flatten(),
    };
    Ok(MemberResponse { cluster, member, info, leader_view })
}

/// `deadline` applies to each call.
pub(super) async fn connect(url: &str, tls: Option<&Credentials>, deadline: Duration) -> Option<Channel> {
    try_connect(url, tls, deadline).await.ok()
}

async fn try_connect(url: &str, tls: Option<&Credentials>, deadline: Duration) -> Result<Channel, Failure> {
    let endpoint = Channel::from_shared(url.to_owned()).map_err(|_| Failure::Silent)?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(deadline);
    let endpoint = match tls {
        Some(tls) => {
            endpoint.tls_config(tls.config().timeout(DEADLINE)).map_err(|error| Failure::of_credentials(&error))?
        }
        None if url.starts_with("https:") => {
            return Err(Failure::Refused("the operator has no certificate, key or CAs".to_owned()));
        }
        None => endpoint,
    };

    let connected = tokio::time::timeout(LOOKUP_TIMEOUT + CONNECT_TIMEOUT + DEADLINE, endpoint.connect()).await;
    connected.map_err(|_| Failure::Silent)?.map_err(|error| Failure::of_connecting(&error))
}

/// Asks the leader about all members. Fails unless there is a quorum, because it reads the member list linearizably.
/// Returns `None` only if `status` has no header.
async fn query_leader(
    url: String,
    channel: &Channel,
    status: &pb::StatusResponse,
) -> Result<Option<LeaderView>, Status> {
    let mut client = AdminClient::new(channel.clone());
    let listed = ClusterClient::new(channel.clone()).member_list(pb::MemberListRequest { linearizable: true }).await?;
    // The member list shows a read replica as a learner, so the replicas must be fetched second. In the other order, a
    // replica that is added between the two calls would look like a leftover learner, and the planner would remove it.
    let replicas = client.read_replicas(admin::ReadReplicasRequest { linearizable: false }).await?;
    let read_replicas = replicas.into_inner().ids.into_iter().map(MemberId).collect();
    let progress = client.progress(admin::ProgressRequest {}).await?.into_inner();
    let get = pb::AlarmRequest { action: AlarmAction::Get.into(), ..pb::AlarmRequest::default() };
    let alarms = MaintenanceClient::new(channel.clone()).alarm(get).await?.into_inner().alarms;

    let members = listed.into_inner().members;
    let mut quorum_checks = BTreeMap::new();
    for member in &members {
        let stop = client.can_stop(admin::CanStopRequest { id: member.id }).await?.into_inner();
        let remove = client.can_remove(admin::CanRemoveRequest { id: member.id }).await?.into_inner();
        quorum_checks
            .insert(MemberId(member.id), QuorumChecks { stop: quorum_check(stop), remove: quorum_check(remove) });
    }

    let Some(header) = &status.header else { return Ok(None) };
    Ok(Some(LeaderView {
        url,
        cluster: ClusterId(header.cluster_id),
        leader: MemberId(header.member_id),
        db_bytes: u64::try_from(status.db_size).unwrap_or(0),
        members,
        read_replicas,
        progress: progress.members.into_iter().map(|member| (MemberId(member.id), member)).collect(),
        quorum_checks,
        no_space: alarms.iter().any(|alarm| alarm.alarm == i32::from(pb::AlarmType::Nospace)),
        corrupt: alarms
            .iter()
            .filter(|alarm| alarm.alarm == i32::from(pb::AlarmType::Corrupt))
            .map(|alarm| MemberId(alarm.member_id))
            .collect(),
    }))
}

fn quorum_check(verdict: admin::Verdict) -> Result<(), QuorumRisk> {
    if verdict.allowed { Ok(()) } else { Err(QuorumRisk(verdict.reason)) }
}
