//! Schedules the requests of a run.

use std::time::{Duration, Instant};

pub(crate) struct Pacer {
    /// Requests per second, or `None` to send whenever a worker is free.
    rate: Option<f64>,
    duration: Option<Duration>,
    max_requests: Option<u64>,
    started: Instant,
    issued: u64,
    ended: bool,
}

impl Pacer {
    /// Creates a schedule that ends after `duration` or `max_requests` requests, whichever comes first.
    pub(crate) fn new(rate: Option<f64>, duration: Option<Duration>, max_requests: Option<u64>) -> Self {
        Self { rate, duration, max_requests, started: Instant::now(), issued: 0, ended: false }
    }

    /// Creates a schedule that sends `count` requests as fast as possible.
    pub(crate) fn for_count(count: u64) -> Self {
        Self::new(None, None, Some(count))
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.started = now;
    }

    /// Returns the next request's due time, possibly in the past, or `None` at the end.
    pub(super) fn next(&mut self, now: Instant) -> Option<Instant> {
        let due = match self.rate {
            // At a tiny rate, the request is due later than the clock can express.
            Some(rate) => self.started.checked_add(Duration::try_from_secs_f64(self.issued as f64 / rate).ok()?)?,
            None => now,
        };
        let is_past_end = self.duration.is_some_and(|duration| due.max(now) >= self.started + duration);
        let is_all_issued = self.max_requests.is_some_and(|max_requests| self.issued >= max_requests);
        if self.ended || is_past_end || is_all_issued {
            return None;
        }
        self.issued += 1;
        Some(due)
    }

    /// Stops scheduling requests.
    pub(super) fn end(&mut self) {
        self.ended = true;
    }

    /// Whether [`Self::end`] was called. Reaching the duration or the count does not set this.
    pub(super) fn was_stopped(&self) -> bool {
        self.ended
    }

    /// Describes the progress.
    pub(super) fn progress(&self, elapsed: Duration) -> String {
        match (self.duration, self.max_requests) {
            (Some(duration), _) => format!("{} of {} s", elapsed.as_secs().min(duration.as_secs()), duration.as_secs()),
            (None, Some(max_requests)) => format!("{} of {max_requests}", self.issued),
            (None, None) => format!("{} s", elapsed.as_secs()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schedule_is_independent_of_responses() {
        let mut pacer = Pacer::new(Some(100.0), Some(Duration::from_millis(25)), None);
        let started = Instant::now();
        pacer.begin(started);
        let millis = |due: Option<Instant>| due.map(|due| (due - started).as_millis());
        // Fetch all overdue requests at once.
        let late = started + Duration::from_millis(24);
        let due: Vec<_> = (0..4).map(|_| millis(pacer.next(late))).collect();
        assert_eq!(due, [Some(0), Some(10), Some(20), None]);
    }

    #[test]
    fn a_tiny_rate_sends_one_request() {
        for rate in [1e-3, 1e-19, 1e-30, 5e-324] {
            let mut pacer = Pacer::new(Some(rate), Some(Duration::from_secs(1)), None);
            let started = Instant::now();
            pacer.begin(started);
            assert_eq!([pacer.next(started), pacer.next(started)], [Some(started), None], "{rate}");
        }
    }

    #[test]
    fn a_run_ends_by_duration_count_or_request() {
        let started = Instant::now();
        let mut pacer = Pacer::new(None, Some(Duration::from_secs(1)), Some(2));
        pacer.begin(started);
        assert_eq!(pacer.next(started + Duration::from_secs(1)), None);
        assert_eq!(
            (pacer.next(started), pacer.next(started), pacer.next(started)),
            (Some(started), Some(started), None)
        );
        let mut pacer = Pacer::new(None, None, None);
        assert!(pacer.next(started).is_some());
        pacer.end();
        assert!(pacer.next(started).is_none() && pacer.was_stopped());
    }
}
