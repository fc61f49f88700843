//! Pipelines a session's writes: proposes each without waiting for the previous one, and returns results in order.
//!
//! Proposals can reach the log out of order after an election. So a connection numbers its writes from 1, and the state
//! machine applies only the number that it expects next. If write 2 arrives before write 1, it is rejected as `Early`.
//! Write 1 is then applied, but write 3 is rejected too, because 2 is still missing. The pipeline waits for the
//! outcomes of all its proposals, and then proposes the writes again from 2.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use conclave_node::handle::zookeeper::PendingWrite;
use conclave_state::{
    error::Error,
    znode::{Attached, Failed, Identity, OpResult, Order, WriteOutcome, Zxid},
};

use super::{RETRY_MS, responder::Call};
use crate::{
    Close, Worker,
    codec::{Opcode, Write},
};

const MAX_PIPELINED_BYTES: usize = 4 << 20;

/// A write that the state machine has executed.
pub(super) struct Completed {
    pub(super) call: Call,
    pub(super) write: Write,
    pub(super) zxid: Zxid,
    pub(super) results: Result<Vec<OpResult>, Failed>,
}

pub(super) struct Pipeline {
    /// The unanswered writes: first the `rejected` ones, then those in `proposals`, then those not yet proposed.
    queue: VecDeque<(Call, Write)>,
    /// The number of writes at the front of `queue` that were rejected and must be proposed again.
    rejected: usize,
    proposals: VecDeque<PendingWrite>,
    /// The position of the first write of `queue` in its session.
    first: Order,
    bytes: usize,
    /// When to try again after the member had no capacity.
    retry_ms: Option<u64>,
}

impl Pipeline {
    pub(super) fn new(session: Attached) -> Self {
        let first = Order { session: session.session, generation: session.generation, sequence: 1 };
        Self { queue: VecDeque::new(), rejected: 0, proposals: VecDeque::new(), first, bytes: 0, retry_ms: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.retry_ms
    }

    pub(super) fn unanswered(&self) -> impl Iterator<Item = &(Call, Write)> {
        self.queue.iter()
    }

    /// Returns whether the only remaining request closes the session.
    pub(super) fn is_closing(&self) -> bool {
        self.queue.front().is_some_and(|(call, _)| call.opcode == Opcode::CloseSession)
    }

    /// Returns whether another write may start before the earlier ones are answered.
    ///
    /// To leave room for other clients, pipelining stops once half of the member's capacity for writes is in use, or
    /// once this connection holds a sixteenth as many bytes as are still free.
    pub(super) fn accepts(&self, worker: &Worker) -> bool {
        if self.is_empty() {
            return true;
        }
        let free = worker.handle.write_capacity();
        // Fewer pending writes than free places means that less than half of the capacity is in use.
        self.queue.len() < worker.options().max_writes_per_connection
            && self.bytes < MAX_PIPELINED_BYTES.min(free.bytes / 16)
            && worker.handle.proposals_pending() < free.writes
    }

    /// Makes the proposed writes fail if they have to wait for a leader. It is called once the client stops sending,
    /// because the client may be gone, and its writes should not take effect much later.
    pub(super) fn forbid_delays(&self) {
        self.proposals.iter().for_each(PendingWrite::forbid_delay);
    }

    /// Returns the sequence number that the next pushed write gets.
    pub(super) fn next_sequence(&self) -> u64 {
        self.first.sequence + self.queue.len() as u64
    }

    pub(super) fn push(&mut self, call: Call, write: Write) {
        self.bytes += call.bytes;
        self.queue.push_back((call, write));
    }

    /// Proposes the waiting writes, and returns the oldest write if it has completed.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        identities: &[Identity],
        now_ms: u64,
    ) -> Result<Option<Completed>, Close> {
        loop {
            // After a rejection, all proposals must return before the writes are proposed again from the first.
            if self.rejected == 0 || self.proposals.is_empty() {
                self.rejected = 0;
                self.propose(worker, identities, now_ms)?;
            }

            let oldest = self.proposals.front_mut().map(|proposal| Pin::new(proposal).poll(cx));
            let Some(Poll::Ready(outcome)) = oldest else { return Ok(None) };
            self.proposals.pop_front();
            if matches!(outcome, Err(Error::RequestTooManyRequests)) {
                // It never reached the log, so the writes behind it will be rejected as early.
                self.rejected += 1;
                self.retry_ms = Some(now_ms + RETRY_MS);
                continue;
            }

            match outcome? {
                WriteOutcome::Applied { zxid, results } if self.rejected == 0 => {
                    let (call, write) = self.queue.pop_front().expect("each proposal has a queued write");
                    self.first.sequence += 1;
                    self.bytes -= call.bytes;
                    return Ok(Some(Completed { call, write, zxid, results }));
                }
                // The write has overtaken its predecessor.
                WriteOutcome::Early => self.rejected += 1,
                // A write is applied only after its predecessor. So in both cases a write has taken effect without this
                // connection receiving its result: the rejected predecessor, or an earlier copy of this write.
                WriteOutcome::Applied { .. } | WriteOutcome::Duplicate => return Err(Close::ResultLost),
                WriteOutcome::Moved => return Err(Close::SessionMoved),
                WriteOutcome::Expired => return Err(Close::SessionEnded),
            }
        }
    }

    fn propose(&mut self, worker: &Worker, identities: &[Identity], now_ms: u64) -> Result<(), Close> {
        // Forget a pause that has ended.
        self.retry_ms = self.retry_ms.filter(|retry_ms| now_ms < *retry_ms);
        while self.retry_ms.is_none()
            && let Some((call, write)) = self.queue.get(self.proposals.len())
        {
            let order = Order { sequence: self.first.sequence + self.proposals.len() as u64, ..self.first };
            let proposed = if call.opcode == Opcode::CloseSession {
                worker.handle.zk_close(order)
            } else {
                worker.handle.zk_write(order, identities.to_vec(), write.ops.clone(), worker.options().enforce_quotas)
            };
            match proposed {
                // ZooKeeper's clients do not retry a throttled request, so it waits here.
                Err(Error::RequestTooManyRequests) => self.retry_ms = Some(now_ms + RETRY_MS),
                other => self.proposals.push_back(other?),
            }
        }
        Ok(())
    }
}
