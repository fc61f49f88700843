//! X1, X2: later holders have higher tokens, and no two clients believe that they hold the lock at once. A client's
//! belief lasts until its session's safe deadline, on its own clock. After a request to step down, it lasts until the
//! client's work has ended.

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Locks {
    last: Revision,
}

impl Invariant for Locks {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Held(tokens) = observation else { return Ok(()) };
        must(tokens.len() < 2, || format!("holders with the tokens {tokens:?} have the lock at once"))?;
        let token = tokens.first().copied().unwrap_or_default();
        must(token >= self.last, || format!("the lock goes from token {} to {token}", self.last))?;
        self.last = token;
        Ok(())
    }
}
