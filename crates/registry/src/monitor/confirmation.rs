//! Combines the leader's result for one check with the opinions of the other voters.
//!
//! If the leader's probe gets no answer, the fault may be in the leader's own network. So the other voters repeat the
//! probe, and the best of their results, their [`Opinion`], overrules the leader's.

use std::time::{Duration, Instant};

use crate::{Opinion, probe::Outcome, second_opinion::Priority};

/// How often the others are asked about a critical check after they have confirmed its failure.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// How long a failure waits for an opinion before the leader's result counts alone.
const MAX_WAIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Confirmation {
    /// When the others last let a failure stand.
    confirmed_at: Option<Instant>,
    /// Since when every question has ended without an answer.
    waiting_since: Option<Instant>,
}

impl Confirmation {
    /// Whether to ask the others about a failure. The priority is low if the check is already critical.
    pub(crate) fn is_due(&self, priority: Priority, now: Instant) -> bool {
        priority == Priority::High || self.confirmed_at.is_none_or(|confirmed_at| now - confirmed_at >= ASK_AGAIN_AFTER)
    }

    /// Returns the result that counts, or `None` if this round has none.
    pub(crate) fn decide(&mut self, own: Outcome, others: Opinion, now: Instant) -> Option<Outcome> {
        // No other voter answered in time.
        if others == Opinion::Unknown {
            let waiting_since = *self.waiting_since.get_or_insert(now);
            let has_waited_enough = now - waiting_since >= MAX_WAIT;
            return has_waited_enough.then_some(own);
        }

        // The failure stands if the others failed too, or if none of them can run the check.
        let is_confirmed = matches!(others, Opinion::Failed | Opinion::Abstained);
        *self = Self { confirmed_at: is_confirmed.then_some(now), waiting_since: None };
        Some(match others {
            Opinion::Passed => Outcome::Passed,
            // The only cause of a warning is HTTP status 429.
            Opinion::Warned => Outcome::throttled(),
            _ => own,
        })
    }
}
