//! Connects Raft and the state machine to threads, clocks and disks, and provides their only async interface.
//!
//! Acknowledged writes are durable and readable by all clients. No thread waits on another's disk or peer, and all
//! queues are bounded under any load.
//!
//! # Threads
//!
//! Six threads each run one stage of a [`Replica`], waiting for input and calling its `step`. The simulator runs the
//! same stages through [`Stepped`], with its own [`Host`] and [`Volume`].
//!
//! - `raft` owns the [`Driver`]. It blocks on its queue until the next tick.
//! - `log` owns the log's writer. It blocks on its queue, writes and one sync per batch.
//! - `apply` owns the state machine. It blocks on its queue and the engine.
//! - `watch` owns the hub. It blocks on its inbox.
//! - `feeder` blocks on its queue, log reads and pauses.
//! - `reclaim` blocks on flushes and on dropping history.
//!
//! The others own no state:
//!
//! - `scrub` and `backup` block on full scans and pauses.
//! - `space` blocks on its timer and `statvfs`.
//! - `archives-in` and `archives-out` start a thread per snapshot transfer, which blocks on its connection and the
//!   staged file.
//! - Each runtime's dispatch task never blocks.
//!
//! Waking a thread is expensive, so another thread may run a sleeping one's step (`queue`). Producers do so for the
//! Raft thread, and on a sole voter the log thread does so for apply. A single put then crosses two threads instead of
//! four.
//!
//! # Invariants
//!
//! - All calls to Raft are in [`Driver::drive`], which uses no thread, clock or disk, and draws election timeouts from
//!   a seed (`the_same_seed_gives_the_same_run`; a `tidy` check confines `RawNode` to one file).
//! - Votes and acknowledgements are [`Held`] until synced. Releasing them takes a [`log::Persisted`], which only the
//!   log store creates (assertion in [`Held::release`]; script `three_voters`).
//! - Only locally persisted entries are applied (assertion in `tests::group`, over random schedules).
//! - Acknowledged writes are readable. Apply publishes its view before responding (`apply_thread`), and local reads are
//!   disabled before a vote is sent (see `handle`).
//! - Each waiter gets exactly one result or timeout, and never another's (`tests::mailboxes`).
//! - A proposal is appended at most once, even if forwarded, rejected, resent or duplicated (see `forward`; script
//!   `forwarding`, `tests::random`).
//! - A leader acknowledges a renewal only after extending the deadline and then confirming its leadership
//!   (`lease_desk`, `tests::leases`).
//! - No peer message can stop this member (`core::admit`, `tests::crafted`).
//! - A snapshot is installed atomically, despite a crash at any point in receiving it, restarting the log or replacing
//!   the state (`archive_torture` in the test crate, `tests::archives`).
//! - A member that lost synced data acknowledges nothing until it again has all that it may have acknowledged (see
//!   `recovering`; process test `recovering`; `archive_torture` crashes at each disk call).
//! - No member discards a state that the others need, or keeps serving one that a majority contradicts (`integrity`;
//!   process test `calm::integrity`).
//! - The Raft thread never reads the disk for a follower. The feeder does, with two batches in flight per follower
//!   (`tests::feeding`).
//! - History and log needed by an open snapshot are kept until its last reader finishes (see `archives`).
//! - Raft's membership equals the state's. Apply computes and stores it, and Raft must reach the same result before its
//!   applied index passes the entry (assertion in `drive`, script `membership`). Changes run one at a time, and not
//!   before the term's first commit (`changes`).
//! - A member reveals a membership change only once its commit is durable (`drive::withheld`; process test
//!   `the_remaining_member_remembers_a_removal_after_a_crash`).
//! - Each ID is permanently bound to one data directory. A new member claims it through the log before starting Raft
//!   (`joining`).
//! - Everything is bounded: in-flight proposals by count and bytes, waiting reads by slots, messages by their queue,
//!   unapplied entries by Raft's limit, and the log above the flushed index by the reclaim thread.
//! - A write that would exceed the quota is rejected before it is proposed, and later ones by a replicated alarm (see
//!   `quota`; process test `quota`).
//! - A thread that cannot continue stops the process (`thread`), without losing anything acknowledged.
//!
//! # The path of a put
//!
//! 1. `Handle::propose` takes a slot in its runtime's mailbox, whose token becomes the sequence number of the entry's
//!    request ID. The dispatch task passes the runtime's pending proposals to the Raft thread.
//! 2. The Raft thread drives Raft once, making one batch of entries. A follower instead forwards the proposals to the
//!    leader and receives the entries from it.
//! 3. The log thread merges the queued batches, writes and syncs once, reports to Raft and releases the held messages.
//! 4. Raft commits. The apply thread applies one engine batch, publishes the view, and notifies the watch hub, the
//!    lessor and waiting readers.
//! 5. Each runtime receives its results with one wake-up, and its dispatch task releases the handlers.
//!
//! # Related modules
//!
//! `state` interprets entries, `version` defines versions and feature levels, `watch` notifies watchers,
//! `lease::Expiry` tracks deadlines, `api` serves gRPC, and `snapshot` defines the snapshot format. `peer` drains and
//! fills the queues in `transport`.
//!
//! References: Ongaro's thesis, sections 3 (Raft), 6.4 (ReadIndex), 9.6 (PreVote) and 10.2.1 (parallel writes); raft-rs
//! 0.7.0 for the `Ready` contract.

