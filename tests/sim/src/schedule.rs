//! The event queue. It alone advances virtual time.

use std::collections::BTreeMap;

use conclave_replica::raft::message::Message;
use conclave_storage::types::MemberId;

use super::{
    api_runtime::{Frame, StreamId},
    peer_queries::PeerQuery,
};

/// The threads of a member, each scheduled on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Thread {
    Raft,
    Log,
    /// The idle log thread, which writes the sync watermark.
    Watermark,
    Apply,
    Watch,
    Reclaim,
    CatchUp,
    /// The runtime of the lock sessions' handlers.
    Api,
}

impl Thread {
    pub(super) const COUNT: usize = 8;
}

/// A scheduled event. A process's events carry its boot number, and are dropped if it has died.
#[derive(Debug)]
pub(super) enum Task {
    Start(usize),
    Crash(usize),
    Tick {
        member: usize,
        boot: u64,
    },
    Step {
        member: usize,
        boot: u64,
        thread: Thread,
    },
    /// The others notice that the process of this member has ended.
    Missed(MemberId),
    /// Delivers a message to the process with this incarnation.
    Deliver(Box<Message>, u64),
    /// A member dials another one again after their connection broke.
    Redial(MemberId, MemberId),
    /// The next step of a start-up that waits for other members.
    ContinueStart {
        member: usize,
        boot: u64,
    },
    /// A new member sends a join request.
    Join {
        member: usize,
        boot: u64,
    },
    /// A process dials its disconnected peers.
    Dial {
        member: usize,
        boot: u64,
    },
    /// A removed member exits after its grace period.
    Leave {
        member: usize,
        boot: u64,
    },
    /// An operator takes its next action.
    Operate(usize),
    /// The administrator looks for members to restart.
    Administer,
    /// The outsider calls the members.
    Outsider,
    /// A client makes its next request.
    Client(usize),
    /// Polls a woken request handler.
    Poll(u64),
    /// A client's request times out.
    TimeOut(u64),
    Watcher(usize),
    /// A lock client takes its next step.
    Holder(usize),
    /// An administrator makes its next call to hand the lock over.
    Handover(usize),
    /// A member's query about lock clients reaches another member.
    PeerQuery(Box<PeerQuery>),
    /// Polls the recipe clients.
    Tenants,
    ZooKeeper,
    /// A frame of a session's stream reaches the other end.
    Frame(StreamId, Box<Frame>),
    /// The members with session streams check their timers.
    ApiTimers,
    /// Advances a snapshot transfer.
    Snapshot(u64),
    PastRead,
    Fault,
    /// Clears the fault with this number.
    ClearFault(u64),
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    now_us: u64,
    sequence: u64,
    due: BTreeMap<(u64, u64), Task>,
}

impl Schedule {
    pub(super) fn now_us(&self) -> u64 {
        self.now_us
    }

    pub(super) fn after(&mut self, delay_us: u64, task: Task) {
        self.at(self.now_us + delay_us, task);
    }

    /// Schedules a task. Tasks due at the same time run in FIFO order.
    pub(super) fn at(&mut self, at_us: u64, task: Task) {
        self.sequence += 1;
        self.due.insert((at_us.max(self.now_us), self.sequence), task);
    }

    /// Pops the next task and advances time to it.
    pub(super) fn next(&mut self) -> Option<Task> {
        let ((at_us, _), task) = self.due.pop_first()?;
        self.now_us = at_us;
        Some(task)
    }
}
