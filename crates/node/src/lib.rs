//! Connects Raft and the state machine to threads, clocks and disks, and provides their only async interface.
//!
//! Acknowledged writes are durable and readable by all clients. No thread waits on another's disk or peer, and all
//! queues are bounded under any load.
//!
//! # Threads
//!
//! Six threads each run one stage of a `Replica`, waiting for input and calling its `step`. The simulator runs the
//! same stages through `Stepped`, with its own `Host` and `Volume`.
//!
//! - `raft` owns the `Driver`. It blocks on its queue until the next tick.
//! - `log` owns the log's writer. It blocks on its queue, writes and one sync per batch.
//! - `apply` owns the state machine. It blocks on its queue and the engine.
//! - `watch` owns the *hub*, which matches changes to watchers. It blocks on its inbox.
//! - `feeder` runs the catch-up stage. It blocks on its queue, log reads and the throttle.
//! - `reclaim` blocks on flushes and on dropping history.
//!
//! The others own no state:
//!
//! - `scrub` and `backup` block on full scans and the throttle.
//! - `space` blocks on its timer and `statvfs`.
//! - `archives-in` and `archives-out` start a thread per snapshot transfer, which blocks on its connection and the
//!   staged file.
//! - Each runtime's dispatch task never blocks.
//!
//! A *runtime* is a tokio runtime that serves clients. Its requests wait for their results in a table, the *mailbox*.
//! The *throttle* limits the rate of background work.
//!
//! Waking a thread is expensive, so another thread may run a sleeping one's step (`queue`). Producers do so for the
//! Raft thread, and on a sole voter the log thread does so for apply. A single put then crosses two threads instead of
//! four.
//!
//! # Invariants
//!
//! Each module states its own. These span several:
//!
//! - Everything is bounded: in-flight proposals by count and bytes, waiting reads by slots, messages by their queue,
//!   unapplied entries by Raft's limit, and the log above the flushed index by the reclaim thread.
//! - This crate opens stores only through `Opener`, so the simulator can run it without RocksDB.
//!
//! # The path of a put
//!
//! 1. `Handle::propose` takes a slot in its runtime's mailbox, whose token becomes the sequence number of the entry's
//!    request ID. The dispatch task passes the runtime's pending proposals to the Raft thread.
//! 2. The Raft thread drives Raft once, making one batch of entries. A follower instead forwards the proposals to the
//!    leader and receives the entries from it.
//! 3. The log thread merges the queued batches, writes and syncs once, reports to Raft and sends the
//!    acknowledgements that had to wait for the sync.
//! 4. Raft commits. The apply thread applies one engine batch, publishes the view, and notifies the watch hub, the
//!    lessor and waiting readers.
//! 5. Each runtime receives its results with one wake-up, and its dispatch task releases the handlers.

pub mod datadir;
pub mod handle;
pub mod maintenance;
pub mod metrics;
pub mod peers;
pub mod runtime;
pub mod snapshot;
pub mod stages;
pub mod startup;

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
    /// Its estimated share of the time that its batch took to apply.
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
