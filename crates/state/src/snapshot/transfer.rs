//! The state machines for both ends of a snapshot transfer. They do no I/O. After a reconnect, a transfer resumes with
//! the same or new instances.

use conclave_storage::types::Term;

use super::{
    Archive, ArchiveMeta, Checker, Chunk, Records,
    format::{Broken, CHUNK_BYTES},
};

/// Maximum chunks in flight. At 256 KiB each, this uses 2 MiB per connection and fills a 1 Gbit/s link with 16 ms
/// latency.
pub const WINDOW_CHUNKS: u64 = 8;

/// A message from the snapshot's sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToReceiver {
    /// The first message on every connection: the snapshot's metadata and the sending leader's term.
    Begin {
        meta: ArchiveMeta,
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
    Refused(Refusal),
}

/// Why a snapshot was rejected. The sender stops, and Raft requests another if needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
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
pub enum Verdict {
    GoesOn,
    Done,
    /// The response is a rejection or invalid, so the connection is unusable.
    Over,
}

/// Produces chunks as fast as the receiver acknowledges them.
pub struct Sender {
    archive: Archive,
    /// The number of chunks that the receiver has. Reported before any chunk is sent.
    have: Option<u64>,
    next: u64,
    end: Option<u64>,
}

impl Sender {
    #[must_use]
    pub fn new(archive: Archive) -> Self {
        Self { archive, have: None, next: 0, end: None }
    }

    #[must_use]
    pub fn meta(&self) -> &ArchiveMeta {
        self.archive.meta()
    }

    /// Returns the first message for a new connection, and forgets chunks in flight on the old one.
    pub fn begin(&mut self, term: Term) -> ToReceiver {
        self.have = None;
        ToReceiver::Begin { meta: self.archive.meta().clone(), term }
    }

    /// Returns the next chunk, or `None` before the receiver's first response, while the window is full, and at the
    /// end.
    pub fn next_chunk(&mut self) -> Option<Chunk> {
        if self.next >= self.have?.saturating_add(WINDOW_CHUNKS) || self.end.is_some_and(|end| self.next >= end) {
            return None;
        }
        // `None` only if the receiver claims more chunks than exist, which its own checks will detect.
        let chunk = self.archive.chunk(self.next)?;
        self.next += 1;
        if chunk.last {
            self.end = Some(self.next);
        }
        Some(chunk)
    }

    pub fn hear(&mut self, answer: ToSender) -> Verdict {
        match (answer, self.have) {
            (ToSender::Have(chunks), None) => {
                self.have = Some(chunks);
                self.next = chunks;
                Verdict::GoesOn
            }
            (ToSender::Have(chunks), Some(have)) if (have..=self.next).contains(&chunks) => {
                self.have = Some(chunks);
                Verdict::GoesOn
            }
            // A receiver that installed the snapshot reports `Unwanted`, and its Raft response may have been lost.
            (ToSender::Staged | ToSender::Refused(Refusal::Unwanted), _) => Verdict::Done,
            (ToSender::Have(_) | ToSender::Refused(_), _) => Verdict::Over,
        }
    }
}

/// Validates chunks in order.
pub struct Receiver {
    meta: ArchiveMeta,
    checker: Checker,
    /// The first chunk that is missing.
    next: u64,
    chunk_bytes: usize,
}

/// The action to take for a valid chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judged {
    /// Write it at this offset.
    Write { offset: u64 },
    /// Like [`Judged::Write`], and the snapshot is then complete.
    Last { offset: u64 },
    /// Ignore it: an earlier connection already delivered it.
    Again,
}

impl Receiver {
    #[must_use]
    pub fn new(meta: ArchiveMeta) -> Self {
        Self { meta, checker: Checker::new(), next: 0, chunk_bytes: CHUNK_BYTES }
    }

    /// See [`Archive::in_chunks_of`].
    #[must_use]
    pub fn in_chunks_of(self, bytes: usize) -> Self {
        Self { chunk_bytes: bytes, ..self }
    }

    #[must_use]
    pub fn meta(&self) -> &ArchiveMeta {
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

    /// # Errors
    /// Fails if the chunk does not belong to the announced snapshot. The receiver must then be discarded.
    pub fn chunk(&mut self, chunk: &Chunk) -> Result<Judged, Broken> {
        if chunk.number < self.next {
            return Ok(Judged::Again);
        }
        let whole = chunk.bytes.len() == self.chunk_bytes;
        let fits = if chunk.last { (1..=self.chunk_bytes).contains(&chunk.bytes.len()) } else { whole };
        if chunk.number > self.next || !fits || self.checker.is_whole() {
            return Err(Broken::Short);
        }
        let offset = self.next * self.chunk_bytes as u64;
        self.checker.push(&chunk.bytes, &mut |_: Records| {})?;
        if self.checker.meta().is_some_and(|meta| *meta != self.meta) {
            return Err(Broken::Another);
        }
        self.next += 1;
        match (chunk.last, self.checker.is_whole()) {
            (true, true) => Ok(Judged::Last { offset }),
            (false, false) => Ok(Judged::Write { offset }),
            (true, false) => Err(Broken::Short),
            (false, true) => Err(Broken::End),
        }
    }
}
