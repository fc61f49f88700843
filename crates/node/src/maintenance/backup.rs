//! Streams a backup of the whole state from a low-priority thread, no faster than the client reads it.

use std::{
    io::{self, Write},
    sync::Arc,
    thread,
};

use bytes::Bytes;
use conclave_replica::throttle::QUANTUM_BYTES;
use conclave_state::{
    etcd_file::Measurement,
    snapshot::{SnapshotMeta, SnapshotWriter, TrailerBuilder},
    state::Point,
};
use conclave_storage::{
    engine::View,
    types::{LogIndex, Revision},
};
use tokio::sync::mpsc;

use crate::runtime::{
    shared::Shared,
    thread::{run_as, spawn_background},
};

/// Response metadata of `Admin.Archive`: comma-separated fingerprints of the members' *incarnations*, the random
/// numbers that identify their data directories.
pub const LINEAGE_HEADER: &str = "conclave-lineage";

/// Bytes per message. Other clients of the same thread wait while one is sent.
const CHUNK_BYTES: usize = 128 << 10;
/// Bytes per message in etcd's format. Go's gRPC clears a buffer of 1 MiB for each message above 32 KiB. With messages
/// much smaller than that buffer, the clearing takes a sixth of `etcdctl`'s time.
const ETCD_CHUNK_BYTES: usize = 768 << 10;
/// Messages that may be ready before the client takes them.
const QUEUED_CHUNKS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupFormat {
    /// Conclave's snapshot format (`snapshot`).
    Snapshot,
    /// etcd's snapshot format (`etcd_file`).
    Etcd,
}

/// A stream of the state at one point in time. Dropping it cancels the backup.
pub struct Backup {
    pub revision: Revision,
    /// Chunks, each with the bytes remaining before the digest. For Conclave's format this is an estimate.
    pub chunks: mpsc::Receiver<(Bytes, u64)>,
}

impl Backup {
    /// Starts a backup of a store of about `estimate` bytes. Returns `None` if too many are running.
    pub(crate) fn begin(shared: &Arc<Shared>, format: BackupFormat, estimate: u64) -> Option<Self> {
        let (view, point, pin) = shared.snapshots.backup(&shared.published)?;
        let (channel, chunks) = mpsc::channel(QUEUED_CHUNKS);
        let shared = Arc::clone(shared);
        let revision = point.revision;
        let sender = BackupSender {
            channel,
            remaining: estimate,
            uncharged: 0,
            applied: point.index,
            shared: Arc::clone(&shared),
        };

        let write_backup = move || {
            let outcome = match format {
                BackupFormat::Snapshot => sender.write_snapshot(view, point),
                BackupFormat::Etcd => sender.write_etcd_file(view, point),
            };
            // The pin has kept the view's history from being reclaimed.
            drop(pin);
            if outcome.is_err() {
                shared.reclaim_released_view();
            }
        };
        spawn_background("backup", write_backup).ok().map(|_| Self { revision, chunks })
    }
}

/// The sending side of a backup. Writes fail once the reader is gone.
#[derive(Clone)]
struct BackupSender {
    channel: mpsc::Sender<(Bytes, u64)>,
    remaining: u64,
    /// Bytes not yet charged to the throttle.
    uncharged: u64,
    /// The applied index when the throttle was last consulted.
    applied: LogIndex,
    shared: Arc<Shared>,
}

impl BackupSender {
    fn write_snapshot(
        mut self,
        view: View,
        Point { index, term, revision, compacted, conf_state }: Point,
    ) -> io::Result<()> {
        let meta = SnapshotMeta { cluster: self.shared.identity.cluster, index, term, revision, conf_state };
        let mut writer = SnapshotWriter::new(view, meta, compacted);
        let mut trailer = TrailerBuilder::new();
        for number in 0.. {
            let Some(chunk) = writer.chunk(number) else { break };
            // The size is only an estimate, which must not reach 0 before the end.
            self.remaining = self.remaining.max(chunk.bytes.len() as u64 + 1);
            for part in chunk.bytes.chunks(CHUNK_BYTES) {
                trailer.pass(part);
                self.send(chunk.bytes.slice_ref(part))?;
            }
        }

        self.remaining = 0;
        self.send(trailer.end().into())
    }

    fn write_etcd_file(mut self, view: View, point: Point) -> io::Result<()> {
        let measurement = Measurement::new(view, point, &self.shared.temp_dir);
        // The client has nothing to do until the length is known, so a second thread helps. It inherits the low priority.
        // If it cannot start, this one measures everything.
        thread::scope(|scope| {
            let (measurement, mut helper) = (&measurement, self.clone());
            let help = move || run_as("backup", || measurement.run(&mut |bytes| helper.throttle(bytes)));
            let _ = thread::Builder::new().name("backup".to_owned()).spawn_scoped(scope, help);
            measurement.run(&mut |bytes| self.throttle(bytes));
        });

        let export = measurement.finish();
        self.remaining = export.bytes();
        export.write(&mut ChunkWriter { sender: self, chunk: Vec::new() }).inspect_err(|error| {
            // A broken pipe only means that the client has gone.
            if error.kind() != io::ErrorKind::BrokenPipe {
                tracing::error!(target: "conclave", %error, "cannot complete the snapshot");
            }
        })
    }

    fn send(&mut self, chunk: Bytes) -> io::Result<()> {
        self.remaining = self.remaining.saturating_sub(chunk.len() as u64);
        self.throttle(chunk.len());
        self.channel.blocking_send((chunk, self.remaining)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Does not pause once the reader is gone, to free the backup slot sooner.
    fn throttle(&mut self, bytes: usize) {
        self.uncharged += bytes as u64;
        if self.uncharged >= QUANTUM_BYTES && !self.channel.is_closed() {
            let throttle = &self.shared.throttle;
            let applied = self.shared.applied();
            // The throttle may exempt a backup while no writes are applied.
            let is_idle = applied == self.applied;
            self.applied = applied;
            throttle.pause(throttle.charge_backup(std::mem::take(&mut self.uncharged), is_idle));
        }
    }
}

/// Collects a file in etcd's format into messages. Unlike a `BufWriter`, it hands over its buffer without a copy.
struct ChunkWriter {
    sender: BackupSender,
    chunk: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == ETCD_CHUNK_BYTES {
            self.flush()?;
        }
        let free_bytes = ETCD_CHUNK_BYTES - self.chunk.len();
        let taken = &bytes[..bytes.len().min(free_bytes)];
        self.chunk.reserve_exact(free_bytes);
        self.chunk.extend_from_slice(taken);
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() { Ok(()) } else { self.sender.send(std::mem::take(&mut self.chunk).into()) }
    }
}
