//! Serves backup data: an etcd snapshot (`Maintenance.Snapshot`), a Conclave snapshot (`Admin.Archive`), and applied
//! log entries (`Admin.Log`).

use bytes::Bytes;
use conclave_node::maintenance::backup::BackupFormat;
use conclave_replica::log::{EntryKind, LogEntry};
use conclave_state::error::Code;
use conclave_storage::types::LogIndex;
use conclave_wire::{
    conclave::admin::v1::{self as admin, served_backup::Kind},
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

pub(crate) async fn log(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: admin::LogRequest = codec::decode(message)?;
    let view = api.handle.linearizable().await?;
    let handle = api.handle.clone();
    let applied = view.applied;
    let first = if request.first == 0 { applied } else { LogIndex(request.first) };
    let Some(entries) = api.readers.run(move || handle.entries(first, applied)).await? else {
        return Err(Status::new(Code::OutOfRange, "conclave: the log of this member does not have that entry"));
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
    Ok(codec::encode(&admin::LogResponse {
        header: Some(api.header(view.position.revision, api.handle.status().term)),
        applied_index: applied.0,
        entries: entries.into_iter().map(entry).collect(),
    }))
}
