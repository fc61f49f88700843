//! Stages an incoming snapshot: writes it to a file, verifies and syncs it, and keeps it until it is installed.
//!
//! ```text
//! DATA/archive/partial   chunks received so far; safe to delete
//! DATA/archive/staged    a complete snapshot, synced before the rename
//! ```
//!
//! The leader sends the snapshot in numbered *chunks*. Its contents are verified in *blocks* of records, which may span
//! chunks. The blocks also fill the *new store*, which replaces this member's store at the install.
//!
//! There is one snapshot at a time. After a crash, `partial` may hold anything, so its valid prefix is found by reading
//! it. That prefix is then written again: after a failed sync, the kernel can serve pages from its cache that it will
//! never write to disk (`docs/internals/decisions/storage.md`). `staged` is trusted to be durable, but each block is
//! verified when read.
//!
//! The receiver syncs after every 8 MiB, so that no long sync stalls other writers on the disk. Synced or read data is
//! evicted from the page cache, so a few pages serve the whole file. All calls block, so async callers need a thread.
//!
//! A connection that starts at the first chunk also builds the new store as it goes. A later connection takes that
//! store over if the earlier connection is still open. Otherwise, and after a restart, the store is built from the file
//! once the file is complete.
//!
//! # Invariants
//!
//! - A staged snapshot is complete and durable. The rename follows verification and the sync, and is durable before it
//!   is reported (`snapshot_torture` in the test crate crashes at every call).
//! - The new store is built before the response [`ToSender::Staged`]. Once Raft has accepted a snapshot, the member cannot
//!   start without installing it, so a lack of space must show before that.
//! - A snapshot that Raft accepted is not replaced or removed until the installed state is flushed (assertions).
//! - Every response stays true after a crash, except [`ToSender::Have`], which only gives a resume point.

use std::{
    io,
    sync::{Arc, Mutex, Weak},
};

use conclave_state::{
    snapshot::{
        CHUNK_BYTES, Checker, Chunk, ChunkAction, InvalidSnapshot, Receiver, Rejection, SnapshotMeta, ToSender,
    },
    state::{NextState, Point},
};
use conclave_storage::{
    engine::Engine,
    failure::{self, Failure},
    fs::LogIo,
    sync::lock,
    types::{ClusterId, LogIndex, Term},
};

use super::install::InstallFailed;
use crate::log::EXIT_LOG;

const PARTIAL: &str = "partial";
const STAGED: &str = "staged";
const NO_SPACE_FOR_STORE: &str = "no space for the new store";

/// Chunks between syncs: 8 MiB at the default chunk size.
const SYNC_CHUNKS: u64 = 32;
/// Chunks between writebacks. The disk then works while more chunks arrive, and a sync has little left to wait for.
const WRITEBACK_CHUNKS: u64 = 4;
/// Bytes read at a time when verifying a file.
const READ_BYTES: u64 = 1 << 20;
/// Bytes read and then evicted at a time when building a store from the file. This is the largest page size of the page
/// cache, which evicts only whole pages.
const LARGEST_PAGE: u64 = 2 << 20;

/// A fatal file error, as for the log. The call's effect is unknown until the next start.
#[derive(Debug, thiserror::Error)]
#[error("snapshot: cannot {action} {file}: {source}")]
pub struct StagingFailed {
    action: &'static str,
    file: &'static str,
    pub source: io::Error,
}

impl From<StagingFailed> for Failure {
    fn from(failed: StagingFailed) -> Self {
        Self::of_disk(EXIT_LOG, failed.source.kind(), failed.to_string())
    }
}

fn failed(action: &'static str, file: &'static str) -> impl FnOnce(io::Error) -> StagingFailed {
    move |source| StagingFailed { action, file, source }
}

/// One transfer attempt. Its chunks are rejected once a later attempt has been accepted.
pub struct Session {
    /// Accepted attempts are numbered from 1. A rejected one has 0.
    number: u64,
    /// The new store, built from the chunks so far. The session owns it, so that an abandoned transfer frees its space.
    /// It is `None` if this session resumes a transfer whose store was already dropped. `finish` then builds the store
    /// from the file.
    store: Arc<Mutex<Option<NextState>>>,
}

/// The staging area for one incoming snapshot.
pub struct Staging<I: LogIo> {
    io: Arc<I>,
    engine: Engine,
    cluster: ClusterId,
    slot: Slot<I::File>,
    /// The number of the only session whose chunks are accepted.
    latest_session: u64,
    /// Refers to `store` of the latest session. The next session takes the store from there, so that a hung connection
    /// holds no disk space.
    latest_store: Weak<Mutex<Option<NextState>>>,
    chunk_bytes: u64,
}

