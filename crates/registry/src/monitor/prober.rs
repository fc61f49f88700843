//! One round of any probing check: a slot, the probe, and the opinion of the other voters.

use std::time::{Duration, Instant};

use super::{Leadership, confirmation::Confirmation, slots::Slots};
use crate::{Question, probe::Outcome};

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
    /// probe. While they do not answer either, a round may have no result. `is_healthy` is the check's stored status.
    pub(super) async fn round<F: Future<Output = Outcome>>(
        &mut self,
        is_healthy: bool,
        probe: impl Fn() -> F,
        question: impl FnOnce() -> Option<Question>,
    ) -> Option<Outcome> {
        let own = match self.slots {
            Some(slots) => slots.run(&mut self.is_slow, probe).await,
            None => Box::pin(probe()).await,
        };
        self.leader.probe_counters.ended(own == Outcome::Passed);
        if !self.confirmation.is_needed(&own, is_healthy, Instant::now()) {
            return Some(own);
        }

        let others = self.leader.ask_others(&question()?, self.time_limit, is_healthy).await;
        self.confirmation.decide(own, others, Instant::now())
    }
}
