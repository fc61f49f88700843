//! Serves backup data: an etcd snapshot (`Maintenance.Snapshot`), a Conclave snapshot (`Admin.Archive`), and applied
//! log entries (`Admin.Log`).

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
};

use bytes::Bytes;
use conclave_node::{
    handle::Handle,
    maintenance::backup::{Backup, BackupFormat},
};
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
use tokio::{sync::mpsc, task::JoinSet};

use super::downloads::must_give_way;
use crate::{
    Api,
    pipeline::{
        codec,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

const GAVE_WAY: Status = Status::new(
    Code::Unavailable,
    "conclave: the member ended the download, because it made no progress while the store was nearly full",
);

/// A backup that is being sent.
struct Download {
    /// `None` once the download has given way to writes. That ends the backup's thread, which holds the view.
    chunks: RefCell<Option<mpsc::Receiver<(Bytes, u64)>>>,
    /// Set whenever the client has made room for more.
    was_polled: Cell<bool>,
}

impl Download {
    async fn next_chunk(&self) -> Result<Option<(Bytes, u64)>, Status> {
        poll_fn(|cx| match &mut *self.chunks.borrow_mut() {
            Some(chunks) => chunks.poll_recv(cx).map(Ok),
            None => Err(GAVE_WAY).into(),
        })
        .await
    }

    /// Whether the backup's thread still runs, and has a chunk that the client could take.
    fn waits_for_client(&self) -> bool {
        self.chunks.borrow().as_ref().is_some_and(|chunks| !chunks.is_closed() && !chunks.is_empty())
    }

    async fn give_way_if_stalled(self: Rc<Self>, handle: Handle, origin: Option<SocketAddr>) {
        must_give_way(&handle, || self.was_polled.take() || !self.waits_for_client()).await;
        tracing::warn!(
            target: "conclave",
            remote = origin.map(|origin| origin.to_string()).unwrap_or_default(),
            "ending a stalled download because the store is nearly full"
        );
        self.chunks.take();
    }
}

pub(crate) async fn stream(
    api: &Api,
    format: BackupFormat,
    origin: Option<SocketAddr>,
    mut messages: Requests,
    out: &Outgoing,
) -> Result<(), Status> {
    let _: pb::SnapshotRequest = codec::decode_streamed(messages.only().await?)?;
    let kind = if matches!(format, BackupFormat::Etcd) { Kind::EtcdSnapshot } else { Kind::Snapshot };
    // A new cluster agrees on its level just after its start, and the level decides how a restore raises the revision.
    api.handle.has_level(bump::LEVEL).await;
    let Backup { revision, chunks } = api.handle.backup(format)?;
    // The storage version, as an etcd version number.
    let version = api.handle.agreed_versions().cluster.map_or(String::new(), |version| version.to_string());
    let mut header = Some(api.header(revision, api.handle.status().term));

    let download = Rc::new(Download { chunks: RefCell::new(Some(chunks)), was_polled: Cell::new(false) });
    let mut watchdog = JoinSet::new();
    watchdog.spawn_local(Rc::clone(&download).give_way_if_stalled(api.handle.clone(), origin));

    let mut sending = pin!(async {
        let mut console_progress = api.inspector.backups.begin(kind, revision);
        while let Some((blob, remaining_bytes)) = download.next_chunk().await? {
            console_progress.add(blob.len());
            let version = version.clone();
            out.send(codec::encode(&pb::SnapshotResponse { header: header.take(), remaining_bytes, blob, version }))
                .await;
        }
        console_progress.complete();
        Ok(())
    });
    poll_fn(|cx| {
        download.was_polled.set(true);
        sending.as_mut().poll(cx)
    })
    .await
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
