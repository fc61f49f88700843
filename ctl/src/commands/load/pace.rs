//! Schedules the requests of a run.

use std::time::{Duration, Instant};

pub(in crate::commands) struct Pace {
    /// Requests per second, or `None` to send whenever a worker is free.
    rate: Option<f64>,
    time: Option<Duration>,
    most: Option<u64>,
    begun: Instant,
    handed_out: u64,
    ended: bool,
}

impl Pace {
    /// Creates a schedule that ends after `time` or `most` requests, whichever comes first.
    pub(in crate::commands) fn new(rate: Option<f64>, time: Option<Duration>, most: Option<u64>) -> Self {
        Self { rate, time, most, begun: Instant::now(), handed_out: 0, ended: false }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.begun = now;
    }

    /// Returns the next request's due time, possibly in the past, or `None` at the end.
    pub(super) fn next(&mut self, now: Instant) -> Option<Instant> {
        let due = match self.rate {
            Some(rate) => self.begun + Duration::from_secs_f64(self.handed_out as f64 / rate),
            None => now,
        };
        let late = self.time.is_some_and(|time| due.max(now) >= self.begun + time);
        if self.ended || late || self.most.is_some_and(|most| self.handed_out >= most) {
            return None;
        }
        self.handed_out += 1;
        Some(due)
    }

    /// Stops scheduling requests.
    pub(super) fn end(&mut self) {
        self.ended = true;
    }

    pub(super) fn is_over(&self) -> bool {
        self.ended
    }

    /// Describes the progress.
    pub(super) fn told(&self, elapsed: Duration) -> String {
        match (self.time, self.most) {
            (Some(time), _) => format!("{} of {} s", elapsed.as_secs().min(time.as_secs()), time.as_secs()),
            (None, Some(most)) => format!("{} of {most}", self.handed_out),
            (None, None) => format!("{} s", elapsed.as_secs()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schedule_is_independent_of_responses() {
        let mut pace = Pace::new(Some(100.0), Some(Duration::from_millis(25)), None);
        let begun = Instant::now();
        pace.begin(begun);
        let millis = |due: Option<Instant>| due.map(|due| (due - begun).as_millis());
        // Fetch all overdue requests at once.
        let late = begun + Duration::from_millis(24);
        let due: Vec<_> = (0..4).map(|_| millis(pace.next(late))).collect();
        assert_eq!(due, [Some(0), Some(10), Some(20), None]);
    }

    #[test]
    fn a_run_ends_by_duration_count_or_request() {
        let begun = Instant::now();
        let mut pace = Pace::new(None, Some(Duration::from_secs(1)), Some(2));
        pace.begin(begun);
        assert_eq!(pace.next(begun + Duration::from_secs(1)), None);
        assert_eq!((pace.next(begun), pace.next(begun), pace.next(begun)), (Some(begun), Some(begun), None));
        let mut pace = Pace::new(None, None, None);
        assert!(pace.next(begun).is_some());
        pace.end();
        assert!(pace.next(begun).is_none() && pace.is_over());
    }
}
