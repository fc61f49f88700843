//! X1, X2: later holders have higher tokens, and no two clients believe that they hold the lock at once. A client's
//! belief lasts until its session's safe deadline, on its own clock.

use conclave_storage::types::Revision;

use super::{Invariant, Seen, Truth, Verdict, must};

#[derive(Default)]
pub(super) struct Locks {
    last: Revision,
}

impl Invariant for Locks {
    fn see(&mut self, seen: &Seen, _: &Truth) -> Verdict {
        let Seen::Held(tokens) = seen else { return Ok(()) };
        must(tokens.len() < 2, || format!("holders with the tokens {tokens:?} have the lock at once"))?;
        let token = tokens.first().copied().unwrap_or_default();
        must(token >= self.last, || format!("the lock goes from token {} to {token}", self.last))?;
        self.last = token;
        Ok(())
    }
}