mod message;

mod advice;
mod asks;
mod changes;
mod compare;
mod core;
mod forward;
mod gather;
mod links;
mod outstanding;
mod proposals;
mod readiness;
mod reads;

mod catch_up;
mod drive;
mod recovering;

pub mod datadir;
pub mod log;

mod install;
mod space;
mod staging;

mod host;
mod mailbox;
mod pipe;
mod queue;
mod roster;
mod shared;
mod stats;
mod thread;
mod throttle;
mod transport;

mod archives;
mod backup;
mod bootstrap;
mod carry;
mod chores;
mod compaction_hashes;
mod compactor;
mod encode;
mod history;
mod keeper;
mod lateness;
mod lease_desk;
mod poison;
mod publish;
mod quota;
mod versions;

mod apply_stats;
mod apply_thread;
mod archive_duty;
mod auto_alarms;
mod feeder;
mod integrity;
mod log_thread;
mod raft_thread;
mod reclaim;
mod scrub;
mod watch_thread;

mod first;
mod halted;
mod handle;
mod heal;
mod joining;
mod member;
mod recovery;
mod refusal;
mod start;
mod stepped;
mod volume;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod tests;

use crate::{
    state::Reply,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};

pub use self::{
    advice::{Advice, MemberProgress, Survey},
    apply_thread::decode,
    archive_duty::ArchiveDuty,
    archives::{ArchiveDoor, Archives, Heard, Incoming, Outgoing, snapshot_message},
    asks::fresh_ms,
    backup::{Backup, BackupFormat},
    bootstrap::StartRole,
    catch_up::Verdict,
    chores::Chores,
    compaction_hashes::CompactionHashes,
    compactor::AutoCompaction,
    core::{FeedConfig, Fetch, RaftStart, Standing, first_conf_state, unwrap_change},
    drive::{
        ConfirmedReads, Driver, DriverConfig, Effects, Elections, Held, Input, Persist, Proposal, Replay, Rescue,
        TICK_MS,
    },
    encode::entry,
    first::First,
    halted::Halted,
    handle::Handle,
    heal::{Recovery, RecoveryLoop, recovered},
    history::HistoryPace,
    host::{Host, Simulator},
    install::{Install, InstallFailed},
    integrity::Care,
    joining::{Claim, Claims, JoinAnswer, JoinAsk, Judged, LetIn},
    keeper::Keeper,
    lease_desk::{Asked, LeaseDesk, Told},
    mailbox::{Load, Ticket},
    member::Replica,
    message::{
        Aside, Forward, LeaseAnswer, LeaseAsk, LeaseTime, LeaseWish, Message, MessageKind, PEER_PROTOCOL, Recover,
        RecoverState,
    },
    pipe::{Giving, Pipe, Taking, pipe},
    publish::Publisher,
    readiness::{Integrity, Readiness, ReadinessGate},
    reclaim::{KeepLog, Needed, give_back},
    recovering::{Begin, Progress, Recovering, Remains},
    recovery::{Mismatch, StateFacts, fit, install_due, may_bootstrap},
    refusal::{EXIT_IDENTITY, EXIT_REMOVED, StartError},
    roster::Roster,
    shared::Identity,
    space::Space,
    staging::{Session, Staging, StagingFailed},
    start::{InitialMember, Mode, Node, NodeConfig, Opening, Prepared},
    stats::{BUCKETS_US, Histogram, ROUND_TRIPS_US, Stats, Traffic},
    stepped::{Queued, Stepped},
    thread::{EXIT_STATE, give_way, spawn},
    throttle::{Throttle, ThrottleRates, WorkClass},
    transport::{Lane, Outbox, Transport},
    volume::{Area, Mounted, Volume},
};

/// The result of an applied proposal.
#[derive(Clone, Debug)]
pub struct Answer {
    pub reply: Reply,
    pub revision: Revision,
    pub term: Term,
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
    pub learner: bool,
}