/// The one snapshot file that the staging area holds.
enum Slot<F> {
    Empty,
    /// A partial snapshot left by an earlier boot.
    Leftover(F),
    Partial {
        file: F,
        receiver: Box<Receiver>,
        /// The sending leader's term.
        term: Term,
    },
    Staged {
        file: F,
        meta: SnapshotMeta,
        claim: Claim,
        /// The new store. `None` if an earlier boot staged the snapshot, or once the install has taken it.
        store: Option<NextState>,
    },
}

/// Whether the staged snapshot is in use. To *claim* it is to mark it as `Held`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// Left by an earlier boot, and may be replaced.
    Free,
    /// In use by Raft or by an install.
    Held,
}

impl<I: LogIo> Staging<I> {
    /// Loads the files left by an earlier boot. Deletes a staged snapshot that fails verification. Snapshots are
    /// installed into `engine`.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn open(io: I, cluster: ClusterId, engine: Engine) -> Result<Self, StagingFailed> {
        let mut staging = Self {
            io: Arc::new(io),
            engine,
            cluster,
            slot: Slot::Empty,
            latest_session: 0,
            latest_store: Weak::new(),
            chunk_bytes: CHUNK_BYTES as u64,
        };

        let names = staging.io.list().map_err(failed("list", "the snapshot directory"))?;
        let has = |name: &str| names.iter().any(|found| found == name);
        if has(STAGED) {
            // A crash may have left the rename unsynced. Raft may restart its log after this snapshot, so a later power
            // failure must not undo the rename.
            staging.io.sync_dir().map_err(failed("sync the directory of", STAGED))?;
            let file = staging.io.open(STAGED).map_err(failed("open", STAGED))?;
            match staging.verify_file(&file)? {
                Ok(meta) => staging.slot = Slot::Staged { file, meta, claim: Claim::Free, store: None },
                Err(broken) => {
                    tracing::error!(target: "conclave", %broken, "removed a corrupt staged snapshot");
                    staging.remove(STAGED)?;
                }
            }
        }
        if has(PARTIAL) {
            match staging.slot {
                Slot::Empty => {
                    staging.slot = Slot::Leftover(staging.io.open(PARTIAL).map_err(failed("open", PARTIAL))?)
                }
                _ => staging.remove(PARTIAL)?,
            }
        }
        Ok(staging)
    }

    /// Overrides the chunk size, which must match the sender's.
    #[must_use]
    pub fn in_chunks_of(self, bytes: usize) -> Self {
        Self { chunk_bytes: bytes as u64, ..self }
    }

    fn receiver(&self, meta: &SnapshotMeta) -> Receiver {
        Receiver::new(meta.clone()).in_chunks_of(usize::try_from(self.chunk_bytes).expect("a chunk fits in memory"))
    }

    /// Reads the whole staged file. The outer error is a failed read, and the inner one describes invalid contents.
    fn verify_file(&self, file: &I::File) -> Result<Result<SnapshotMeta, InvalidSnapshot>, StagingFailed> {
        let mut checker = Checker::new();
        let mut offset = 0;
        let length = self.io.len(file).map_err(failed("measure", STAGED))?;
        while offset < length {
            let bytes = self.read(file, STAGED, offset, READ_BYTES.min(length - offset))?;
            if let Err(broken) = checker.push(&bytes, &mut |_| {}) {
                return Ok(Err(broken));
            }
            offset += bytes.len() as u64;
        }

        if !checker.is_complete() {
            return Ok(Err(InvalidSnapshot::Short));
        }
        let meta = checker.meta().expect("a complete snapshot has a header").clone();
        let is_expected = meta.cluster == self.cluster && matches_header(&meta, checker.applied());
        Ok(if is_expected { Ok(meta) } else { Err(InvalidSnapshot::NotAsAnnounced) })
    }

    fn read(&self, file: &I::File, name: &'static str, offset: u64, length: u64) -> Result<Vec<u8>, StagingFailed> {
        let mut bytes = vec![0; usize::try_from(length).expect("a chunk fits in memory")];
        self.io.read_at(file, offset, &mut bytes).map_err(failed("read", name))?;
        Ok(bytes)
    }

    fn remove(&self, name: &'static str) -> Result<(), StagingFailed> {
        // This need not be durable, since a file that reappears is verified like any other.
        self.io.unlink(name).map_err(failed("remove", name))
    }

    /// Returns the complete, durable snapshot, if any.
    #[must_use]
    pub fn staged(&self) -> Option<&SnapshotMeta> {
        match &self.slot {
            Slot::Staged { meta, .. } => Some(meta),
            _ => None,
        }
    }

    /// Rejects a snapshot without examining it.
    pub fn reject(&self, reason: Rejection) -> (Session, ToSender) {
        (Session { number: 0, store: Arc::default() }, ToSender::Rejected(reason))
    }

    /// Starts receiving a snapshot from the leader of `term`. `applied` is this member's applied index.
    ///
    /// Returns the session for its chunks and the response for the leader. On [`ToSender::Staged`], the snapshot is
    /// claimed for the caller, as after the last chunk.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn begin(
        &mut self,
        meta: &SnapshotMeta,
        term: Term,
        applied: LogIndex,
    ) -> Result<(Session, ToSender), StagingFailed> {
        if meta.cluster != self.cluster || meta.index <= applied {
            return Ok(self.reject(Rejection::Unwanted));
        }

        let response = match &mut self.slot {
            // Raft or an install is using the staged snapshot.
            Slot::Staged { claim: Claim::Held, .. } => return Ok(self.reject(Rejection::Busy)),
            // An earlier boot staged this same snapshot, so only its store remains to be built.
            Slot::Staged { meta: staged, .. } if staged == meta => self.finish(None)?,
            // The offer is older than the transfer in progress: it has an earlier term, or a lower index in the same term.
            Slot::Partial { receiver, term: current_term, .. }
                if (term, meta.index) < (*current_term, receiver.meta().index) =>
            {
                return Ok(self.reject(Rejection::Busy));
            }
            // The same snapshot is partly here, so resume it.
            Slot::Partial { receiver, term: current_term, .. } if receiver.meta() == meta => {
                *current_term = term;
                ToSender::Have(receiver.have())
            }
            // The offer replaces anything else, including an older transfer, whose leader may have died.
            Slot::Empty | Slot::Leftover(_) | Slot::Partial { .. } | Slot::Staged { .. } => {
                ToSender::Have(self.start_partial(meta, term)?)
            }
        };

        let session = self.start_session(&response);
        Ok((session, response))
    }

    /// Starts the session that supersedes all earlier ones. `response` tells the leader how many chunks are here.
    fn start_session(&mut self, response: &ToSender) -> Session {
        self.latest_session += 1;
        // A new transfer starts a store, and a resumed one continues the earlier one. That store holds exactly the
        // blocks received so far, because `chunk` accepts only the latest session, and feeds its store and the file
        // together. The earlier store is taken in every case, so that its space is freed if it is not continued.
        let earlier = self.latest_store.upgrade().and_then(|store| lock(&store).take());
        let store = Arc::new(Mutex::new(match response {
            ToSender::Have(0) => Some(NextState::new(&self.engine)),
            ToSender::Have(_) => earlier,
            ToSender::Staged | ToSender::Rejected(_) => None,
        }));
        self.latest_store = Arc::downgrade(&store);
        Session { number: self.latest_session, store }
    }

    /// Assigns the slot to this snapshot, and returns how many of its chunks an earlier boot has left for reuse.
    /// Deletes the file of any other snapshot.
    fn start_partial(&mut self, meta: &SnapshotMeta, term: Term) -> Result<u64, StagingFailed> {
        match std::mem::replace(&mut self.slot, Slot::Empty) {
            Slot::Leftover(file) => {
                let receiver = self.recover_partial(&file, meta)?;
                if receiver.have() > 0 {
                    let have = receiver.have();
                    self.slot = Slot::Partial { file, receiver: Box::new(receiver), term };
                    return Ok(have);
                }
                self.remove(PARTIAL)?;
            }
            Slot::Partial { .. } => self.remove(PARTIAL)?,
            Slot::Staged { .. } => self.remove(STAGED)?,
            Slot::Empty => {}
        }

        let file = self.io.create(PARTIAL).map_err(failed("create", PARTIAL))?;
        let receiver = Box::new(self.receiver(meta));
        self.slot = Slot::Partial { file, receiver, term };
        Ok(0)
    }

    /// Rewrites the file's leading chunks that belong to this snapshot, and returns a receiver positioned after them.
    fn recover_partial(&self, file: &I::File, meta: &SnapshotMeta) -> Result<Receiver, StagingFailed> {
        let length = self.io.len(file).map_err(failed("measure", PARTIAL))?;
        let mut valid_chunks = length / self.chunk_bytes;
        let chunk = |number: u64| -> Result<Chunk, StagingFailed> {
            let bytes = self.read(file, PARTIAL, number * self.chunk_bytes, self.chunk_bytes)?;
            Ok(Chunk { number, bytes: bytes.into(), last: false })
        };

        // First pass: count the chunks that a receiver accepts.
        let mut receiver = self.receiver(meta);
        for number in 0..valid_chunks {
            if receiver.chunk(&chunk(number)?, &mut drop).is_err() {
                valid_chunks = number;
                break;
            }
        }

        // Second pass: rewrite all but the last accepted chunk, with a new receiver. The leader must send that chunk
        // again for two reasons. It may end inside a block that is not verified yet. It may also be the snapshot's
        // final chunk, and the file does not record the flag `last`.
        let mut receiver = self.receiver(meta);
        for number in 0..valid_chunks.saturating_sub(1) {
            let chunk = chunk(number)?;
            if receiver.chunk(&chunk, &mut drop).is_err() {
                return Ok(self.receiver(meta));
            }
            let offset = number * self.chunk_bytes;
            self.io.write_at(file, offset, &chunk.bytes).map_err(failed("write", PARTIAL))?;
            Self::sync_if_due(&self.io, file, &chunk, self.chunk_bytes)?;
        }
        Ok(receiver)
    }

    /// Stores a chunk. On [`ToSender::Staged`], the snapshot is claimed for the caller to offer to Raft.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn chunk(&mut self, session: &Session, chunk: &Chunk) -> Result<ToSender, StagingFailed> {
        let busy = Ok(ToSender::Rejected(Rejection::Busy));
        if session.number != self.latest_session {
            return busy;
        }
        let Slot::Partial { file, receiver, .. } = &mut self.slot else { return busy };

        let mut blocks = Vec::new();
        let (offset, last) = match receiver.chunk(chunk, &mut |block| blocks.push(block)) {
            Ok(ChunkAction::Duplicate) => return Ok(ToSender::Have(receiver.have())),
            Ok(ChunkAction::Write { offset }) => (offset, false),
            Ok(ChunkAction::Last { offset }) if matches_header(receiver.meta(), receiver.applied()) => (offset, true),
            Ok(ChunkAction::Last { .. }) => return self.abort(&InvalidSnapshot::NotAsAnnounced, Rejection::Broken),
            Err(broken) => return self.abort(&broken, Rejection::Broken),
        };

        if let Some(store) = &mut *lock(&session.store) {
            store.add_blocks(&blocks);
            if last {
                store.seal();
            }
            if store.is_out_of_space() {
                return self.abort(&NO_SPACE_FOR_STORE, Rejection::NoSpace);
            }
        }

        match self.io.write_at(file, offset, &chunk.bytes) {
            // A full disk loses no acknowledged data here, so keep serving without this snapshot.
            Err(error) if failure::is_full(error.kind()) => {
                return self.abort(&error, Rejection::NoSpace);
            }
            written => written.map_err(failed("write", PARTIAL))?,
        }
        Self::sync_if_due(&self.io, file, chunk, self.chunk_bytes)?;
        if !last {
            return Ok(ToSender::Have(receiver.have()));
        }
        let store = lock(&session.store).take();
        self.finish(store)
    }

    /// Stages and claims the complete snapshot in the slot, unless its store cannot be built.
    /// Without a `store`, builds one from the file.
    fn finish(&mut self, store: Option<NextState>) -> Result<ToSender, StagingFailed> {
        let store = match store.map_or_else(|| self.build_from_file(), Ok) {
            Ok(store) if store.is_out_of_space() => return self.abort(&NO_SPACE_FOR_STORE, Rejection::NoSpace),
            Ok(store) => Some(store),
            Err(InstallFailed::Damaged(broken)) => return self.abort(&broken, Rejection::Broken),
            Err(InstallFailed::Failed(failed)) => return Err(failed),
        };

        let (file, meta) = match std::mem::replace(&mut self.slot, Slot::Empty) {
            Slot::Partial { file, receiver, .. } => {
                self.io.rename(PARTIAL, STAGED).map_err(failed("rename", PARTIAL))?;
                self.io.sync_dir().map_err(failed("sync the directory of", STAGED))?;
                (file, receiver.meta().clone())
            }
            Slot::Staged { file, meta, .. } => (file, meta),
            Slot::Empty | Slot::Leftover(_) => unreachable!("the slot holds a complete snapshot"),
        };
        self.slot = Slot::Staged { file, meta, claim: Claim::Held, store };
        Ok(ToSender::Staged)
    }

    /// Builds the store from the complete snapshot in the slot. Stops early if the store runs out of space.
    fn build_from_file(&self) -> Result<NextState, InstallFailed> {
        let (Slot::Partial { file, .. } | Slot::Staged { file, .. }) = &self.slot else {
            unreachable!("the slot holds a complete snapshot")
        };
        let name = self.file_name();
        let length = self.io.len(file).map_err(failed("measure", name))?;
        let mut store = NextState::new(&self.engine);
        let mut checker = Checker::new();

        let mut offset = 0;
        while !checker.is_complete() && !store.is_out_of_space() {
            if offset == length {
                return Err(InstallFailed::Damaged(InvalidSnapshot::Short));
            }
            let end = length.min(offset + LARGEST_PAGE);
            let bytes = self.read(file, name, offset, end - offset)?;
            self.io.uncache(file, offset..end);
            offset = end;

            let mut blocks = Vec::new();
            checker.push(&bytes, &mut |block| blocks.push(block)).map_err(InstallFailed::Damaged)?;
            store.add_blocks(&blocks);
        }
        store.seal();
        Ok(store)
    }

    fn file_name(&self) -> &'static str {
        if self.staged().is_some() { STAGED } else { PARTIAL }
    }

    /// Syncs and evicts the file after every [`SYNC_CHUNKS`] chunks, and after the last one. In between, starts a
    /// writeback after every [`WRITEBACK_CHUNKS`].
    fn sync_if_due(io: &I, file: &I::File, chunk: &Chunk, chunk_bytes: u64) -> Result<(), StagingFailed> {
        let written = chunk.number + 1;
        if chunk.last || written.is_multiple_of(SYNC_CHUNKS) {
            io.sync_data(file).map_err(failed("sync", PARTIAL))?;
            io.uncache(file, written.saturating_sub(SYNC_CHUNKS) * chunk_bytes..written * chunk_bytes);
        } else if written.is_multiple_of(WRITEBACK_CHUNKS) {
            // On dirty pages, this starts the writeback.
            io.uncache(file, (written - WRITEBACK_CHUNKS) * chunk_bytes..written * chunk_bytes);
        }
        Ok(())
    }

    /// Deletes the slot's snapshot, and returns the rejection for the leader. The snapshot is never a claimed one:
    /// `chunk` works only on a partial snapshot, and `begin` rejects every offer while one is claimed.
    fn abort(&mut self, reason: &dyn std::fmt::Display, rejection: Rejection) -> Result<ToSender, StagingFailed> {
        tracing::warn!(target: "conclave", %reason, "aborted receiving a snapshot");
        let name = self.file_name();
        self.slot = Slot::Empty;
        self.remove(name)?;
        Ok(ToSender::Rejected(rejection))
    }

    /// Deletes the staged snapshot, after Raft ignored it or its state was installed and flushed.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn discard(&mut self, meta: &SnapshotMeta) -> Result<(), StagingFailed> {
        match &self.slot {
            Slot::Staged { meta: staged, .. } if staged == meta => {
                self.slot = Slot::Empty;
                self.remove(STAGED)
            }
            _ => Ok(()),
        }
    }

    /// At start-up, deletes a staged snapshot at or below `applied`. A newer one may still be useful.
    ///
    /// # Errors
    /// Any error is fatal to the member.
    pub fn discard_applied(&mut self, applied: LogIndex) -> Result<(), StagingFailed> {
        match self.staged().filter(|meta| meta.index <= applied).cloned() {
            Some(meta) => self.discard(&meta),
            None => Ok(()),
        }
    }

    /// Claims the staged snapshot for installation, so that it cannot be replaced.
    pub fn claim(&mut self) {
        if let Slot::Staged { claim, .. } = &mut self.slot {
            *claim = Claim::Held;
        }
    }

    /// Takes the store of the staged snapshot. Builds it first if an earlier boot staged the snapshot.
    pub(crate) fn take_store(&mut self) -> Result<NextState, InstallFailed> {
        let Slot::Staged { store, claim: Claim::Held, .. } = &mut self.slot else {
            panic!("only a staged and claimed snapshot is installed")
        };
        store.take().map_or_else(|| self.build_from_file(), Ok)
    }
}

/// Returns whether the snapshot's contents match its header.
/// `applied` is its record of the applied position.
fn matches_header(meta: &SnapshotMeta, applied: Option<&bytes::Bytes>) -> bool {
    applied.and_then(Point::of_value).is_some_and(|point| {
        (point.index, point.term, point.revision) == (meta.index, meta.term, meta.revision)
            && point.conf_state == meta.conf_state
    })
}
