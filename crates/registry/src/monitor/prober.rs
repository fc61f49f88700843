//! One round of any probing check: a slot, the probe, and the opinion of the other voters.

use std::time::{Duration, Instant};

use super::{Leadership, confirmation::Confirmation, slots::Slots};
use crate::{Question, probe::Outcome, second_opinion::Priority};

pub(super) struct Prober<'a> {
    leader: &'a Leadership,
    /// Limits the probes in flight. `None` for a check that must not wait.
    slots: Option<&'a Slots>,
    time_limit: Duration,
    /// Whether the last probe was slow. Slow probes have their own pool of slots.
    is_slow: bool,
    confirmation: Confirmation,
}

impl<'a> Prober<'a> {
    pub(super) fn new(leader: &'a Leadership, slots: Option<&'a Slots>, time_limit: Duration) -> Self {
        Self { leader, slots, time_limit, is_slow: false, confirmation: Confirmation::default() }
    }

    /// Returns the result that counts, or `None` if this round has none. `question` is `None` if the check is gone.
    ///
    /// If the target does not answer, the fault may be the leader's, so the other voters get `question` and repeat the
    /// probe. While they do not answer either, a round may have no result.
    pub(super) async fn round<F: Future<Output = Outcome>>(
        &mut self,
        priority: Priority,
        probe: impl Fn() -> F,
        question: impl FnOnce() -> Option<Question>,
    ) -> Option<Outcome> {
        let own = match self.slots {
            Some(slots) => slots.run(&mut self.is_slow, probe).await,
            None => Box::pin(probe()).await,
        };
        self.leader.probe_counters.ended(own == Outcome::Passed);

        // The others would get the same result, as when the target has answered.
        if !own.may_be_local() {
            self.confirmation = Confirmation::default();
            return Some(own);
        }
        if !self.confirmation.is_due(priority, Instant::now()) {
            return Some(own);
        }

        let others = self.leader.ask_others(&question()?, self.time_limit, priority).await;
        self.confirmation.decide(own, others, Instant::now())
    }
}
