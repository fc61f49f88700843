//! What was seen of a cluster, as plain data: the only thing that invariants judge. The simulator tells it as it happens;
//! what is recorded of real processes (their logs, and what clients were told) can be told in the same words.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_proto::{
    conclave::raft::v1::{self as entry, Caller, command::Kind},
    mvccpb,
};
use conclave_server::{
    error::Error,
    lease::Grant,
    members::Member,
    mvcc::{Change, KeyRange, Kind as ChangeKind, Position},
    node::{Message, Standing},
    state::Reply,
    types::{LeaseId, LogIndex, MemberId, Revision, Term},
    version::Agreed,
};
use prost::Message as _;

use super::table::Config;

/// Digests of what applying an entry did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub rest: u32,
    /// What the hub was told, if somebody watched.
    pub changes: Option<u32>,
}

/// One thing that was seen.
#[derive(Clone, Debug)]
pub enum Seen {
    /// A cluster begins, with these members.
    Founded(Vec<Member>),
    /// A process began, with this on its disk.
    Started(Started),
    /// What the store of a member holds when it starts, unless it holds half an entry.
    Restored(Restored),
    Died(MemberId),
    /// What was synced on the member's disk is not there any more, or not as it was.
    Damaged(MemberId),
    /// The member has again what it lost, from a leader that proved itself, and its raft runs.
    Recovered(MemberId),
    /// Where raft stands, whenever that changed.
    Standing(MemberId, Standing),
    /// A message left its member.
    Sent(Message),
    /// Entries were handed to the member's log, not synced yet. They replace what it held from the first of them on.
    Logged(MemberId, Vec<Slot>),
    /// The member's log begins anew behind this entry; what it held is gone.
    LogBegins(MemberId, (LogIndex, Term)),
    /// A member's state is the one behind this entry, which another member sent.
    Installed(MemberId, LogIndex),
    /// A member applied an entry.
    Applied(MemberId, Slot, Outcome),
    /// An entry was applied for the first time anywhere: from now on it is the truth.
    Decided(Box<Decided>),
    /// Whose disks would hold a decided entry if the power failed everywhere now.
    Stored {
        slot: Slot,
        holders: BTreeSet<MemberId>,
    },
    /// A client's request began.
    Called(Op, Call),
    /// A client was answered.
    Answered(Op, Answer),
    /// A member responded to a client while its state was at this index.
    Served(MemberId, LogIndex),
    /// A client will never know.
    Lost(Op),
    /// A client was told that nothing was done.
    Refused(Op),
    /// A read of the past was answered, or refused as compacted.
    Past(PastRead),
    Hashed {
        member: MemberId,
        revision: Revision,
        compacted: Revision,
        hash: u32,
    },
    /// A lease was renewed: the client was told so.
    Renewed(Renewed),
    /// A stream broke by which the holder of a session was heard of: the lease may end so soon.
    Hastened {
        lease: LeaseId,
        left_ms: u64,
        /// Each member's clock when the leader was told.
        called: Vec<(MemberId, u64)>,
    },
    /// Who believes to have the lock at this moment, by fencing tokens.
    Held(Vec<Revision>),
    /// Who had the lock by this token gave it back, and waits for nothing that it wrote.
    Released(Revision),
    /// Who waits in the line of the lock is told that it has its turn, as of that revision.
    Turned {
        key: Bytes,
        token: Revision,
        revision: Revision,
    },
    Watch(WatcherId, Watch),
    /// A member showed somebody keys while authentication was on.
    Shown(Shown),
    /// All is healed and quiet; this member holds this.
    Settled(Restored),
    /// The process of a member that was removed has ended, because it knows.
    Left(MemberId),
}

/// A request as its client knows it: the same in every attempt.
pub type Op = u64;
pub type WatcherId = usize;

/// An entry and where it stands; `digest` is of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub index: LogIndex,
    pub term: Term,
    pub digest: u32,
    /// It is of raft's kind for changes of the membership.
    pub change: bool,
}

#[derive(Clone, Debug)]
pub struct Started {
    pub member: MemberId,
    /// Of the folder that it runs on.
    pub incarnation: u64,
    pub term: Term,
    pub vote: Option<MemberId>,
    /// Index and term in front of the log.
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
    pub agreed: Agreed,
    /// Type and member.
    pub alarms: BTreeSet<(i32, u64)>,
    /// Whether authentication is on, and the auth revision.
    pub auth: (bool, u64),
}

/// An entry of the truth and what applying it did.
#[derive(Clone, Debug)]
pub struct Decided {
    pub slot: Slot,
    /// The entry's; of one of raft's kind, what it holds of ours.
    pub data: Bytes,
    pub reply: Result<Reply, Error>,
    /// Of the key space after it; of a repeated request, after its first execution.
    pub revision: Revision,
    pub changes: Vec<Change>,
    /// Of an entry of raft's kind: the configuration that the state made of it.
    pub config: Option<Config>,
    /// The feature level that the state says is agreed upon behind it.
    pub level: u32,
    /// Each member's clock, in its own milliseconds.
    pub clocks: Vec<(MemberId, u64)>,
}

impl Decided {
    /// The leases that it ended: a client's, or those that ran out.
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
    /// The value that its effect is known by, if it writes one.
    Write {
        unique: Option<Bytes>,
    },
    Read {
        range: KeyRange,
        linearizable: bool,
    },
    /// Who the members are.
    Members,
}

#[derive(Clone, Debug)]
pub enum Answer {
    /// Of the entry at this index.
    Write {
        index: LogIndex,
        reply: Result<Reply, Error>,
        revision: Revision,
    },
    Read {
        revision: Revision,
        kvs: Vec<mvccpb::KeyValue>,
    },
    /// As they stood behind this entry.
    Members {
        applied: LogIndex,
        members: Vec<Member>,
    },
}

#[derive(Clone, Debug)]
pub struct PastRead {
    pub range: KeyRange,
    pub revision: Revision,
    /// What is compacted where it was read, afterwards.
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
pub struct Shown {
    pub caller: Caller,
    /// The entry behind which it was read.
    pub applied: LogIndex,
    pub keys: Vec<Bytes>,
}

/// What a watcher asks for.
#[derive(Clone, Debug)]
pub struct Wish {
    pub range: KeyRange,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
}

impl Wish {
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
        wish: Wish,
        start: Revision,
    },
    Created {
        revision: Revision,
    },
    Told {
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

/// Changes as a watcher sees them are told apart by this.
#[must_use]
pub fn event_revision(event: &mvccpb::Event) -> Revision {
    Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision))
}

#[must_use]
pub fn digest(data: &[u8]) -> u32 {
    crc32c::crc32c(data)
}
