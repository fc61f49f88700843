//! The replicated state machine. The same committed entries produce the same state, responses and events on every
//! member.
//!
//! Only this module combines the tables: keys, leases, members, alarms, versions, users and permissions, and the
//! idempotency window.
//!
//! # Invariants
//!
//! Parentheses name the test or code that checks an invariant. A *script* is a test file in `testscripts/`.
//!
//! - The only inputs are the entry and the state: no clock, randomness or hash map order (the `state_is_independent_of_batching_and_crashes` test
//!   batches the same entries differently and gets the same bytes).
//! - An entry is atomic across crashes. Its writes share one engine batch with a single value that holds the applied
//!   index, term, ConfState and revision. A larger entry spans several batches with a resume point, and reaches the
//!   same state when resumed (the `split_entries` test crashes between any two).
//! - An entry at or below the applied index changes nothing, and a gap stops the member (`applied_entries_are_skipped_and_a_gap_stops_apply`).
//! - A failed command changes nothing: all checks precede the first write (assertion in `apply`).
//! - Every member rejects the same entries during an alarm, based only on the alarm and never on the store's size
//!   (script `alarms`). Such rejections are not recorded, so a later retry can succeed.
//! - Leader decisions (expiry, automatic compaction, versions) apply only in the term in which they were proposed
//!   (scripts `leases`, `compaction`, `versions`).
//! - With authentication enabled, every client command is authorized as of its own entry (script `auth`; `authorize`).
//! - A transaction creates one revision, or none if it changes nothing (scripts, `model` test).
//! - Readers never see a partial entry, and the view is published before any response (`State::commit`; assertion in
//!   `node`'s `publish_results`).
//! - The member table and Raft's configuration change in one batch. This module computes the new configuration, and
//!   Raft must then reach the same result (script `members`; assertion in `node`).
//! - A snapshot replaces the state atomically (`install`).
//! - Memory does not grow with the state: batches and the events of one revision are bounded. Responses carry
//!   key-values only on the member that serves the client, up to its limit (`reply`).
//!
//! # The path of an entry
//!
//! 1. `apply` skips applied entries. It stops on a gap, an unsupported feature level or an unknown command, because
//!    guessing could make the member diverge permanently.
//! 2. A request with an idempotency key is looked up in the window (`idempotency`). If it was already applied, its outcome
//!    is returned again.
//! 3. `command` validates and applies it. `txn` evaluates all comparisons, checks all operations of the branches taken,
//!    then executes them. `work` assigns sub-revisions, collects events and splits batches.
//! 4. The outcome is recorded and the applied index advances. After the call's last entry, the batch is written and the
//!    view published.
//!
//! # Large entries
//!
//! `work` writes the batch whenever it exceeds 16 MiB, with the *previous* entry's applied index and a resume point:
//! the current operation, the comparison results and the delete counts. A crash can therefore leave a partial entry.
//! [`State::unfinished`] reports it, and no request is served until that committed entry has been applied again.
//! Comparisons are not reevaluated, because the state that they saw is gone. A partial delete removes the remaining
//! keys.
//!
//! # Out of scope
//!
//! Proposing and waiting (`node`), permissions (`auth`), the layout of key versions (`mvcc`), lease timing
//! (`lease::Expiry`), dropping compacted history (`engine`, driven by `node`), and the storage quota, which apply never
//! derives from a local size.
//!
//! References: etcd's `server/etcdserver/txn` and `api/v3rpc/key.go` for behavior; `docs/internals/disk-format.md` for
//! values.

mod apply;
mod authorize;
mod command;
mod compare;
mod decode;
mod endings;
mod event_buffer;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod guard;
mod hash;
mod idempotency;
mod install;
mod membership;
mod meta;
mod prefetch;
mod properties;
mod query;
mod rebootstrap;
mod reply;
mod spans;
#[cfg(any(test, feature = "testing"))]
pub mod tests;
mod txn;
mod users;
mod versions;
mod work;
mod writer;

use std::sync::Arc;

use bytes::Bytes;
use conclave_storage::{
    failure::{Failure, broken},
    types::{LeaseId, LogIndex, Revision, Term},
};
use conclave_wire::{conclave::raft::v1 as entry, etcdserverpb as pb};

use crate::{
    auth::Issued,
    error::Error,
    lease::Grant,
    members::{Change, Member},
    mvcc, znode,
};

