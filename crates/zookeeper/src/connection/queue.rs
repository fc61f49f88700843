//! The requests of one session that have started and are not answered yet, oldest first.
//!
//! ZooKeeper replies in the order of the requests, so the session pushes at the back and answers from the front. Only a
//! ping may leave early, when it is stuck behind a slow request. A read is stored here until its turn. A write only
//! keeps its place here, because the session's write pipeline (`writes`) holds and proposes its operations.

use std::collections::VecDeque;

use super::responder::Call;
use crate::codec::{Opcode, Request};

const MAX_READS: usize = 1_000;
const MAX_READ_BYTES: usize = 256 << 10;

pub(super) enum Queued {
    Read(Request),
    Write,
}

impl Queued {
    pub(super) fn is_write(&self) -> bool {
        matches!(self, Self::Write)
    }
}

#[derive(Default)]
pub(super) struct Queue {
    requests: VecDeque<(Call, Queued)>,
    reads: usize,
    read_bytes: usize,
    pings: usize,
}

impl Queue {
    pub(super) fn front(&self) -> Option<&(Call, Queued)> {
        self.requests.front()
    }

    pub(super) fn accepts_read(&self) -> bool {
        self.reads < MAX_READS && self.read_bytes < MAX_READ_BYTES
    }

    pub(super) fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    pub(super) fn has_write(&self) -> bool {
        self.requests.len() > self.reads
    }

    pub(super) fn has_ping(&self) -> bool {
        self.pings > 0
    }

    /// Returns the reads after the last write, in order.
    pub(super) fn last_reads(&self) -> impl Iterator<Item = &Request> {
        let start = self.requests.iter().rposition(|(_, queued)| queued.is_write()).map_or(0, |write| write + 1);
        self.requests.range(start..).filter_map(|(_, queued)| match queued {
            Queued::Read(read) => Some(read),
            Queued::Write => None,
        })
    }

    pub(super) fn push_write(&mut self, call: Call) {
        self.requests.push_back((call, Queued::Write));
    }

    pub(super) fn push_read(&mut self, call: Call, read: Request) {
        self.reads += 1;
        self.read_bytes += call.bytes;
        self.pings += usize::from(call.opcode == Opcode::Ping);
        self.requests.push_back((call, Queued::Read(read)));
    }

    /// Removes the first request.
    pub(super) fn pop(&mut self) -> Option<Queued> {
        self.remove(0)
    }

    /// Removes the oldest ping from any position. Returns whether there was one.
    pub(super) fn remove_ping(&mut self) -> bool {
        let index = self.requests.iter().position(|(call, _)| call.opcode == Opcode::Ping);
        index.and_then(|index| self.remove(index)).is_some()
    }

    fn remove(&mut self, index: usize) -> Option<Queued> {
        let (call, queued) = self.requests.remove(index)?;
        if !queued.is_write() {
            self.reads -= 1;
            self.read_bytes -= call.bytes;
            self.pings -= usize::from(call.opcode == Opcode::Ping);
        }
        Some(queued)
    }
}
