//! The state machines for both ends of a snapshot transfer. They do no I/O: the caller carries the messages.
//!
//! 1. On each connection, the [`Sender`] announces the snapshot with [`ToReceiver::Begin`].
//! 2. The receiving member answers with the number of chunks that it has, so a transfer resumes after a reconnect.
//! 3. The sender sends the next chunks, at most [`WINDOW_CHUNKS`] beyond the last acknowledgement. The [`Receiver`]
//!    validates each chunk, and tells its caller where to write it.
//! 4. The receiving member answers [`ToSender::Staged`] once the whole snapshot is on its disk.

use conclave_storage::types::Term;

use super::{
    Checker, Chunk, Records, SnapshotMeta, SnapshotWriter,
    format::{CHUNK_BYTES, InvalidSnapshot},
};

/// Maximum chunks in flight. At 256 KiB each, this uses 2 MiB per connection and fills a 1 Gbit/s link with 16 ms
/// latency.
pub const WINDOW_CHUNKS: u64 = 8;

/// A message from the snapshot's sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToReceiver {
    /// The first message on every connection: the snapshot's metadata and the sending leader's term.
    Begin {
        meta: SnapshotMeta,
        term: Term,
    },
    Chunk(Chunk),
}

/// A message from the snapshot's receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToSender {
    /// The response to `Begin` and to chunks: the receiver has all chunks below this number.
    Have(u64),
    /// The entire snapshot is on the receiver's disk.
    Staged,
    Rejected(Rejection),
}

/// Why a snapshot was rejected. The sender stops, and Raft requests another if needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// Another snapshot is being received or installed.
    Busy,
    /// The receiver's state is at least as new, or belongs to another cluster.
    Unwanted,
    /// The receiver's disk is full.
    NoSpace,
    /// The data does not match the announced snapshot and was discarded.
    Broken,
}

/// The state of a transfer after a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferState {
    InProgress,
    Done,
    /// The response is invalid, or a rejection other than [`Rejection::Unwanted`].
    Failed,
}

/// Produces chunks as fast as the receiver acknowledges them.
pub struct Sender {
    snapshot: SnapshotWriter,
    /// The number of chunks that the receiver has. `None` until its first response on this connection.
    have: Option<u64>,
    /// The number of the next chunk to send.
    next: u64,
    /// The number of chunks, once the last one was produced.
    end: Option<u64>,
}

impl Sender {
    #[must_use]
    pub fn new(snapshot: SnapshotWriter) -> Self {
        Self { snapshot, have: None, next: 0, end: None }
    }

    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        self.snapshot.meta()
    }

    /// Returns the first message for a new connection, and forgets chunks in flight on the old one.
    pub fn begin(&mut self, term: Term) -> ToReceiver {
        self.have = None;
        ToReceiver::Begin { meta: self.snapshot.meta().clone(), term }
    }

    /// Returns the next chunk, or `None` before the receiver's first response, while the window is full, and at the
    /// end.
    pub fn next_chunk(&mut self) -> Option<Chunk> {
        let window_end = self.have?.saturating_add(WINDOW_CHUNKS);
        let is_all_sent = self.end.is_some_and(|end| self.next >= end);
        if self.next >= window_end || is_all_sent {
            return None;
        }

        // `None` only if the receiver claims more chunks than exist, which its own checks will detect.
        let chunk = self.snapshot.chunk(self.next)?;
        self.next += 1;
        if chunk.last {
            self.end = Some(self.next);
        }
        Some(chunk)
    }

    pub fn handle_response(&mut self, response: ToSender) -> TransferState {
        match (response, self.have) {
            // The first response on a connection says where to resume.
            (ToSender::Have(chunks), None) => {
                self.have = Some(chunks);
                self.next = chunks;
                TransferState::InProgress
            }
            (ToSender::Have(chunks), Some(have)) if (have..=self.next).contains(&chunks) => {
                self.have = Some(chunks);
                TransferState::InProgress
            }
            // `Unwanted` counts as success. The receiver may have installed this snapshot from an earlier connection,
            // and the Raft response that said so may have been lost.
            (ToSender::Staged | ToSender::Rejected(Rejection::Unwanted), _) => TransferState::Done,
            (ToSender::Have(_) | ToSender::Rejected(_), _) => TransferState::Failed,
        }
    }
}

/// Validates chunks in order.
pub struct Receiver {
    meta: SnapshotMeta,
    checker: Checker,
    /// The first chunk that is missing.
    next: u64,
    chunk_bytes: usize,
}

/// The action to take for a valid chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkAction {
    /// Write it at this offset.
    Write { offset: u64 },
    /// Like [`ChunkAction::Write`], and the snapshot is then complete.
    Last { offset: u64 },
    /// Ignore it: an earlier connection already delivered it.
    Duplicate,
}

impl Receiver {
    #[must_use]
    pub fn new(meta: SnapshotMeta) -> Self {
        Self { meta, checker: Checker::new(), next: 0, chunk_bytes: CHUNK_BYTES }
    }

    /// See [`SnapshotWriter::in_chunks_of`].
    #[must_use]
    pub fn in_chunks_of(self, bytes: usize) -> Self {
        Self { chunk_bytes: bytes, ..self }
    }

    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the number of chunks received.
    #[must_use]
    pub fn have(&self) -> u64 {
        self.next
    }

    /// Returns the snapshot's applied-index record.
    #[must_use]
    pub fn applied(&self) -> Option<&bytes::Bytes> {
        self.checker.applied()
    }

    /// Validates a chunk. A snapshot groups its records in *blocks*, whose boundaries are unrelated to those of chunks.
    /// Each block that this chunk completes is passed to `on_block`.
    ///
    /// # Errors
    /// Fails if the chunk does not belong to the announced snapshot. The receiver must then be discarded.
    pub fn chunk(&mut self, chunk: &Chunk, on_block: &mut dyn FnMut(Records)) -> Result<ChunkAction, InvalidSnapshot> {
        if chunk.number < self.next {
            return Ok(ChunkAction::Duplicate);
        }
        let is_full = chunk.bytes.len() == self.chunk_bytes;
        let has_valid_size = if chunk.last { (1..=self.chunk_bytes).contains(&chunk.bytes.len()) } else { is_full };
        if chunk.number > self.next || !has_valid_size || self.checker.is_complete() {
            return Err(InvalidSnapshot::Short);
        }

        let offset = self.next * self.chunk_bytes as u64;
        self.checker.push(&chunk.bytes, on_block)?;
        if self.checker.meta().is_some_and(|meta| *meta != self.meta) {
            return Err(InvalidSnapshot::NotAsAnnounced);
        }
        self.next += 1;

        match (chunk.last, self.checker.is_complete()) {
            (true, true) => Ok(ChunkAction::Last { offset }),
            (false, false) => Ok(ChunkAction::Write { offset }),
            (true, false) => Err(InvalidSnapshot::Short),
            (false, true) => Err(InvalidSnapshot::End),
        }
    }
}
