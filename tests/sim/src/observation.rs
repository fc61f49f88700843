//! Observations of a cluster, the only input of the invariants. They come from the simulator, or from the logs and
//! client histories of real processes.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_replica::raft::{core::RaftStatus, message::Message};
use conclave_state::{
    error::Error,
    lease::Grant,
    members::Member,
    mvcc::{Change, KeyRange, Kind as ChangeKind, Position},
    state::{BootstrapParams, Reply},
    version::AgreedVersions,
};
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Revision, Term};
use conclave_wire::{
    conclave::raft::v1::{self as entry, Caller, command::Kind},
    mvccpb,
};
use prost::Message as _;

use super::table::Config;

/// Digests of the effects of applying an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub rest: u32,
    /// Digest of the changes sent to the watch hub, if collected.
    pub changes: Option<u32>,
}

/// One observation.
#[derive(Clone, Debug)]
pub enum Observation {
    /// A cluster was bootstrapped with these members.
    Bootstrapped(Vec<Member>),
    /// A restore or a forced recovery made the state after the last entry into a new cluster.
    Rebootstrapped(BootstrapParams),
    /// A process started with this state on disk.
    Started(Started),
    /// A store's contents at start-up, unless an entry is partly applied.
    Restored(Restored),
    Died(MemberId),
    /// The member's synced data was lost or corrupted.
    Damaged(MemberId),
    /// The member recovered its data from a confirmed leader and started Raft.
    Recovered(MemberId),
    /// A member's Raft status changed.
    RaftStatus(MemberId, RaftStatus),
    /// A message left its member.
    Sent(Message),
    /// Entries were appended but not yet synced. They replace the log from their first index.
    Logged(MemberId, Vec<Slot>),
    /// The member's log was reset to start after this entry.
    LogBegins(MemberId, (LogIndex, Term)),
    /// A leader that has applied `applied` would make `member` wait for the snapshots of the members `ahead`.
    SnapshotWaits {
        member: MemberId,
        ahead: Vec<MemberId>,
        applied: LogIndex,
    },
    /// A member installed a snapshot at this index.
    Installed(MemberId, LogIndex),
    /// A member applied an entry.
    Applied(MemberId, Slot, Outcome),
    /// An entry was applied for the first time on any member, and joins the committed history.
    Decided(Box<Decided>),
    /// The members whose disks would keep a committed entry through a power loss now.
    Stored {
        slot: Slot,
        holders: BTreeSet<MemberId>,
    },
    /// A client's request began.
    Called(Op, Call),
    /// A member appended or forwarded a write for the call with this number. Each attempt of a request is one call.
    Submitted(MemberId, u64),
    /// The call with this number was answered or cancelled.
    CallEnded(u64),
    /// A client received a response.
    Responded(Op, ClientResponse),
    /// A member responded to a client while its state was at this index.
    Served(MemberId, LogIndex),
    /// A request's outcome is unknown.
    Lost(Op),
    /// A request was rejected without effect.
    Rejected(Op),
    /// A historical read succeeded, or was rejected as compacted.
    Past(PastRead),
    Hashed {
        member: MemberId,
        revision: Revision,
        compacted: Revision,
        hash: u32,
    },
    /// The call with this number asks to renew a lease.
    RenewalBegan(u64, LeaseId),
    /// The member answered that call with a TTL.
    RenewalAcknowledged(u64),
    /// A lease renewal was acknowledged.
    Renewed(Renewed),
    /// A session's stream broke, so its lease may expire after `remaining_ms`.
    Shortened {
        lease: LeaseId,
        remaining_ms: u64,
        /// Each member's clock when the leader was notified.
        called: Vec<(MemberId, u64)>,
    },
    /// The fencing tokens of clients that currently believe they hold the lock.
    Held(Vec<Revision>),
    /// The holder of this token released the lock, with no writes in flight.
    Released(Revision),
    /// A waiter was granted the lock as of `revision`.
    Acquired {
        key: Bytes,
        token: Revision,
        revision: Revision,
    },
    /// A client was told that an acquisition is over, and that its key is gone.
    LockEnded {
        key: Bytes,
        token: Revision,
    },
    /// A call to hand the lock over names this token as the holder's.
    HolderNamed(Revision),
    /// A call with these tokens has asked a holder to step down. It began at the revision `called`.
    HolderAsked {
        holder: Revision,
        successor: Revision,
        called: Revision,
    },
    /// The holder of this token stops its work because it was asked to.
    SteppedDown(Revision),
    /// A client relies on its session until this true time.
    Promised {
        session: LeaseId,
        until_ms: u64,
    },
    /// A client was told that its session has ended. `is_protected` says whether it still relied on a promise.
    SessionEnded {
        session: LeaseId,
        is_protected: bool,
    },
    Watch(WatcherId, Watch),
    /// A member returned keys to a user with authentication on.
    KeysReturned(ReturnedKeys),
    /// A member's contents after the cluster healed and settled.
    Settled(Restored),
    /// A member accepted a request or a connection from an outsider, while it knew the entries up to `informed`.
    OutsiderAdmitted {
        member: MemberId,
        informed: LogIndex,
    },
    /// A member exited after learning of its removal.
    Left(MemberId),
}

