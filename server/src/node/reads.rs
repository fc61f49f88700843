//! Batches reads into ReadIndex rounds (Raft thesis 6.4), which share one confirmation of leadership.
//!
//! At most one round is in flight. A read that arrives meanwhile waits for the next, since an earlier round could miss
//! writes acknowledged before the read.
//!
//! Raft silently drops a request if no leader is known or the leader has not committed in its term, so an unanswered
//! round is retried. It gets a new context, because a response to the old one may predate reads that have joined since.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Ticket;
use crate::{
    mutants::{self, Mutant},
    types::{LogIndex, MemberId},
};

/// etcd's interval (`readIndexRetryTime`): long enough not to add to an overload, short against the 7 s a client waits.
const RETRY_MS: u64 = 500;

/// Reads that arrived at the same time.
#[derive(Debug)]
struct Group {
    since_ms: u64,
    tickets: Vec<Ticket>,
}

#[derive(Debug)]
struct Round {
    sequence: u64,
    groups: VecDeque<Group>,
    began_ms: u64,
}

/// This member's reads that are waiting for a read index. Bounded by the mailbox slots, since a read that times out
/// there is dropped here too.
#[derive(Debug)]
pub(super) struct Reads {
    member: MemberId,
    boot: u64,
    timeout_ms: u64,
    last_sequence: u64,
    /// Oldest first.
    waiting: VecDeque<Group>,
    round: Option<Round>,
    len: usize,
}

impl Reads {
    pub(super) fn new(member: MemberId, boot: u64, timeout_ms: u64) -> Self {
        Self { member, boot, timeout_ms, last_sequence: 0, waiting: VecDeque::new(), round: None, len: 0 }
    }

    pub(super) fn add(&mut self, now_ms: u64, tickets: Vec<Ticket>) {
        if tickets.is_empty() {
            return;
        }
        self.len += tickets.len();
        match self.waiting.back_mut() {
            Some(group) if group.since_ms == now_ms => group.tickets.extend(tickets),
            _ => self.waiting.push_back(Group { since_ms: now_ms, tickets }),
        }
    }

    /// Reads that wait.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the context for a new round, if one should start now. `again` restarts the current round because it may
    /// have been dropped (a new leader, or its first commit).
    pub(super) fn begin(&mut self, now_ms: u64, again: bool, lapsed: &mut Vec<Ticket>) -> Option<Vec<u8>> {
        if let Some(round) = &mut self.round {
            if !again && now_ms < round.began_ms + RETRY_MS {
                return None;
            }
            round.groups.append(&mut self.waiting);
            std::mem::swap(&mut round.groups, &mut self.waiting);
            self.round = None;
            self.last_sequence -= u64::from(mutants::is(Mutant::RoundNamedAgain));
        }
        while let Some(group) = self.waiting.front_mut()
            && now_ms >= group.since_ms + self.timeout_ms
        {
            self.len -= group.tickets.len();
            lapsed.append(&mut group.tickets);
            self.waiting.pop_front();
        }
        if self.waiting.is_empty() {
            return None;
        }
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.round = Some(Round { sequence, groups: std::mem::take(&mut self.waiting), began_ms: now_ms });
        Some(self.context(sequence))
    }

    /// Completes the round with `context` and returns its reads, to be served once `index` is applied. Returns `None`
    /// for an older round.
    pub(super) fn confirmed(&mut self, context: &Bytes, index: LogIndex) -> Option<(LogIndex, Vec<Ticket>)> {
        let round = self.round.take_if(|round| context[..] == encode(self.member, self.boot, round.sequence))?;
        let mut groups = round.groups.into_iter().map(|group| group.tickets);
        let mut tickets = groups.next().unwrap_or_default();
        groups.for_each(|more| tickets.extend(more));
        self.len -= tickets.len();
        Some((index, tickets))
    }

    fn context(&self, sequence: u64) -> Vec<u8> {
        encode(self.member, self.boot, sequence).to_vec()
    }
}

/// Encodes a context that is unique across members and boots, since a leader keeps all rounds in one table.
fn encode(member: MemberId, boot: u64, sequence: u64) -> [u8; 24] {
    let mut out = [0; 24];
    out[..8].copy_from_slice(&member.0.to_be_bytes());
    out[8..16].copy_from_slice(&boot.to_be_bytes());
    out[16..].copy_from_slice(&sequence.to_be_bytes());
    out
}
