//! `backup create`: chooses a member, and uploads its snapshot stream.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use chrono::Utc;
use conclave_backup::{BackupUpload, Location, Manifest, Source};
use conclave_node::maintenance::backup::LINEAGE_HEADER;
use conclave_wire::{conclave::admin::v1::admin_client::AdminClient, etcdserverpb as pb};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tonic::{Code, Streaming};

use super::list;
use crate::{
    arguments::serializable,
    cli,
    client::{Client, Deadline, Endpoint, Fault, Repeat, stub},
    commands::{endpoint, snapshot::await_current},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Progress, humanize},
    server_error::{Kind, ServerError},
};

/// After a signal, a backup that is fully streamed gets this long to complete.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// Listens for SIGINT and SIGTERM, which abort a backup cleanly.
pub(super) struct Stop {
    int: Signal,
    term: Signal,
    requested: bool,
}

impl Stop {
    pub(super) fn new() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| Failure::new(code::ERROR, format!("cannot listen for signals: {error}")))
        };
        Ok(Self { int: listen(SignalKind::interrupt())?, term: listen(SignalKind::terminate())?, requested: false })
    }

    pub(super) async fn requested(&mut self) {
        tokio::select! {
            _ = self.int.recv() => {}
            _ = self.term.recv() => {}
        }
        self.requested = true;
    }

    pub(super) fn was_requested(&self) -> bool {
        self.requested
    }
}

/// A completed backup.
pub(super) struct CompletedBackup {
    pub(super) manifest: Manifest,
    pub(super) elapsed: Duration,
    endpoint: String,
}

impl CompletedBackup {
    pub(super) fn text(&self, location: &Location) -> String {
        let Manifest { name, revision, index, keys, archive, .. } = &self.manifest;
        let counts = list::counts_text(&self.manifest);
        let size = humanize(archive.bytes);
        let seconds = self.elapsed.as_secs_f64();
        format!(
            "Backup {name} stored in {}: revision {revision}, {keys} keys, {counts}, index {index}, {size}, \
             by {} in {seconds:.1} s\n",
            location.display(),
            self.endpoint
        )
    }
}

/// Takes one full backup, which is stored completely or not at all.
///
/// In a continuous backup, `chain` names the series of increments (batches of later log entries) that continues it.
pub(super) async fn create(
    invocation: &Invocation,
    location: &Location,
    snapshot_args: &cli::SnapshotArgs,
    chain: Option<String>,
    stop: &mut Stop,
) -> Result<CompletedBackup, Failure> {
    let allow_stale = serializable(&snapshot_args.consistency)?;
    let started = Instant::now();
    let mut stream = tokio::select! {
        stream = open_snapshot_stream(invocation, allow_stale) => stream?,
        () = stop.requested() => return Err(interrupted()),
    };

    let mut upload = BackupUpload::new(location, Source { chain, ..stream.source.clone() }, Utc::now(), rand::random());
    let mut progress = Progress::new();
    let uploaded = tokio::select! {
        uploaded = upload_stream(&mut stream, &mut upload, &mut progress) => uploaded,
        () = stop.requested() => Err(interrupted()),
    };
    if let Err(failure) = uploaded {
        upload.abort().await;
        return Err(failure);
    }

    let _progress = Progress::begin("completing the backup");
    let grace = async {
        stop.requested().await;
        tokio::time::sleep(STOP_GRACE).await;
    };
    let manifest = tokio::select! {
        manifest = upload.finish(snapshot_args.verify) => manifest?,
        () = grace => return Err(interrupted()),
    };
    Ok(CompletedBackup { manifest, elapsed: started.elapsed(), endpoint: stream.endpoint })
}

fn interrupted() -> Failure {
    Failure::new(code::INTERRUPTED, "interrupted before the backup was complete")
}

/// A member's snapshot stream.
struct SnapshotStream {
    endpoint: String,
    source: Source,
    /// The first message, which was read early for its header and is still to be uploaded.
    first: Option<pb::SnapshotResponse>,
    rest: Streaming<pb::SnapshotResponse>,
    /// Keeps the connection open.
    _client: Client,
}

async fn upload_stream(
    stream: &mut SnapshotStream,
    upload: &mut BackupUpload,
    progress: &mut Progress,
) -> Result<(), Failure> {
    loop {
        let part = match stream.first.take() {
            Some(part) => Some(part),
            None => stream.rest.message().await.map_err(|status| {
                let reason = crate::client::status_text(&status);
                Failure::new(code::INTERRUPTED, format!("{} stopped streaming: {reason}", stream.endpoint))
                    .hint("No backup was created. Retry, or choose another member with --endpoints.")
            })?,
        };
        let Some(part) = part else { return Ok(()) };
        upload.push(part.blob).await?;
        progress.show(upload.bytes(), part.remaining_bytes);
    }
}

