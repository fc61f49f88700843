//! The I/O shell: raft, the threads around it, and the only async door to them.
//!
//! `node` promises that what a client was told is durable and can be read by everybody, that no thread waits for another
//! one's disk or peer, and that whatever clients do, what waits in here is bounded. Raft itself and the state machine are
//! pure; here they meet threads, clocks and disks.
//!
//! # Threads
//! The first six threads each run one stage of a [`Replica`]: they wait for input and call its `step`. The simulator steps
//! the same stages through [`Stepped`], with its own [`Host`] and [`Volume`].
//!
//! | thread | owns | blocks on |
//! |---|---|---|
//! | raft | [`Driver`]: all of raft | its queue, until the next tick |
//! | log | the raft log's writing side | its queue, writes, one sync a batch |
//! | apply | the state machine | its queue, the engine |
//! | watch | the hub | its inbox |
//! | feeder | nothing | its queue, reads of the log, rests |
//! | reclaim | nothing | flushes, dropping history |
//! | scrub, backup | nothing | reads of all there is, rests |
//! | space | nothing | its clock, `statvfs` |
//! | archives-in, archives-out | nothing; a thread more for each transfer | pipes, the staged file |
//! | each runtime's carrier task | nothing | nothing |
//!
//! To wake a thread is dear, so one that sleeps may be stood in for (`queue`): the raft thread by who brings it work, and a sole
//! voter's apply thread by the log thread. A lone put then passes two threads, not four.
//!
//! # Invariants
//! - *All calls to raft are in [`Driver::drive`]*, which knows no thread, clock or disk, and draws election timeouts from
//!   a seed: the raft thread and the simulator run the same code (`a_seed_decides_a_run`; a test of the house finds
//!   `RawNode` in one file).
//! - *Nothing that promises durability leaves before its sync.* Votes and acknowledgements are [`Held`], and come out only
//!   for a [`log::Persisted`], which only the log store makes (assert in [`Held::release`]; script `three_voters`).
//! - *Nothing is applied that this member has not persisted* (assert in `tests::group`, over random schedules).
//! - *Whatever was answered can be read.* Apply publishes its view before it answers (`apply_thread`), and the door of
//!   local reads closes before a vote leaves (`handle` has the argument).
//! - *Who waits is answered once or told that its time is over*, and a slot is never another's (`tests::mailboxes`).
//! - *A proposal is appended at most once*, though it may be sent to another member, come back, be sent again, and be
//!   repeated by the network (`forward` has the argument; script `forwarding`, `tests::random`).
//! - *A renewal is answered by a leader that proved itself after it moved the deadline* (`lease_desk`, `tests::leases`).
//! - *No message stops this member*, whatever it holds (`core::admit`, `tests::crafted`).
//! - *A state is another member's as a whole or not at all*, whatever call the process dies in while an archive comes,
//!   the log begins anew and the state is put in (`archive_torture` in the test crate, `tests::archives`).
//! - *Who lost synced data promises nothing* before it has everything again that it may have promised (`recovering` has the
//!   proof; process test `recovering`, `archive_torture` dies at each disk call of the way).
//! - *No member gives its state up that the others need*, and none serves on that a majority contradicts (`integrity`; process
//!   test `calm::integrity`).
//! - *The raft thread reads no disk for a follower*: old entries are read by the feeder, a piece at a time, and a follower
//!   has two pieces under way (`tests::feeding`).
//! - *History and log that an open archive needs stay* until nobody reads it (`archives` has the argument).
//! - *Raft's membership is the state's*: it is computed and stored by apply, raft is told before its applied index passes
//!   the entry, and comes to the same (assert in `drive`, script `membership`). One change at a time, none before the term's
//!   first commit (`changes`).
//! - *Nobody learns of a change of the membership from a member that could forget it* (`drive::withheld`; process test
//!   `who_is_left_knows_it_after_a_crash`).
//! - *One data folder an id, for ever*: a newcomer claims its id through the log before its raft starts (`joining`).
//! - *Everything is bounded*: proposals in flight by number and bytes, waiting reads by slots, messages by the queue's
//!   bound, what is not applied by raft's own limit, the log above the flushed index by the reclaim thread.
//! - *What would grow the store past its quota is refused before it is proposed*, and by an alarm in the log from then on
//!   (`quota` has the argument; process test `quota`).
//! - *A thread that cannot go on stops the process* (`thread`), with nothing promised that is not kept.
//!
//! # Life of a put
//! On a follower the third part of step 2 is the leader's: the driver sends what was proposed to it, and the entry comes
//! back with what is committed.
//!
//! 1. `Handle::propose` takes a slot of its runtime's mailbox; the slot's ticket becomes the sequence of the entry's
//!    request id. The carrier task hands everything that the runtime's handlers proposed in this turn to the raft thread.
//! 2. The raft thread takes all that waits and drives raft once: one batch of entries for all of it.
//! 3. The log thread merges the batches that gathered meanwhile, writes and syncs once, lets go what was held, reports.
//! 4. Raft commits; the apply thread applies what is committed in one engine batch, publishes the view, tells the watch
//!    hub, the lease keeper and the readers that waited for the index.
//! 5. The outcomes of the batch go to each runtime in one hand-over with one wake; its carrier lets the handlers go.
//!
//! # Not here
//! What entries mean (`state`), what a version or a level is (`version`), who is told of changes (`watch`), when a lease
//! runs out (`lease::Expiry`), gRPC (`api`). Messages for other members end in `transport`, whose queues the room `peer`
//! empties and fills. What an archive is: `snapshot`.
//!
//! References: Ongaro's thesis, sections 3 (raft), 6.4 (ReadIndex), 9.6 (PreVote), 10.2.1 (writing in parallel);
//! raft-rs 0.7.0 for the contract of its `Ready`.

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
mod pace;
mod pipe;
mod queue;
mod roster;
mod shared;
mod stats;
mod thread;
mod transport;

mod archives;
mod backup;
mod bootstrap;
mod carry;
mod chores;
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
    catch_up::Verdict,
    chores::Chores,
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
    pace::{Pace, TURN_BYTES},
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
    transport::{Lane, Outbox, Transport},
    volume::{Area, Mounted, Volume},
};

/// What a proposal came to.
#[derive(Clone, Debug)]
pub struct Answer {
    pub reply: Reply,
    pub revision: Revision,
    pub term: Term,
}

/// Where this member stands; read from atomics, never blocks.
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
