//! Combines the leader's result for one check with the opinions of the other voters.

use std::time::{Duration, Instant};

use crate::{Opinion, probe::Outcome};

/// How often the others are asked about a critical check after they have confirmed its failure.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// How long a failure waits for an opinion before the leader's result counts alone.
const MAX_WAIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Confirmation {
    confirmed_at: Option<Instant>,
    waiting_since: Option<Instant>,
}

impl Confirmation {
    /// Records the leader's result, and returns whether to ask the others.
    pub(crate) fn is_needed(&mut self, outcome: &Outcome, is_healthy: bool, now: Instant) -> bool {
        if !outcome.may_be_local() {
            *self = Self::default();
            return false;
        }
        is_healthy || self.confirmed_at.is_none_or(|confirmed_at| now - confirmed_at >= ASK_AGAIN_AFTER)
    }

    /// Returns the result that counts, or `None` if this round has none.
    pub(crate) fn decide(&mut self, own: Outcome, others: Opinion, now: Instant) -> Option<Outcome> {
        if others == Opinion::Unknown {
            return (now - *self.waiting_since.get_or_insert(now) >= MAX_WAIT).then_some(own);
        }

        *self = Self { confirmed_at: (others > Opinion::Warned).then_some(now), waiting_since: None };
        Some(match others {
            Opinion::Passed => Outcome::Passed,
            Opinion::Warned => Outcome::throttled(),
            _ => own,
        })
    }
}
