//! Lets the Raft thread of a quiet member sleep through its ticks, which are much of such a member's CPU time.
//!
//! No tick is lost. The next step gives Raft the missed ticks before any event, so Raft sees the same sequence of inputs.
//! A rest ends before a heartbeat, an election or the lessor's next command is due.
//!
//! A member is *idle* if it handles only periodic messages, and *quiet* if it also handles writes, reads and lease queries.
//! Any other event ends a rest. A request needs no ticks as long as each of its steps causes the next. So a member that
//! is not idle begins a rest only when it has applied its whole log, and ends it when a write or read is held back or a
//! lease query has brought work forward. A request that stalls is looked at again after at most one rest.
//!
//! The Raft stage shows every event to [`Rest::observe`], and asks [`Rest::until_ms`] how long it may sleep.

use conclave_replica::raft::message::MessageKind;

use crate::runtime::{event::Event, shared::Shared};

const MAX_REST_MS: u64 = 100;
/// A member is idle or quiet once it has handled no other events for this long.
const IDLE_AFTER_MS: u64 = 1_000;

#[derive(Debug)]
pub(super) struct Rest {
    heartbeat_ms: u64,
    election_ms: u64,
    last_request_ms: u64,
    last_other_work_ms: u64,
    heartbeat_received_ms: u64,
}

impl Rest {
    pub(super) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        Self { heartbeat_ms, election_ms, last_request_ms: 0, last_other_work_ms: 0, heartbeat_received_ms: 0 }
    }

    pub(super) fn observe(&mut self, now_ms: u64, event: &Event) {
        match event {
            Event::Message(message) => match message.kind {
                MessageKind::Heartbeat => self.heartbeat_received_ms = now_ms,
                MessageKind::HeartbeatResponse
                | MessageKind::LeaseQueryResponse
                | MessageKind::CompareRequest
                | MessageKind::CompareResponse => {}
                MessageKind::Propose
                | MessageKind::Append
                | MessageKind::AppendResponse
                | MessageKind::ReadIndex
                | MessageKind::ReadIndexResponse
                | MessageKind::LeaseQuery => self.last_request_ms = now_ms,
                _ => self.last_other_work_ms = now_ms,
            },
            Event::Propose(_)
            | Event::Persisted(_)
            | Event::Applied
            | Event::TurnsEnded(_)
            | Event::Read(_)
            | Event::LeaseResponses(_) => {
                self.last_request_ms = now_ms;
            }
            _ => self.last_other_work_ms = now_ms,
        }
    }

    /// Notes work that needs regular ticks, although no event showed that.
    pub(super) fn record_other_work(&mut self, now_ms: u64) {
        self.last_other_work_ms = now_ms;
    }

    pub(super) fn is_idle(&self, now_ms: u64) -> bool {
        self.is_quiet(now_ms) && now_ms >= self.last_request_ms + IDLE_AFTER_MS
    }

    pub(super) fn is_quiet(&self, now_ms: u64) -> bool {
        now_ms >= self.last_other_work_ms + IDLE_AFTER_MS
    }

    /// Returns the time until which the thread may sleep, or `None` if it needs every tick. `heartbeat_sent_ms` is when
    /// this member last sent heartbeats, if it leads.
    pub(super) fn until_ms(&self, now_ms: u64, shared: &Shared, heartbeat_sent_ms: Option<u64>) -> Option<u64> {
        if !self.is_quiet(now_ms) || !shared.has_leader() {
            return None;
        }

        // A longer gap between steps would look like a suspended process.
        let longest_ms = now_ms + MAX_REST_MS.min(self.election_ms / 8);
        if !shared.leading() {
            // If heartbeats stop, a follower is awake well before its election timeout.
            return Some(longest_ms.min(self.heartbeat_received_ms + self.election_ms / 2));
        }

        // A leader wakes for the lessor's next command, and for its next heartbeat.
        let lessor_ms = shared.lessor.next_poll_ms(shared.term()).ok()?;
        let heartbeat_ms = heartbeat_sent_ms.map(|sent_ms| sent_ms + self.heartbeat_ms);
        [Some(longest_ms), lessor_ms, heartbeat_ms].into_iter().flatten().min()
    }
}
