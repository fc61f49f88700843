//! Connects Raft and the state machine to threads, clocks and disks, and provides their only async interface.
//!
//! Acknowledged writes are durable and readable by all clients. No thread waits for the disk or network I/O of another
//! thread, and all queues are bounded under any load.
//!
//! # Terms
//!
//! - An *API runtime* is a tokio runtime that serves clients. (The module [`runtime`] instead runs the threads below.)
//! - Each API runtime has a *mailbox*: a table of limited size, in which each pending request occupies a *slot*.
//! - The *dispatch task* of a mailbox passes the requests to the Raft thread, and wakes their handlers when results
//!   arrive. It never blocks.
//! - The *throttle* limits the rate of background work.
//!
//! # Threads
//!
//! A member's event loop, `Replica`, has six *stages*. Each has a thread that waits for input and calls the stage's
//! `step`. The simulator runs the same stages through `Stepped`, with its own clock (`Host`) and disk (`Volume`).
//!
//! | Thread | Job | Blocks on |
//! |---|---|---|
//! | `raft` | Runs Raft (`Driver`) | Its queue, until the next tick |
//! | `log` | Writes the Raft log | Its queue; disk writes; one sync per batch |
//! | `apply` | Runs the state machine | Its queue; the storage engine |
//! | `watch` | Runs the *hub*, which matches changes to watchers | Its queue |
//! | `feeder` | Reads old entries for followers (the catch-up stage) | Its queue; log reads; the throttle |
//! | `reclaim` | Flushes the store and drops history | The storage engine |
//!
//! The other threads own no state:
//!
//! - `scrub` and `backup` block on full scans and the throttle.
//! - `space` measures free disk space. It blocks on its timer and `statvfs`.
//! - `archives-in` and `archives-out` start a thread per snapshot transfer. That thread blocks on its connection and
//!   the snapshot file.
//!
//! Waking a thread is expensive. So while the Raft thread sleeps, a thread that queues input for it may run the Raft
//! step itself (`runtime::queue`). On a sole voter, the log thread likewise runs the apply step. A single put then runs
//! only on its API runtime and the log thread, and wakes neither `raft` nor `apply`.
//!
//! # Invariants
//!
//! Each module states its own. These span several:
//!
//! - In-flight proposals are bounded by count and bytes, waiting reads by the mailbox's slots, peer messages by their
//!   queue, and unapplied entries by Raft's limit. The reclaim thread's flushes bound the log that must be kept.
//! - This crate opens stores only through `Opener`, so the simulator can run it without RocksDB.
//!
//! # The path of a put
//!
//! 1. `Handle::propose` takes a mailbox slot. The entry's request ID names that slot, so that the result finds its way
//!    back. The dispatch task passes the mailbox's pending proposals to the Raft thread.
//! 2. The Raft thread drives Raft once, making one batch of entries. A follower instead forwards the proposals to the
//!    leader and receives the entries from it.
//! 3. The log thread merges the queued batches, writes and syncs once, reports to Raft and sends the
//!    acknowledgements that had to wait for the sync.
//! 4. Raft commits. The apply thread applies one engine batch, publishes the view, and notifies the watch hub, the
//!    lessor (which expires leases) and waiting readers.
//! 5. Each API runtime receives its results with one wake-up, and its dispatch task wakes the handlers.

pub mod datadir;
pub mod handle;
pub mod maintenance;
pub mod metrics;
pub mod peers;
pub mod runtime;
pub mod snapshot;
pub mod stages;
pub mod startup;
pub mod timeline_feed;

#[cfg(test)]
mod tests;

use conclave_state::state::Reply;
use conclave_storage::types::{ClusterId, LogIndex, MemberId, Revision, Term};

/// The result of an applied proposal.
#[derive(Clone, Debug)]
pub struct ProposalResult {
    pub reply: Reply,
    pub revision: Revision,
    pub term: Term,
    /// The proposal's estimated share of the time that its batch took to apply.
    pub apply_time: std::time::Duration,
}

/// This member's status, read from atomics without blocking.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub leader: Option<MemberId>,
    pub term: Term,
    pub committed: LogIndex,
    pub applied: LogIndex,
    /// This member has no vote.
    pub learner: bool,
    pub read_replica: bool,
}

impl Status {
    /// Returns whether this member accepts all client requests. As in etcd, an ordinary learner rejects most.
    #[must_use]
    #[inline]
    pub fn serves_clients(&self) -> bool {
        !self.learner || self.read_replica
    }
}
