//! Conclave's Admin service, for operations that etcd's API lacks.
//!
//! Quorum checks are read-only and use the leader's current view of each member. A follower returns etcd's "not leader"
//! error; any member's Status names the leader.

use std::time::Duration;

use bytes::Bytes;
use conclave_net::tls::Loaded;
use conclave_node::datadir::FORMAT;
use conclave_replica::raft::{
    message::PEER_PROTOCOL,
    quorum_check::{MemberProgress, QuorumCheck},
};
use conclave_state::{error::Error, members, state, version};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::{
    admin::v1 as pb,
    raft::v1::{MemberReplace, command::Kind},
};

use super::cluster;
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

/// Poll interval while a replaced voter is removed. A commit takes about this long.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn progress(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::ProgressRequest = codec::decode(message)?;
    let progress = api.handle.progress()?;
    let describe = |member: &MemberProgress| pb::MemberProgress {
        id: member.id.0,
        voter: member.voter,
        leader: member.id == api.member,
        match_index: member.matched.0,
        lag: progress.last.0.saturating_sub(member.matched.0),
        alive: member.alive,
        ready: member.ready,
    };
    let response = pb::ProgressResponse {
        header: Some(api.current_header()),
        last_index: progress.last.0,
        commit_index: progress.commit.0,
        members: progress.members.iter().map(describe).collect(),
    };
    Ok(codec::encode(&response))
}

pub(crate) fn can_remove(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::CanRemoveRequest = codec::decode(message)?;
    Ok(encode_quorum_check(api, api.handle.progress()?.can_remove(MemberId(request.id))))
}

pub(crate) fn can_stop(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::CanStopRequest = codec::decode(message)?;
    let survey = api.handle.progress()?;
    let mut check = survey.can_stop(MemberId(request.id));

    // Open connections outlast their certificates, so the members still look healthy.
    let is_connected = survey.members.iter().any(|member| member.id.0 == request.id && member.alive);
    if is_connected && expired_certificates(api).any(|listener| matches!(listener, "peer" | "members")) {
        let reason = "the leader's peer certificate has expired, so a stopped member could not rejoin; renew it first";
        check.against.get_or_insert_with(|| reason.to_owned());
    }
    Ok(encode_quorum_check(api, check))
}

/// Returns the listeners on which this member presents an expired certificate.
fn expired_certificates(api: &Api) -> impl Iterator<Item = &'static str> {
    let now = chrono::Utc::now().timestamp();
    let has_expired = move |loaded: &Loaded| !loaded.certificate.is_ca && loaded.certificate.not_after <= now;
    api.certificates.loaded().into_iter().filter(has_expired).map(|loaded| loaded.listener)
}

fn encode_quorum_check(api: &Api, advice: QuorumCheck) -> Bytes {
    let count = |count| u32::try_from(count).unwrap_or(u32::MAX);
    codec::encode(&pb::Verdict {
        header: Some(api.current_header()),
        allowed: advice.against.is_none(),
        reason: advice.against.unwrap_or_default(),
        healthy: count(advice.healthy),
        needed: count(advice.needed),
    })
}

/// Responds once the old voter is removed. The replacement continues if the client cancels.
pub(crate) async fn replace(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ReplaceRequest = codec::decode(message)?;
    // The new voter must support the cluster's feature level.
    super::upgrade::require_cluster_level(api, MemberId(request.new_id)).await?;
    // The leader sets `not_ready` if the new member has not caught up.
    let command = MemberReplace { old: request.old_id, new: request.new_id, not_ready: false };
    cluster::propose_change(api, metadata, Kind::MemberReplace(command)).await?;

    // The old voter is removed when Raft leaves the joint configuration. Wait up to ten election timeouts for that.
    let mut polls_left = api.limits.election_timeout.as_millis() * 10 / POLL_INTERVAL.as_millis();
    let members = loop {
        let view = api.handle.read_view();
        if members::is_removed(&view.view, MemberId(request.old_id)) {
            break members::all(&view.view);
        }
        polls_left = polls_left.checked_sub(1).ok_or(Error::Timeout)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let response =
        pb::ReplaceResponse { header: Some(api.current_header()), members: cluster::encode_members(members) };
    Ok(codec::encode(&response))
}

pub(crate) fn info(api: &Api, message: Bytes, metadata: &Metadata) -> Result<Bytes, Status> {
    let _: pb::InfoRequest = codec::decode(message)?;
    let status = api.handle.status();
    let size = api.handle.size();
    let store = api.handle.read_view();
    let position = store.position;
    let bytes = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
    let is_root = state::authorize(&store.view, metadata.caller.as_ref(), &state::Request::Root).is_ok();
    let anonymous_user = api.admission.anonymous_user.as_ref();
    let anonymous_access = anonymous_user
        .map(|user| pb::AnonymousAccess { clients: is_root.then(|| user.clients()), ..user.describe(&store) });
    let response = pb::InfoResponse {
        header: Some(api.current_header()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        etcd_version: version::ETCD.to_string(),
        level: state::LEVEL,
        data_format: FORMAT,
        peer_protocol: PEER_PROTOCOL,
        raft_index: status.committed.0,
        applied_index: status.applied.0,
        revision: position.revision.0,
        // A store that was never compacted has -1, which is reported as 0.
        compacted_revision: position.compacted.0.max(0),
        db_size: bytes(size.on_disk),
        db_size_in_use: bytes(size.in_use),
        learner: status.learner,
        draining: api.handle.is_draining(),
        cluster_level: version::cluster(&store.view).level,
        finalizable_level: version::finalizable_level(&store.view).unwrap_or(0),
        due_index: api.handle.due_index().0,
        expired_certificates: expired_certificates(api).map(str::to_owned).collect(),
        anonymous_access,
        has_znodes: Some(api.handle.zk_tree().summary().nodes > 0),
        refused_registrations: is_root.then(|| api.admission.refusals.report(api.registry.catalog().ok())),
    };
    Ok(codec::encode(&response))
}

pub(crate) async fn drain(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::DrainRequest = codec::decode(message)?;
    api.handle.drain(request.undo).await;
    let leader = api.handle.status().leader.map_or(0, |leader| leader.0);
    Ok(codec::encode(&pb::DrainResponse { header: Some(api.current_header()), leader }))
}

pub(crate) fn certificates(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::CertificatesRequest = codec::decode(message)?;
    let describe = |loaded: Loaded| pb::Certificate {
        door: loaded.listener.to_owned(),
        file: loaded.certificate.file.display().to_string(),
        sha256: loaded.certificate.fingerprint.to_vec().into(),
        subject: loaded.certificate.subject,
        not_after: loaded.certificate.not_after,
        authority: loaded.certificate.is_ca,
        trouble: loaded.error,
    };
    let certificates = api.certificates.loaded().into_iter().map(describe).collect();
    Ok(codec::encode(&pb::CertificatesResponse { header: Some(api.current_header()), certificates }))
}
