//! The tokens known to this member, indexed by hash, with their users and expiry times.
//!
//! As in etcd, they are only in memory, so clients must authenticate again after a restart.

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
    /// Returns whether the token is still valid for the current user record and status.
    #[must_use]
    pub fn holds(&self, status: Status, user: Option<&User>) -> bool {
        self.revision >= status.tokens_since && user.is_some_and(|user| self.revision >= user.since)
    }
}

#[derive(Debug)]
struct Entry {
    issued: Issued,
    /// This entry's key in `ends`.
    end: (u64, u64),
}

/// The token table. Times are milliseconds on the member's own clock.
#[derive(Debug)]
pub struct Tokens {
    ttl_ms: u64,
    known: BTreeMap<TokenHash, Entry>,
    /// Tokens by expiry time, with a sequence number to break ties.
    ends: BTreeMap<(u64, u64), TokenHash>,
    number: u64,
}

impl Tokens {
    #[must_use]
    pub fn new(ttl_ms: u64) -> Self {
        Self { ttl_ms, known: BTreeMap::new(), ends: BTreeMap::new(), number: 0 }
    }

    pub fn add(&mut self, issued: Issued, now_ms: u64) {
        self.forget_ended(now_ms);
        if self.known.len() >= MAX_TOKENS
            && let Some((_, oldest)) = self.ends.pop_first()
        {
            self.known.remove(&oldest);
        }

        let hash = issued.hash;
        let end = self.next_end(now_ms);
        if let Some(before) = self.known.insert(hash, Entry { issued, end }) {
            self.ends.remove(&before.end);
        }
        self.ends.insert(end, hash);
    }

    /// Looks up a token and restarts its TTL.
    pub fn lookup(&mut self, hash: &TokenHash, index: LogIndex, now_ms: u64) -> Option<Issued> {
        self.forget_ended(now_ms);
        let end = self.next_end(now_ms);
        let entry = self.known.get_mut(hash).filter(|entry| entry.issued.index == index)?;
        self.ends.remove(&entry.end);
        entry.end = end;
        self.ends.insert(end, *hash);
        Some(entry.issued.clone())
    }

    fn next_end(&mut self, now_ms: u64) -> (u64, u64) {
        self.number += 1;
        (now_ms.saturating_add(self.ttl_ms), self.number)
    }

    fn forget_ended(&mut self, now_ms: u64) {
        while let Some(first) = self.ends.first_entry().filter(|first| first.key().0 <= now_ms) {
            self.known.remove(&first.remove());
        }
    }
}
