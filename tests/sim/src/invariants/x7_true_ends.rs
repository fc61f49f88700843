//! X7: a client hears that its lock is lost or released only after the deletion of its key has committed.
//!
//! The same holds for the end of a session, with one exception. The leader refuses to renew a lease that has run out,
//! even before its expiry commits. Every promise to the client has run out by then.

use conclave_state::mvcc::KeyRange;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct TrueEnds;

impl Invariant for TrueEnds {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::LockEnded { key, token } => {
                let stored = committed.read(&KeyRange::One(key.clone()), committed.position().revision);
                must(stored.iter().all(|kv| kv.create_revision != token.0), || {
                    format!("the key of token {token} is reported as gone, but exists")
                })
            }
            Observation::SessionEnded { session, is_protected: true } => {
                let exists = committed.last().is_some_and(|last| last.leases.iter().any(|(id, _)| id == session));
                must(!exists, || format!("session {:x} is reported as ended, but exists", session.0))
            }
            _ => Ok(()),
        }
    }
}
