//! Ties a proposal to the call that waits for it.
//!
//! A proposal must not be submitted after its call has ended. For example, a client's put of `x = 1` times out while it
//! waits for a leader, and the client then puts `x = 2`. If the first proposal entered the log now, it would undo the
//! second. So the Raft driver checks the call each time before it appends or forwards a proposal.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;

use super::{request::RequestToken, turns::Demand};

/// Whether a caller still wants its proposal submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// The call was answered or cancelled, or its deadline has passed.
    Ended,
    /// The caller may be gone. The proposal gets one attempt, and does not wait for a leader.
    OneAttempt,
    Waiting,
}

/// The [`Interest`] of the latest call in one slot of the node's table of waiting requests.
///
/// Successive calls share a slot and this value, so that a write need not allocate one. Each call's token has a new
/// *generation*, which is stored with the interest as `generation << 2 | interest`.
#[derive(Clone, Debug, Default)]
pub struct CallState(Arc<AtomicU64>);

impl CallState {
    pub fn set(&self, token: RequestToken, interest: Interest) {
        self.0.store(Self::encode(token, interest), Relaxed);
    }

    /// Returns `Ended` also if the stored generation is not the token's, since a later call has then taken the slot.
    fn get(&self, token: RequestToken) -> Interest {
        let stored = self.0.load(Relaxed);
        let is_stored = |interest: &Interest| stored == Self::encode(token, *interest);
        [Interest::Waiting, Interest::OneAttempt].into_iter().find(is_stored).unwrap_or(Interest::Ended)
    }

    fn encode(token: RequestToken, interest: Interest) -> u64 {
        token.generation() << 2 | interest as u64
    }
}

/// An encoded entry, with the token of any request waiting for it.
#[derive(Clone, Debug)]
pub struct Proposal {
    pub token: RequestToken,
    pub data: Bytes,
    /// Its client and expected cost. Set if it may have to wait for a *turn* behind other expensive writes (`turns`).
    pub demand: Option<Demand>,
    call: Option<CallState>,
    /// When it began to wait for a turn.
    pub(crate) queued_ms: Option<u64>,
    /// Since when it has waited for a leader that takes it. Batching does not count.
    pub(crate) delayed_since_ms: Option<u64>,
}

impl Proposal {
    /// Creates a proposal that no local call can withdraw.
    #[must_use]
    pub fn new(token: RequestToken, data: Bytes) -> Self {
        Self { token, data, demand: None, call: None, queued_ms: None, delayed_since_ms: None }
    }

    #[must_use]
    pub fn for_call(token: RequestToken, data: Bytes, call: CallState) -> Self {
        Self { call: Some(call), ..Self::new(token, data) }
    }

    /// Returns whether its call still allows it to be appended or forwarded.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        match self.call.as_ref().map_or(Interest::Waiting, |call| call.get(self.token)) {
            Interest::Ended => false,
            Interest::OneAttempt => self.delayed_since_ms.is_none(),
            Interest::Waiting => true,
        }
    }

    pub(crate) fn mark_delayed(&mut self, since_ms: u64) {
        self.delayed_since_ms.get_or_insert(since_ms);
    }
}