pub use apply::{Observer, State};
pub use authorize::{Decision, Request, authorize, readable_ranges};
pub use command::numbered;
pub use decode::{MAX_TXN_DEPTH, decode_entry};
pub use endings::{EndedKey, Endings, TrackedPrefixes, is_endpoint_record};
pub use guard::{
    IDEMPOTENCY_KEY_MAX_BYTES, check_delete_range, check_idempotency_key, check_nesting, check_put, check_range,
    check_range_stream, check_txn,
};
pub use hash::hash;
pub use idempotency::{SHA256_LEVEL, WINDOW_KEYS, lease_id_for};
pub use install::{NextState, Point};
pub use prefetch::add_keys_to_prefetch;
pub use properties::{Properties, changes_membership};
pub use query::{header, prefix_end, query, range_reply};
pub use rebootstrap::{BootstrapParams, RecordAction, level_of, record_action, starting_position};
pub use reply::Recipients;
pub use txn::{TxnRead, is_read_only, is_serializable, read_txn};
pub use versions::check_downgrade;

/// The highest feature level this program understands.
pub const LEVEL: u32 = 7;

/// One committed entry, decoded.
#[derive(Clone, Debug)]
pub struct Committed {
    pub index: LogIndex,
    pub term: Term,
    /// `None` for a new leader's empty entry, or for the conf change that leaves a joint configuration.
    pub entry: Option<entry::Entry>,
    /// Whether this is a Raft conf change entry.
    pub membership: bool,
}

/// The result of applying one entry.
#[derive(Clone, Debug)]
pub struct Applied {
    pub index: LogIndex,
    pub request: Option<entry::RequestId>,
    /// The proposer's wall clock in milliseconds since 1970, or 0 for an entry without a command.
    pub proposed_unix_ms: i64,
    pub note: Option<Box<entry::Note>>,
    pub reply: Result<Reply, Error>,
    /// The revision after the entry, or after the original request if this is a retry.
    pub revision: Revision,
    pub effects: Effects,
    /// A checksum of the written data, the replaced data and the position, equal on all members. `None` if the entry
    /// was resumed after a crash.
    pub digest: Option<u32>,
}

/// The side effects of an entry, apart from its response.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    pub events: Events,
    /// For metrics only: it omits work that was done before a crash.
    pub written: Written,
    pub leases: Vec<LeaseEffect>,
    /// Empty unless [`State::report_endings`] was called.
    pub endings: Endings,
    pub compacted: Option<Revision>,
    /// The member table changed.
    pub members_changed: bool,
    pub storage_quota_changed: bool,
    /// A newly issued token, valid on every member.
    pub issued: Option<Issued>,
    /// The change for Raft to apply. Set exactly for conf change entries.
    pub reconfigured: Option<Reconfigured>,
    /// Set for ZooKeeper commands.
    pub znodes: Option<Box<znode::Changes>>,
}

/// How much an entry changed in the key space.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written {
    pub puts: u32,
    pub deletes: u32,
    /// Keys and values of the puts.
    pub put_bytes: u64,
}

/// The effect of an entry on Raft's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reconfigured {
    /// `None` if the change was rejected.
    pub change: Option<Change>,
    /// The resulting configuration, as stored with the applied index.
    pub conf_state: Bytes,
}

/// The entry's key changes, all in one revision.
#[derive(Clone, Debug, Default)]
pub enum Events {
    #[default]
    None,
    Changes(Arc<[mvcc::Change]>),
    /// The changes were not kept in memory: they were too many, began before a crash, or had no watcher. Watchers read
    /// them from the change log.
    TooMany,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEffect {
    /// Granted by an entry of `term`.
    Granted {
        id: LeaseId,
        grant: Grant,
        term: Term,
    },
    Revoked {
        id: LeaseId,
    },
    /// The remaining time was checkpointed or reset to the full TTL. The leader of `term` assigned `number` to the
    /// checkpoint.
    Checkpointed {
        id: LeaseId,
        /// False if the checkpoint was cleared, so that the lease has its full TTL again.
        checkpointed: bool,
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
    /// The expired leases that were revoked, in ascending order.
    Expired(Vec<LeaseId>),
    Alarm(pb::AlarmResponse),
    /// All members, after a membership change.
    Members(Vec<Member>),
    /// A token was issued. This is the entry's index, which forms the second half of the token's text.
    Authenticated(LogIndex),
    ZooKeeper(znode::Reply),
    /// No response data, as for an empty entry, a member's publication, a version or a stale expiry.
    Done,
}

/// Why this member must stop. The entry has changed nothing, and the message gives the remedy.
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
    #[error("log entry {index} follows entry {applied}: the entries in between are missing, so it cannot be applied")]
    Hole { applied: LogIndex, index: LogIndex },
}

impl From<Stop> for Failure {
    fn from(stop: Stop) -> Self {
        broken(stop.to_string())
    }
}