/// A client's request ID, the same in every attempt.
pub type Op = u64;
pub type WatcherId = usize;

/// A log entry's position and data digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub index: LogIndex,
    pub term: Term,
    pub digest: u32,
    /// Whether it is a Raft configuration change.
    pub change: bool,
}

#[derive(Clone, Debug)]
pub struct Started {
    pub member: MemberId,
    /// The data directory's ID.
    pub incarnation: u64,
    pub term: Term,
    pub vote: Option<MemberId>,
    /// Index and term just before the first entry.
    pub base: (LogIndex, Term),
    pub log: Vec<Slot>,
    pub applied: LogIndex,
}

#[derive(Clone, Debug)]
pub struct Restored {
    pub member: MemberId,
    pub applied: LogIndex,
    pub position: Position,
    pub kvs: Vec<mvccpb::KeyValue>,
    pub leases: Vec<(LeaseId, Grant)>,
    pub members: Vec<Member>,
    pub removed: BTreeSet<MemberId>,
    pub config: Config,
    pub agreed: AgreedVersions,
    /// Type and member.
    pub alarms: BTreeSet<(i32, u64)>,
    /// Whether authentication is on, and the auth revision.
    pub auth: (bool, u64),
}

/// A committed entry and its effects.
#[derive(Clone, Debug)]
pub struct Decided {
    pub slot: Slot,
    /// The entry's data; for a configuration change, the wrapped command.
    pub data: Bytes,
    pub reply: Result<Reply, Error>,
    /// The revision after the entry, or after the first execution of a repeated request.
    pub revision: Revision,
    pub changes: Vec<Change>,
    /// The resulting configuration, for a configuration change.
    pub config: Option<Config>,
    /// The agreed feature level after the entry.
    pub level: u32,
    /// Each member's clock, in its own milliseconds.
    pub clocks: Vec<(MemberId, u64)>,
}

impl Decided {
    /// Returns the leases that the entry revoked or expired.
    #[must_use]
    pub fn ended(&self) -> Vec<LeaseId> {
        match &self.reply {
            Ok(Reply::Expired(ids)) => ids.clone(),
            Ok(Reply::LeaseRevoke(_)) => {
                let entry = entry::Entry::decode(self.data.clone()).ok();
                match entry.and_then(|entry| entry.command?.kind) {
                    Some(Kind::LeaseRevoke(revoke)) => vec![LeaseId(revoke.id)],
                    _ => Vec::new(),
                }
            }
            _ => Vec::new(),
        }
    }
}

#[derive(Clone, Debug)]
pub enum Call {
    /// A write, with the unique value that identifies its effect, if any.
    Write {
        unique: Option<Bytes>,
    },
    Read {
        range: KeyRange,
        linearizable: bool,
    },
    /// A member list request.
    Members,
}

#[derive(Clone, Debug)]
pub enum ClientResponse {
    /// The result of the entry at `index`.
    Write {
        index: LogIndex,
        reply: Result<Reply, Error>,
        revision: Revision,
    },
    Read {
        revision: Revision,
        kvs: Vec<mvccpb::KeyValue>,
    },
    /// The members as of `applied`.
    Members {
        applied: LogIndex,
        members: Vec<Member>,
    },
}

#[derive(Clone, Debug)]
pub struct PastRead {
    pub range: KeyRange,
    pub revision: Revision,
    /// The member's compacted revision after the read.
    pub compacted: Revision,
    pub found: Result<Vec<mvccpb::KeyValue>, Error>,
}

#[derive(Clone, Debug)]
pub struct Renewed {
    pub lease: LeaseId,
    pub ttl_ms: i64,
    /// Each member's clock when the request began.
    pub called: Vec<(MemberId, u64)>,
}

#[derive(Clone, Debug)]
pub struct ReturnedKeys {
    pub caller: Caller,
    /// The applied index of the read.
    pub applied: LogIndex,
    pub keys: Vec<Bytes>,
}

/// A watcher's options.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    pub range: KeyRange,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
}

impl WatchOptions {
    #[must_use]
    pub fn is_for(&self, change: &Change) -> bool {
        let unwanted = if change.kind == ChangeKind::Delete { self.no_delete } else { self.no_put };
        self.range.contains(&change.kv.key) && !unwanted
    }
}

#[derive(Clone, Debug)]
pub enum Watch {
    /// A stream is opened for the changes from `start` on; 0: from now on.
    Opened {
        options: WatchOptions,
        start: Revision,
    },
    Created {
        revision: Revision,
    },
    Delivered {
        revision: Revision,
        events: Vec<mvccpb::Event>,
    },
    Progress {
        revision: Revision,
    },
    Compacted {
        compacted: Revision,
    },
}

/// Returns an event's mod revision.
#[must_use]
pub fn event_revision(event: &mvccpb::Event) -> Revision {
    Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision))
}

#[must_use]
pub fn digest(data: &[u8]) -> u32 {
    crc32c::crc32c(data)
}
