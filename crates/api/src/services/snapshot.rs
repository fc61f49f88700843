//! Serves backup data: an etcd snapshot (`Maintenance.Snapshot`), a Conclave snapshot (`Admin.Archive`), and applied
//! log entries (`Admin.Log`).

use bytes::Bytes;
use conclave_node::maintenance::backup::BackupFormat;
use conclave_replica::log::{EntryKind, LogEntry};
use conclave_state::{
    bump,
    error::{Code, Error},
};
use conclave_storage::types::LogIndex;
use conclave_wire::{
    conclave::{
        admin::v1::{self as admin, served_backup::Kind},
        raft::v1::{LeaseCheckpoint, command},
    },
    etcdserverpb as pb,
};

use crate::{
    Api,
    pipeline::{
        codec,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

pub(crate) async fn stream(
    api: &Api,
    format: BackupFormat,
    mut messages: Requests,
    out: &Outgoing,
) -> Result<(), Status> {
    let _: pb::SnapshotRequest = codec::decode_streamed(messages.only().await?)?;
    let kind = if matches!(format, BackupFormat::Etcd) { Kind::EtcdSnapshot } else { Kind::Snapshot };
    // A new cluster agrees on its level just after its start, and the level decides how a restore raises the revision.
    api.handle.has_level(bump::LEVEL).await;
    let mut backup = api.handle.backup(format)?;
    // The storage version, as an etcd version number.
    let version = api.handle.agreed_versions().cluster.map_or(String::new(), |version| version.to_string());
    let mut header = Some(api.header(backup.revision, api.handle.status().term));

    let mut console_progress = api.inspector.backups.begin(kind, backup.revision);
    while let Some((blob, remaining_bytes)) = backup.chunks.recv().await {
        console_progress.add(blob.len());
        let response = pb::SnapshotResponse { header: header.take(), remaining_bytes, blob, version: version.clone() };
        out.send(codec::encode(&response)).await;
    }
    console_progress.complete();
    Ok(())
}

/// As `LogRequest::first`, asks for the last applied entry. An incremental backup starts from that entry.
const LAST_APPLIED: u64 = 0;

pub(crate) async fn log(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: admin::LogRequest = codec::decode(message)?;
    let mut response = read_log(api, request.first).await?;

    // A member's log is empty after it installs a snapshot, and stays empty while the cluster is idle. Give the backup
    // an entry to start from. A checkpoint of no leases changes nothing, and no alarm or feature level forbids it.
    if response.is_none() && request.first == LAST_APPLIED {
        let no_op = command::Kind::LeaseCheckpoint(LeaseCheckpoint::default());
        api.handle.propose(no_op, Bytes::new()).await?;
        response = read_log(api, LAST_APPLIED).await?;
    }

    match response {
        Some(response) => Ok(codec::encode(&response)),
        None => Err(Status::new(Code::OutOfRange, "conclave: the log of this member does not have that entry")),
    }
}

/// Reads applied entries from index `first`. Returns `None` if the log does not have that entry.
async fn read_log(api: &Api, first: u64) -> Result<Option<admin::LogResponse>, Error> {
    let view = api.handle.linearizable().await?;
    let handle = api.handle.clone();
    let applied = view.applied;
    let first = if first == LAST_APPLIED { applied } else { LogIndex(first) };
    let Some(entries) = api.readers.run(move || handle.entries(first, applied)).await? else {
        return Ok(None);
    };

    let mut console_progress = api.inspector.backups.begin(Kind::Log, view.position.revision);
    console_progress.add(entries.iter().map(|entry| entry.data.len()).sum());
    console_progress.complete();

    let entry = |LogEntry { index, term, kind, data }| admin::LogEntry {
        index: index.0,
        term: term.0,
        membership: kind != EntryKind::Normal,
        data,
    };
    Ok(Some(admin::LogResponse {
        header: Some(api.header(view.position.revision, api.handle.status().term)),
        applied_index: applied.0,
        entries: entries.into_iter().map(entry).collect(),
    }))
}
