//! Maintenance: Status, Hash, HashKV, Defragment and MoveLeader. Alarm and Downgrade have files of their own.

use bytes::Bytes;
use conclave_node::handle::Handle;
use conclave_state::{mvcc, state, version};
use conclave_storage::types::{MemberId, Revision};
use conclave_wire::etcdserverpb as pb;

use super::alarm;
use crate::{
    Api,
    pipeline::{codec, status::Status},
};

pub(crate) fn status(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::StatusRequest = codec::decode(message)?;
    Ok(codec::encode(&member_status(&api.handle, api.limits.quota_bytes)))
}

/// Returns the response to `Maintenance.Status`.
#[must_use]
pub fn member_status(handle: &Handle, quota_bytes: i64) -> pb::StatusResponse {
    let status = handle.status();
    let size = handle.logical_size();
    let mut errors = Vec::new();
    if status.leader.is_none() {
        errors.push("etcdserver: no leader".to_owned());
    }
    errors.extend(handle.alarms().into_iter().map(alarm::text));
    // An obstacle is the reason why this member serves no clients, such as a replay of its log.
    errors.extend(handle.readiness().get().obstacle().map(str::to_owned));
    errors.extend(handle.space().is_low.then(|| "disk space is low".to_owned()));
    let agreed = handle.agreed_versions();
    pb::StatusResponse {
        header: Some(pb::ResponseHeader {
            cluster_id: status.cluster.0,
            member_id: status.member.0,
            revision: handle.read_view().position.revision.0,
            raft_term: status.term.0,
        }),
        version: version::ETCD.to_string(),
        db_size: i64::try_from(size.on_disk).unwrap_or(i64::MAX),
        db_size_in_use: i64::try_from(size.in_use).unwrap_or(i64::MAX),
        leader: status.leader.map_or(0, |leader| leader.0),
        raft_index: status.committed.0,
        raft_term: status.term.0,
        raft_applied_index: status.applied.0,
        errors,
        is_learner: status.learner,
        // Conclave migrates no schema, so the storage version is the cluster version.
        storage_version: agreed.cluster.map_or(String::new(), |version| version.to_string()),
        db_size_quota: handle.storage_quota().unwrap_or(quota_bytes),
        downgrade_info: Some(pb::DowngradeInfo {
            enabled: agreed.downgrade.is_some(),
            target_version: agreed.downgrade.map_or(String::new(), |version| version.to_string()),
        }),
    }
}

/// The transfer continues even if the client's deadline expires.
pub(crate) async fn move_leader(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::MoveLeaderRequest = codec::decode(message)?;
    api.handle.move_leader(MemberId(request.target_id)).await?;
    Ok(codec::encode(&pb::MoveLeaderResponse::default()))
}

pub(crate) async fn hash_kv(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::HashKvRequest = codec::decode(message)?;
    let revision = Revision(request.revision);
    let published = api.handle.published().clone();
    // Use the hash that was recorded for a compaction at this revision, if there is one.
    let recorded = api.handle.compaction_hashes();
    let compute = move || match recorded.get(revision) {
        Some(hash) => Ok((hash, published.load().position.revision)),
        None => mvcc::hash_published(&published, revision),
    };
    let (hash, current) = api.readers.run(compute).await??;
    let response = pb::HashKvResponse {
        header: Some(api.header(current, api.handle.status().term)),
        hash: hash.hash,
        compact_revision: hash.compacted.0,
        hash_revision: hash.revision.0,
    };
    Ok(codec::encode(&response))
}

pub(crate) async fn hash(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::HashRequest = codec::decode(message)?;
    let published = api.handle.published().clone();
    let (hash, current) = api.readers.run(move || state::hash(&published)).await??;
    let header = api.header(current, api.handle.status().term);
    Ok(codec::encode(&pb::HashResponse { header: Some(header), hash }))
}

/// Reclaims space sooner than the store would by itself. Clients are served meanwhile.
pub(crate) async fn defragment(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::DefragmentRequest = codec::decode(message)?;
    // If so configured, the gRPC health service reports `NOT_SERVING` while this guard lives. Calls still succeed.
    let not_serving = api.busy.begin();
    let compacted = api.handle.read_view().position.compacted;
    api.handle.defragment().await?;
    drop(not_serving);

    // The rewrite keeps the history that a running snapshot or backup reads. That can take as long as its client likes.
    api.handle.reclaim_history(compacted).await?;
    Ok(codec::encode(&pb::DefragmentResponse::default()))
}
