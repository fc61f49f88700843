//! The tokens known to this member, indexed by hash, with their users and expiry times.
//!
//! As in etcd, they are only in memory, so clients must authenticate again after a restart.
//!
//! A token consists of a random part and the index of the log entry that issued it. Every member adds the token when it
//! applies that entry, and looks it up for each request that carries it. A token expires when it has not been used on
//! this member for its TTL.

use std::collections::BTreeMap;

use conclave_storage::types::LogIndex;

use super::{Status, User};

/// SHA-256 of a token's random part. The token cannot be recovered from a log, backup or memory dump of it.
pub type TokenHash = [u8; 32];

/// Maximum number of tokens. At tens of password checks per second, the default five-minute TTL yields at most a tenth
/// of this. Beyond it, the least recently used token is evicted, and its client authenticates again.
const MAX_TOKENS: usize = 100_000;

/// An issued token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    pub hash: TokenHash,
    pub user: String,
    /// The auth revision at the time of issue.
    pub revision: u64,
    /// The index of the issuing log entry, which is the token's second half.
    pub index: LogIndex,
}

impl Issued {
    /// Returns whether the token is still valid: since it was issued, authentication has not been disabled, and its
    /// user has been neither deleted nor given a new password.
    #[must_use]
    pub fn holds(&self, status: Status, user: Option<&User>) -> bool {
        self.revision >= status.tokens_since && user.is_some_and(|user| self.revision >= user.since)
    }
}

/// When a token expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Deadline {
    at_ms: u64,
    /// Distinguishes tokens that expire in the same millisecond.
    sequence: u64,
}

#[derive(Debug)]
struct Entry {
    issued: Issued,
    /// This entry's key in `by_deadline`.
    deadline: Deadline,
}

/// The token table. Times are milliseconds on the member's own clock.
#[derive(Debug)]
pub struct Tokens {
    ttl_ms: u64,
    known: BTreeMap<TokenHash, Entry>,
    /// The tokens of `known`, with the next to expire first.
    by_deadline: BTreeMap<Deadline, TokenHash>,
    last_sequence: u64,
}

impl Tokens {
    #[must_use]
    pub fn new(ttl_ms: u64) -> Self {
        Self { ttl_ms, known: BTreeMap::new(), by_deadline: BTreeMap::new(), last_sequence: 0 }
    }

    pub fn add(&mut self, issued: Issued, now_ms: u64) {
        self.remove_expired(now_ms);
        if self.known.len() >= MAX_TOKENS
            && let Some((_, oldest)) = self.by_deadline.pop_first()
        {
            self.known.remove(&oldest);
        }

        let hash = issued.hash;
        let deadline = self.next_deadline(now_ms);
        if let Some(before) = self.known.insert(hash, Entry { issued, deadline }) {
            self.by_deadline.remove(&before.deadline);
        }
        self.by_deadline.insert(deadline, hash);
    }

    /// Looks up a token and restarts its TTL.
    pub fn lookup(&mut self, hash: &TokenHash, index: LogIndex, now_ms: u64) -> Option<Issued> {
        self.remove_expired(now_ms);
        let deadline = self.next_deadline(now_ms);
        let entry = self.known.get_mut(hash).filter(|entry| entry.issued.index == index)?;
        self.by_deadline.remove(&entry.deadline);
        entry.deadline = deadline;
        self.by_deadline.insert(deadline, *hash);
        Some(entry.issued.clone())
    }

    fn next_deadline(&mut self, now_ms: u64) -> Deadline {
        self.last_sequence += 1;
        Deadline { at_ms: now_ms.saturating_add(self.ttl_ms), sequence: self.last_sequence }
    }

    fn remove_expired(&mut self, now_ms: u64) {
        while let Some(first) = self.by_deadline.first_entry().filter(|first| first.key().at_ms <= now_ms) {
            self.known.remove(&first.remove());
        }
    }
}
