//! The replicated state machine: committed entries go in one after the other, and on every member the same state, the
//! same replies and the same events come out. This is the only room that puts the tables together: the key space, the
//! leases, the members, alarms and versions, users and their rights, and the answers that are remembered for retries.
//!
//! *Invariants*
//! - Inputs are the entry and the state, nothing else: no clock, no randomness, no order of a hash map (`determinism`
//!   test: the same entries in other groups give the same bytes).
//! - An entry is applied whole or not at all, whatever a crash leaves. All that it writes is in one engine batch with the
//!   applied index, the term, raft's ConfState and the revision, which are one value. An entry too wide for one batch is
//!   written in pieces with a mark, goes on from the mark when it is applied again, and ends in the same state (`pieces`
//!   test crashes between any two of them).
//! - An entry at or below the applied index changes nothing; a hole stops the member (`a_hole_stops`).
//! - What fails has changed nothing: everything that can fail is checked before the first write (assert in `apply`).
//! - While an alarm stands, what it forbids is refused at the same entry by every member, and by nothing but the alarm: no
//!   size is looked at (script `alarms`). A refusal is not remembered for a retry, which may come when there is room.
//! - What only a leader can know (an expiry, an automatic compaction, a version) counts only in the term in which it was
//!   proposed (scripts `leases`, `compaction`, `versions`).
//! - While authentication is on, nothing that a client proposed is done without the right to it as of the entry itself
//!   (script `auth`; `authorize`).
//! - A txn makes one revision, or none when it changed nothing (scripts, `model` test).
//! - What was published is whole: readers see the state after an entry, never within one; and it is published before
//!   anyone is answered (`State::commit`).
//! - Who belongs to the cluster and raft's configuration change in one batch, and what a change makes of the configuration
//!   is computed here; raft is told afterwards and must come to the same (script `members`; assert in `node`).
//! - A state is exchanged for an archive's as a whole, or the store says that it holds a part of one (`install`).
//! - Nothing held in memory grows with the state: a batch is bounded, and so are the events of one revision. Replies
//!   carry key-values only on the member that the client waits on, and only up to that member's limit (`reply`).
//!
//! *Life of an entry*
//! 1. `apply` skips what was applied, refuses a hole, a level above ours and a command that we do not know: it stops
//!    rather than guess, since a member that guesses differs from the others for ever.
//! 2. A request that carries a client's idempotency key is looked up in the window (`requests`). If it was applied
//!    before, its outcome is told again.
//! 3. `command` checks and changes; `txn` evaluates all compares first, then checks all operations of the branches
//!    taken, then executes them. `work` counts sub-revisions, gathers events, and cuts pieces.
//! 4. The outcome is remembered, the applied index moves, and after the last entry of the call the batch is written and
//!    the view is published.
//!
//! *A wide entry.* `work` writes a piece whenever the batch passes 16 MiB, with the applied index of the entry *before*
//! and a mark: where in the list of operations it stands, what the compares said, how many keys each delete deleted. A
//! crash then leaves a store with half an entry in it. Nothing is answered from such a store: [`State::unfinished`]
//! tells of it, and the entry, which was committed, is the first to be applied. Compares are not evaluated again, since
//! the state that they saw is gone; a delete that stood half done deletes what is left.
//!
//! *Not here*: proposing and waiting (`node`), what rights there are (`auth`), how versions lie on disk (`mvcc`), when a
//! lease runs out (`lease::Expiry`), dropping compacted history (`engine`, at `node`'s bidding), quota (never decided
//! by a size below the log).
//!
//! References: etcd's `server/etcdserver/txn` and `api/v3rpc/key.go` for behaviour; `docs/disk-format.md` for values.

mod admission;
mod agree;
mod apply;
mod authorize;
mod command;
mod compare;
mod decode;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod guard;
mod hash;
mod install;
mod membership;
mod meta;
mod query;
mod refound;
mod reply;
mod requests;
mod spans;
#[cfg(test)]
mod tests;
mod txn;
mod users;
mod work;

use std::sync::Arc;

use bytes::Bytes;
use conclave_proto::{conclave::raft::v1 as entry, etcdserverpb as pb};

