//! The work that one step of the Raft driver returns to its caller.
//!
//! A *round* is one ReadIndex exchange, in which a quorum confirms that the leader still leads. A *lease query* asks
//! the leader to renew a lease or to report its remaining time.
//!
//! A snapshot is *staged* once its complete file is on this member's disk. If Raft accepts it, the log *restarts*: it
//! begins anew after the snapshot's index.
//!
//! Effects are executed in field order. Safety depends on the order of these:
//!
//! 1. Publish [`Effects::raft_status`]. This disables local reads before sending a vote that could elect another leader.
//! 2. Pass [`Effects::lease_queries`] to the pending lease queries. This extends deadlines before sending the round
//!    that confirms leadership.
//! 3. Send [`Effects::send`] immediately. It holds a leader's entries, which need not wait for its own sync (Raft
//!    thesis 10.2.1), and messages that depend on no durable state.
//! 4. Pass [`Effects::persist`] to the log thread, in order. Its held messages are released only by the [`Persisted`]
//!    that the log creates after syncing.
//! 5. Pass [`Effects::install`] and then [`Effects::committed`] to the apply thread. Raft returns only locally
//!    persisted entries, and a snapshot is installed only once the restarted log is durable.

use conclave_state::{error::Error, snapshot::SnapshotMeta};
use conclave_storage::types::{LogIndex, MemberId};

use super::{RecoveryTarget, Replay};
use crate::{
    lease::pending_queries::ReceivedQuery,
    log::{LogBatch, LogEntry, Persisted},
    raft::{
        catch_up::SnapshotDecision,
        core::{Fetch, RaftStatus},
        message::{LeaseTime, Message},
        request::RequestToken,
    },
};

/// Messages that may be sent only once their batch is durable.
#[derive(Debug, Default)]
pub struct Held {
    /// The step whose sync releases the messages.
    step: u64,
    messages: Vec<Message>,
}

impl Held {
    pub(super) fn until_durable(step: u64, messages: Vec<Message>) -> Self {
        Self { step, messages }
    }

    /// Releases the messages for sending.
    ///
    /// # Panics
    /// Panics if `persisted` is for an earlier batch, since the messages would acknowledge unsynced data.
    #[must_use]
    pub fn release(self, persisted: &Persisted) -> Vec<Message> {
        let durable_step = persisted.ready();
        assert!(self.messages.is_empty() || durable_step >= self.step, "held messages wait for their own sync");
        self.messages
    }

    /// Adds the messages of a later batch that shares this one's sync.
    pub fn merge(&mut self, later: Self) {
        self.step = later.step;
        self.messages.extend(later.messages);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}

/// A batch for the log thread, with the messages that wait for it.
#[derive(Debug)]
pub struct Persist {
    pub batch: LogBatch,
    pub held: Held,
}

/// Reads that may be answered once `index` is applied.
#[derive(Debug)]
pub struct ConfirmedReads {
    pub index: LogIndex,
    pub tokens: Vec<RequestToken>,
}

/// The actions requested by a step, to be executed in field order.
#[derive(Debug, Default)]
pub struct Effects {
    pub raft_status: RaftStatus,
    /// Whether this member has applied enough since its start to serve clients.
    pub replay: Replay,
    /// Set if the leader is the only member. Reads need no round once this index is applied.
    pub local_reads_from: Option<LogIndex>,
    /// Lease queries for this leader to execute. Each is later confirmed through `reads`.
    pub lease_queries: Vec<(RequestToken, ReceivedQuery)>,
    pub send: Vec<Message>,
    pub persist: Option<Persist>,
    /// Raft's decision on the staged snapshot.
    pub snapshot: Option<SnapshotDecision>,
    /// The staged snapshot, to install before applying `committed`.
    pub install: Option<SnapshotMeta>,
    pub committed: Vec<LogEntry>,
    /// Followers that need a snapshot. Raft repeats each request until a snapshot has been opened for that follower.
    pub wants_snapshot: Vec<MemberId>,
    /// Recovering members that need a snapshot, with its minimum index. Repeated while they need it.
    pub recoveries: Vec<RecoveryTarget>,
    /// Entries on disk that followers need. Each of these is to be answered with `Input::Fetched`, in any order.
    pub fetch: Vec<Fetch>,
    pub reads: Option<ConfirmedReads>,
    /// Reads that timed out without a read index.
    pub expired_reads: Vec<RequestToken>,
    pub rejected: Vec<(RequestToken, Error)>,
    /// Responses to local handlers' lease queries.
    pub lease_responses: Vec<(RequestToken, Option<LeaseTime>)>,
    /// Senders of rejected invalid messages, with the reasons.
    pub invalid_messages: Vec<(MemberId, &'static str)>,
    /// Since when this member has been continuously connected to its leader or, as leader, to a quorum. `None` if it is
    /// not.
    pub connected_since_ms: Option<u64>,
    /// A client's call that began before this time waited while this member was cut off, and must not propose. It may
    /// be *overtaken*: the client gave up and wrote a newer value through another member, which the call would undo.
    pub calls_overtaken_before_ms: u64,
    /// This leader has started a leadership transfer because its disk is slow.
    pub too_slow: bool,
    /// There is more to do: run the next step at once, even without input.
    pub more: bool,
    /// Run the next step by this time, even without input.
    pub next_step_ms: Option<u64>,
    /// A step should follow as soon as apply advances: for a leader's next batch, the end of the replay, or deferred
    /// appends.
    pub awaits_apply: bool,
}

impl Effects {
    /// Adds to `reads`. A step can confirm several groups, and waiting for the highest index is safe for all of them.
    pub(super) fn confirm_reads(&mut self, index: LogIndex, mut tokens: Vec<RequestToken>) {
        match &mut self.reads {
            Some(reads) => {
                reads.index = reads.index.max(index);
                reads.tokens.append(&mut tokens);
            }
            None => self.reads = Some(ConfirmedReads { index, tokens }),
        }
    }
}
