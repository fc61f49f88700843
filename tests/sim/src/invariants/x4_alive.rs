//! X4, X5: at the revision of a lock grant, the holder's key exists on a live lease, and all earlier waiters have
//! released the lock.

use std::collections::BTreeSet;

use conclave_state::mvcc::KeyRange;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::holders;

#[derive(Default)]
pub(super) struct Alive {
    /// Released tokens.
    released: BTreeSet<i64>,
}

impl Invariant for Alive {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        if let Seen::Released(token) = seen {
            self.released.insert(token.0);
        }
        let Seen::Turned { key, token, revision } = seen else { return Ok(()) };
        let stands = truth.read(&KeyRange::One(key.clone()), *revision).pop();
        must(stands.is_some_and(|kv| kv.create_revision == token.0 && kv.lease != 0), || {
            format!("token {token} acquired the lock at {revision} without a key")
        })?;
        let places = truth.read(&holders::line(), *revision).into_iter().map(|kv| kv.create_revision);
        let first = places.filter(|place| !self.released.contains(place)).min();
        must(first == Some(token.0), || format!("token {token} acquired the lock at {revision} before {first:?}"))
    }
}
