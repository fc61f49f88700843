//! Batches reads into ReadIndex rounds (Raft thesis 6.4), which share one confirmation of leadership.
//!
//! A read that arrives during a round waits for the next, since the earlier one could miss writes acknowledged before
//! the read.
//!
//! Raft silently drops a request if no leader is known or the leader has not committed in its term, so an unanswered
//! round is followed by another with a new number. A late response still confirms the reads that arrived before its
//! round began. Otherwise no read would complete on a link that is slower than the retry interval.
//!
//! Lease queries, such as renewals, wait here too. They need a *recent* confirmation, or a deposed leader could renew a
//! lease. After a late response, they therefore wait for another round.
//!
//! The driver queues reads with [`Reads::add`], and calls [`Reads::begin`] in each step. That returns a *context*, the
//! bytes that identify a round to Raft. Raft later returns the context with a read index, and both go to
//! [`Reads::confirmed`].

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_storage::types::{LogIndex, MemberId};

use super::request::RequestToken;

/// etcd's interval (`readIndexRetryTime`): long enough not to add to an overload, short against the 7 s a client waits.
const RETRY_MS: u64 = 500;

/// Reads that arrived at the same time.
#[derive(Debug)]
struct Group {
    since_ms: u64,
    /// The first round that began after these reads arrived. It and all later rounds can confirm them.
    first_round: u64,
    tokens: Vec<RequestToken>,
}

#[derive(Debug)]
struct Round {
    sequence: u64,
    started_ms: u64,
}

/// This member's reads that are waiting for a read index. The limit on waiting client requests bounds them,
/// since a read is dropped here when its request has timed out.
#[derive(Debug)]
pub struct Reads {
    member: MemberId,
    /// A random number that distinguishes this process's rounds from those before a restart.
    boot: u64,
    timeout_ms: u64,
    /// Maximum age of a round that confirms lease queries.
    fresh_ms: u64,
    last_sequence: u64,
    /// Oldest first.
    waiting: VecDeque<Group>,
    /// Unanswered rounds, oldest first. They are at least [`RETRY_MS`] apart and expire like reads.
    rounds: VecDeque<Round>,
    /// The number of tokens in `waiting`.
    len: usize,
}

impl Reads {
    pub fn new(member: MemberId, boot: u64, timeout_ms: u64, fresh_ms: u64) -> Self {
        Self {
            member,
            boot,
            timeout_ms,
            fresh_ms: fresh_ms.max(RETRY_MS),
            last_sequence: 0,
            waiting: VecDeque::new(),
            rounds: VecDeque::new(),
            len: 0,
        }
    }

    pub fn add(&mut self, now_ms: u64, tokens: Vec<RequestToken>) {
        if tokens.is_empty() {
            return;
        }
        self.len += tokens.len();
        let first_round = self.last_sequence + 1;
        match self.waiting.back_mut() {
            Some(group) if (group.since_ms, group.first_round) == (now_ms, first_round) => group.tokens.extend(tokens),
            _ => self.waiting.push_back(Group { since_ms: now_ms, first_round, tokens }),
        }
    }

    /// Returns the number of reads that await confirmation.
    pub fn pending(&self) -> usize {
        self.len
    }

    /// Returns whether reads wait although no round is open, as when they arrived during the one that just ended.
    pub fn need_round(&self) -> bool {
        self.rounds.is_empty() && !self.waiting.is_empty()
    }

    /// Returns the context for a new round, if one should start now. `restart` abandons all rounds because they may
    /// have been dropped (a new leader, or its first commit). The reads that have timed out are appended to `expired`,
    /// except while the latest round is still within its [`RETRY_MS`].
    pub fn begin(&mut self, now_ms: u64, restart: bool, expired: &mut Vec<RequestToken>) -> Option<Vec<u8>> {
        // The latest round may still be answered.
        if !restart && self.rounds.back().is_some_and(|round| now_ms < round.started_ms + RETRY_MS) {
            return None;
        }

        if restart {
            self.rounds.clear();
        }
        // Forget the rounds and reads that have timed out.
        self.rounds.retain(|round| now_ms < round.started_ms + self.timeout_ms);
        while let Some(group) = self.waiting.front_mut()
            && now_ms >= group.since_ms + self.timeout_ms
        {
            self.len -= group.tokens.len();
            expired.append(&mut group.tokens);
            self.waiting.pop_front();
        }
        if self.waiting.is_empty() {
            return None;
        }

        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.rounds.push_back(Round { sequence, started_ms: now_ms });
        Some(encode_context(self.member, self.boot, sequence).to_vec())
    }

    /// Completes the round with `context` and returns its reads, to be served once `index` is applied. Returns `None`
    /// if it confirms none. If the round is older than `fresh_ms`, lease queries keep waiting.
    pub fn confirmed(
        &mut self,
        now_ms: u64,
        context: &Bytes,
        index: LogIndex,
    ) -> Option<(LogIndex, Vec<RequestToken>)> {
        let position = self
            .rounds
            .iter()
            .position(|round| context[..] == encode_context(self.member, self.boot, round.sequence))?;
        // Earlier rounds are dropped too, since this one confirms their reads.
        let round = self.rounds.drain(..=position).next_back()?;

        let is_fresh = now_ms < round.started_ms + self.fresh_ms;
        let mut tokens = Vec::new();
        for group in self.waiting.iter_mut().take_while(|group| group.first_round <= round.sequence) {
            if is_fresh && tokens.is_empty() {
                // The common case needs no allocation.
                tokens = std::mem::take(&mut group.tokens);
            } else {
                tokens.extend(group.tokens.extract_if(.., |token| is_fresh || !token.is_lease_query()));
            }
        }

        self.waiting.retain(|group| !group.tokens.is_empty());
        self.len -= tokens.len();
        debug_assert_eq!(
            self.len,
            self.waiting.iter().map(|group| group.tokens.len()).sum::<usize>(),
            "each waiting read is counted once"
        );
        debug_assert!(
            self.waiting.iter().is_sorted_by_key(|group| group.first_round),
            "reads wait in the order of their rounds"
        );
        (!tokens.is_empty()).then_some((index, tokens))
    }
}

/// Encodes a context that is unique across members and boots, since a leader keeps all rounds in one table.
fn encode_context(member: MemberId, boot: u64, sequence: u64) -> [u8; 24] {
    let mut out = [0; 24];
    out[..8].copy_from_slice(&member.0.to_be_bytes());
    out[8..16].copy_from_slice(&boot.to_be_bytes());
    out[16..].copy_from_slice(&sequence.to_be_bytes());
    out
}
