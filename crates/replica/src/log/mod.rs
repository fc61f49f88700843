//! Stores a member's Raft log entries and HardState on disk.
//!
//! Data reported as [`Persisted`] survives any crash, and the log detects a disk that loses it. This is the only
//! write-ahead log, so a vote or acknowledgement lost here can lose the whole cluster's committed data.
//!
//! # Files
//!
//! Each `*.seg` file is a *segment* of 4 to 64 MiB with a header and records (see `record.rs`, `segment.rs` and
//! `docs/internals/disk-format.md`). An obsolete segment's file is reused, and each use of a file has a new
//! *generation* number. The checksums of all records and headers form a *chain*: each checksum also covers the previous
//! checksum.
//!
//! `hard-state` holds the term, the vote, and the generations of the first and last segment. It has two copies of them,
//! called *slots*, so that an interrupted write leaves one intact.
//!
//! The log is append-only. Entries that replace a conflicting tail (Raft paper, section 5.3) are written after it, and
//! the later record wins. Synced data is thus never overwritten, and the *watermark* (`SyncWatermark`), the offset up
//! to which a segment is known to be synced, never moves back.
//!
//! # Interrupted writes and corruption
//!
//! A crash may lose any part of the unsynced data. The log therefore ends at the first invalid record, unless the
//! watermark shows that more was synced.
//!
//! The watermark, in the segment's head, records an end that was already durable. It is written with the next batch
//! (same file and sync), or alone if none follows ([`LogStore::write_watermark`]). An invalid record at or below it is
//! corruption: the log is neither opened nor truncated, since the lost entries may have been acknowledged. By design,
//! loss of a batch above the watermark goes undetected.
//!
//! If peers have the data, [`renew`] quarantines a corrupt log and starts an empty one after a peer's snapshot, keeping
//! the HardState. `startup::recovery` decides when that is safe.
//!
//! # Invariants
//!
//! - Only [`LogStore::persist`] creates a [`Persisted`], after the sync (`log_torture` crashes at every file operation
//!   and loses any subset of unsynced sectors).
//! - Stale data after a torn record never rejoins the chain. Suppose that a crash tears record A but leaves the next
//!   record B intact. Writing the same A again would make B's checksum valid. So each open first writes a record with a
//!   unique number, its *epoch*. Likewise, the new generation of a reused file invalidates the file's old records
//!   (`log_torture`, `a_discarded_tail_never_reappears`).
//! - The term and vote never regress, and there is one vote per term (assertions in `store.rs` and `hard_state.rs`;
//!   `log_torture`).
//! - No entry has a later term than the HardState, which is synced first (assertion).
//! - A failed write or sync stops the process with [`EXIT_LOG`] (assertion in `poison_on_error`; `failed_sync_is_final`). It is
//!   never retried, since the kernel may have dropped the pages and would report success.
//! - Readers see only durable entries, and verify them again (`index_mut` follows the sync in `append_to_active`).
//! - Memory use is 48 bytes per 16 KiB of log, plus one index and term per term change.
//!
//! # The path of a batch
//!
//! 1. Raft's `Ready` becomes a [`LogBatch`]. Batches that queue up during a sync are merged.
//! 2. If the term or vote changed, both HardState slots are written and synced in turn.
//! 3. The entries are written at once as records of about 64 KiB, plus the 48-byte watermark for the previous batch.
//! 4. After one `fdatasync`, readers can see the entries and the caller receives [`Persisted`].
//! 5. [`LogStore::prepare`] zero-fills a chunk of the next segment if one is due.
//!
//! # Scope and assumptions
//!
//! `state` interprets entries, `raft` caches recent ones, `node` decides when to truncate, and `peer` carries repairs. The
//! log assumes, as commercial drives guarantee, that sector writes are atomic and that a write preserves the unchanged
//! bytes of its page.
//!
//! References: Raft paper sections 5.1 to 5.3 and figure 2; thesis section 10.2.1; Alagappan et al., *Protocol-Aware
//! Recovery for Consensus-Based Storage* (FAST 2018); Rebello et al., *Can Applications Recover from fsync Failures?*
//! (ATC 2020).

mod entry;
mod failure;

mod record;
mod segment;

mod hard_state;
mod index;
mod skip;
mod spare;

mod recover;
mod reset;

mod inspect;
mod reader;
mod store;

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(test)]
mod tests;

pub use entry::{EntryKind, HardState, LogBatch, LogEntry, Persisted};
pub use failure::{Corruption, Damage, EXIT_LOG, LogFailed, OpenError, ReadError};
pub use inspect::{InspectedLog, inspect};
pub use reader::LogReader;
pub use recover::TornTail;
pub use reset::{DamagedLog, MAX_QUARANTINED, renew};
pub use skip::mark_skipped;
pub use store::{LogOptions, LogStore, Recovered};
