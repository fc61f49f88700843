//! X4, X5: at the revision of a lock grant, the holder's key exists on a live lease, and all earlier waiters have
//! released the lock.

use std::collections::BTreeSet;

use conclave_state::mvcc::KeyRange;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::holders;

#[derive(Default)]
pub(super) struct Alive {
    /// Released tokens.
    released: BTreeSet<i64>,
}

impl Invariant for Alive {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        if let Observation::Released(token) = observation {
            self.released.insert(token.0);
        }
        let Observation::Acquired { key, token, revision } = observation else { return Ok(()) };
        let is_active = committed.read(&KeyRange::One(key.clone()), *revision).pop();
        must(is_active.is_some_and(|kv| kv.create_revision == token.0 && kv.lease != 0), || {
            format!("token {token} acquired the lock at {revision} without a key")
        })?;
        let waiters = committed.read(&holders::queue_range(), *revision).into_iter().map(|kv| kv.create_revision);
        let first = waiters.filter(|index| !self.released.contains(index)).min();
        must(first == Some(token.0), || format!("token {token} acquired the lock at {revision} before {first:?}"))
    }
}