pub use admission::cost;
pub use agree::check_downgrade;
pub use apply::{Observer, State};
pub use authorize::{Decision, Request, authorize};
pub use command::numbered;
pub use decode::{MAX_TXN_DEPTH, decode_entry};
pub use guard::{
    IDEMPOTENCY_KEY_MAX_BYTES, check_delete_range, check_idempotency_key, check_nesting, check_put, check_range,
    check_range_stream, check_txn,
};
pub use hash::hash;
pub use install::Point;
pub use membership::changes_membership;
pub use query::{behind, header, query, range_reply};
pub use refound::{Fate, Founding, fate, level_of};
pub use reply::Recipients;
pub use requests::{SHA256_LEVEL, WINDOW_KEYS, lease_id_for};
pub use txn::{is_read_only, is_serializable, read_txn};

use crate::{
    auth::Issued,
    error::Error,
    lease::Grant,
    members::{Change, Member},
    mvcc,
    types::{LeaseId, LogIndex, Revision, Term},
};

/// The highest feature level this program understands.
pub const LEVEL: u32 = 2;

/// One committed entry, decoded.
#[derive(Clone, Debug)]
pub struct Committed {
    pub index: LogIndex,
    pub term: Term,
    /// None: the empty entry of a new leader; or of raft's own kind, the leader's way out of a joint configuration.
    pub entry: Option<entry::Entry>,
    /// It is of raft's kind for changes of the membership.
    pub membership: bool,
}

/// What applying one entry did: pure data.
#[derive(Clone, Debug)]
pub struct Applied {
    pub index: LogIndex,
    pub request: Option<entry::RequestId>,
    pub reply: Result<Reply, Error>,
    /// Of the key space after the entry; of a request that was applied before, after that.
    pub revision: Revision,
    pub effects: Effects,
    /// Of what it wrote, of what that replaced, and of where the key space stands: the same on all members. None: a part of it
    /// was done before a crash.
    pub digest: Option<u32>,
}

/// What a member must do beside answering.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    pub events: Events,
    /// For metrics only: it omits work that was done before a crash.
    pub written: Written,
    pub leases: Vec<LeaseEffect>,
    pub compacted: Option<Revision>,
    /// The table of members is another one now.
    pub members_changed: bool,
    /// A token that every member knows from now on.
    pub issued: Option<Issued>,
    /// Of each entry of raft's kind for changes of the membership, and of no other: what raft is to do.
    pub reconfigured: Option<Reconfigured>,
}

/// How much an entry changed in the key space.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written {
    pub puts: u32,
    pub deletes: u32,
    /// Keys and values of the puts.
    pub put_bytes: u64,
}

/// What becomes of raft's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reconfigured {
    /// None: the change was refused, and everything stays as it is.
    pub change: Option<Change>,
    /// The configuration from now on, as it is stored beside the applied index.
    pub conf_state: Bytes,
}

/// What the entry changed, all of it in the revision that it made.
#[derive(Clone, Debug, Default)]
pub enum Events {
    #[default]
    None,
    Changes(Arc<[mvcc::Change]>),
    /// Too many to hold: who watches reads them from the change log.
    TooMany,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEffect {
    /// By an entry of that term.
    Granted {
        id: LeaseId,
        grant: Grant,
        term: Term,
    },
    Revoked {
        id: LeaseId,
    },
    /// What is left of it was noted, or that all of it is: the number that the leader of the term gave that.
    Noted {
        id: LeaseId,
        noted: bool,
        term: Term,
        number: u64,
    },
}

/// Replies as etcd's messages; headers carry only the revision (the api adds the rest).
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    /// Of those that ran out by a leader's clock these ended, ascending.
    Expired(Vec<LeaseId>),
    Alarm(pb::AlarmResponse),
    /// All members, after a change of them.
    Members(Vec<Member>),
    /// A token was given out. The entry's index is its second half.
    Authenticated(LogIndex),
    /// There is nothing to tell: an empty entry, a member's publication, a version, an expiry that came too late.
    Done,
}

/// Why this member may not go on. It is left as it was before the entry; the text says what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    #[error(
        "log entry {index} needs feature level {required}, this program has level {LEVEL}; nothing was lost: start this \
         member with a version that has level {required}"
    )]
    Level { index: LogIndex, required: u32 },
    #[error(
        "log entry {index} holds a command that this program does not know; nothing was lost: start this member with the \
         version that the other members run"
    )]
    UnknownCommand { index: LogIndex },
    #[error(
        "log entry {index} came after entry {applied}: what lies between is missing, and applying on would lose it"
    )]
    Hole { applied: LogIndex, index: LogIndex },
}