/// Opens a snapshot stream on the best available member.
async fn open_snapshot_stream(invocation: &Invocation, allow_stale: bool) -> Result<SnapshotStream, Failure> {
    let targets = ranked_endpoints(invocation).await;
    let mut failure = None;
    for target in targets {
        match open_on_member(invocation, target, allow_stale).await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = Some(error),
        }
    }
    let failure = failure.unwrap_or_else(|| Failure::new(code::BAD_CONNECTION, "etcdclient: no available endpoints"));
    let is_rejected =
        failure.is_any(&[Kind::PermissionDenied, Kind::AuthFailed, Kind::UserEmpty]) || failure.is_lost_connection();
    Err(if failure.has_code(Code::Unimplemented) {
        failure.hint("Backups need a Conclave member. For etcd, use `conclavectl snapshot save FILE`.")
    } else if allow_stale || is_rejected {
        failure
    } else {
        failure.hint("If the cluster has no quorum, --consistency=s backs up one member's possibly stale state.")
    })
}

/// In order of preference as the source of a backup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Follower,
    Leader,
    Learner,
    Unresponsive,
}

/// Orders --endpoints by `Role`, and within a role puts the most up-to-date member first. Unresponsive members stay in
/// the list, so that there is an error to report if no member responds.
async fn ranked_endpoints(invocation: &Invocation) -> Vec<Endpoint> {
    let targets = invocation.config.targets.clone();
    if targets.len() < 2 {
        return targets;
    }
    let tasks: Vec<_> = targets
        .into_iter()
        .map(|target| {
            let mut client = endpoint::member_client(invocation, target.clone());
            tokio::task::spawn_local(async move {
                let deadline = client.deadline();
                (target, endpoint::status(&mut client, deadline).await.ok())
            })
        })
        .collect();

    let mut ranked = Vec::new();
    for task in tasks {
        let (target, status) = task.await.expect("the task neither panics nor is aborted");
        let rank = match status {
            Some(status) => {
                let is_leader = status.header.unwrap_or_default().member_id == status.leader;
                let role = if status.is_learner {
                    Role::Learner
                } else if is_leader {
                    Role::Leader
                } else {
                    Role::Follower
                };
                (role, Reverse(status.raft_applied_index))
            }
            None => (Role::Unresponsive, Reverse(0)),
        };
        ranked.push((rank, target));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, target)| target).collect()
}

/// Returns the cluster's lineage: fingerprints of its data directories.
pub(in crate::commands) fn lineage_in(metadata: &tonic::metadata::MetadataMap) -> Vec<String> {
    let lineage = metadata.get(LINEAGE_HEADER).and_then(|value| value.to_str().ok());
    lineage.unwrap_or_default().split_terminator(',').map(str::to_owned).collect()
}

/// Returns the stream of a snapshot, and the cluster's lineage.
async fn request_archive(
    client: &mut Client,
    deadline: Deadline,
) -> Result<(Streaming<pb::SnapshotResponse>, Vec<String>), Fault> {
    // `rpc!` would drop the response's metadata, which has the lineage.
    let limit = client.config.max_recv;
    let requested = client.call(Repeat::Yes, deadline, pb::SnapshotRequest {}, async |channel, request| {
        let response = stub!(AdminClient, channel, limit).archive(request).await?;
        let lineage = lineage_in(response.metadata());
        Ok(response.map(|stream| (stream, lineage)))
    });
    requested.await
}

async fn open_on_member(
    invocation: &Invocation,
    target: Endpoint,
    allow_stale: bool,
) -> Result<SnapshotStream, Failure> {
    let mut client = endpoint::member_client(invocation, target);
    let endpoint = client.endpoint().to_owned();
    let deadline = client.deadline();
    let failed = |failure: Failure| failure.within(code::INTERRUPTED, |text| format!("{endpoint}: {text}"));
    client.connected(deadline).await.map_err(|fault| failed(fault.failure(code::INTERRUPTED)))?;

    let acknowledged_revision = if allow_stale {
        0
    } else {
        await_current(&mut client, deadline).await.map_err(|fault| failed(fault.failure(code::INTERRUPTED)))?
    };

    let requested = request_archive(&mut client, Deadline::NEVER);
    let (mut rest, lineage) = requested.await.map_err(|fault| failed(fault.failure(code::INTERRUPTED)))?;

    let rejected = |reason: String| failed(Failure::new(code::INTERRUPTED, reason));
    let first = match deadline.limit(rest.message()).await {
        Some(Ok(Some(first))) => first,
        Some(Ok(None)) => return Err(rejected("the snapshot stream was empty".to_owned())),
        Some(Err(status)) => return Err(rejected(crate::client::status_text(&status)).caused_by(&status)),
        None => return Err(rejected("timed out waiting for the snapshot".to_owned())),
    };
    let header = first.header.unwrap_or_default();
    if header.revision < acknowledged_revision {
        return Err(rejected(format!(
            "it has revision {}, but {acknowledged_revision} was acknowledged",
            header.revision
        )));
    }

    let source = Source {
        cluster: header.cluster_id,
        member: header.member_id,
        revision: header.revision,
        server_version: first.version.clone(),
        estimate: first.remaining_bytes.saturating_add(first.blob.len() as u64),
        chain: None,
        lineage,
        serializable: allow_stale,
    };
    Ok(SnapshotStream { endpoint, source, first: Some(first), rest, _client: client })
}
