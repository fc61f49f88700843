//! Snapshots: the entire state at one applied index, in a format that any member can read.
//!
//! A snapshot that passes validation holds every record of every family exactly once and unchanged. One format serves
//! followers that need truncated entries, members with a corrupt log, and backups. It contains sorted records instead
//! of store files, so both engines can read and write it. It omits member-local data and compacted history.
//!
//! # Invariants
//!
//! - *The same state produces the same bytes*, on both engines and regardless of retained compacted history
//!   (`both_engines_write_the_same_snapshot`). A chunk's number therefore identifies it, and an interrupted transfer can resume,
//!   even after the receiver restarts (`transfers`).
//! - *Corruption is detected.* [`Checker`] verifies each block's checksum, the key order, and the footer's counts and
//!   digest (`every_bit_flip_is_detected`, `truncation_and_reordering_are_detected`).
//! - *Peer input cannot cause a panic or unbounded allocation.* Memory is allocated only for bytes received
//!   (`garbage_is_refused`).
//! - *Files are fully validated.* [`SavedValidator`] also checks a saved snapshot's padding and digest, as does [`StreamValidator`] when
//!   the length is not known in advance (`file_corruption_is_always_detected`).
//! - *Memory is bounded* by a chunk and a block when writing, and by a block when reading.
//!
//! # Transfer steps
//!
//! 1. The sender opens a [`SnapshotWriter`] on a view and keeps both until the transfer ends. A view does not protect
//!    history, so `node` keeps the history from being dropped meanwhile.
//! 2. The sender announces the snapshot ([`ToReceiver::Begin`]). The receiver reports the chunks that it has
//!    ([`ToSender::Have`]) or rejects it.
//! 3. [`Sender`] produces chunks while its window is open. [`Receiver`] validates each, and acknowledging written
//!    chunks advances the window.
//! 4. After the last chunk, the receiver reports that the entire snapshot is on disk.
//!
//! `node` and `peer` handle files, sockets, timeouts, authorization and when to send a snapshot.
//! `state::State::install` installs one.
//!
//! References: the Raft paper, section 7; `docs/internals/disk-format.md` for the format.

mod format;

mod checker;
mod saved;
mod transfer;
mod writer;

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(any(test, feature = "testing"))]
pub mod tests;

use bytes::Bytes;
use conclave_storage::types::{ClusterId, LogIndex, Revision, Term};

pub use checker::{Checker, Records};
pub use format::{CHUNK_BYTES, InvalidSnapshot, MAX_CONF_STATE_BYTES};
pub use saved::{SAVED_TAIL_BYTES, SavedValidator, StreamValidator, TrailerBuilder};
pub use transfer::{ChunkAction, Receiver, Rejection, Sender, ToReceiver, ToSender, TransferState, WINDOW_CHUNKS};
pub use writer::{Chunk, SnapshotWriter};

/// Identifies the state in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    pub cluster: ClusterId,
    /// The last included entry.
    pub index: LogIndex,
    pub term: Term,
    pub revision: Revision,
    /// Raft's membership as of that entry: opaque bytes.
    pub conf_state: Bytes,
}
