//! What one application has reported, and when.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader},
    process::ChildStdout,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use crate::beacon;

#[derive(Debug, Default)]
pub(crate) struct Journal {
    pub has_held: bool,
    pub lost_at: Option<Instant>,
    /// When the application got its twin's lock.
    pub took_over_at: Option<Instant>,
    /// When the work under the lock ended or paused. `None` while it runs.
    stopped_at: Option<Instant>,
    /// The beacon's counts, in the order in which they were seen.
    seen: Vec<(usize, Instant)>,
}

impl Journal {
    fn record(&mut self, line: &str, now: Instant) {
        match line {
            "held" => self.has_held = true,
            "took over" => self.took_over_at = Some(now),
            "paused" => self.stopped_at = self.stopped_at.or(Some(now)),
            "resumed" if self.lost_at.is_none() => self.stopped_at = None,
            "lost" => {
                self.lost_at = self.lost_at.or(Some(now));
                self.stopped_at = self.stopped_at.or(Some(now));
            }
            _ => self.seen.extend(beacon::count_in(line).map(|count| (count, now))),
        }
    }

    pub(crate) fn is_watching(&self) -> bool {
        !self.seen.is_empty()
    }

    /// Returns how long the application went on working after its twin had taken over.
    pub(crate) fn overlap(&self, takeover: Instant, now: Instant) -> Duration {
        self.stopped_at.unwrap_or(now).saturating_duration_since(takeover)
    }

    /// Returns the longest time that the watcher took to see one of the beacon's writes after `since`, or a later one.
    pub(crate) fn lag(&self, written: &[Instant], since: Instant, now: Instant) -> Duration {
        let lags = (1..).zip(written).filter(|(_, written_at)| **written_at >= since).map(|(count, written_at)| {
            let seen_at = self.seen.iter().find(|(seen, _)| *seen >= count).map_or(now, |(_, at)| *at);
            seen_at.saturating_duration_since(*written_at)
        });
        lags.max().unwrap_or_default()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SharedJournal(Arc<Mutex<Journal>>);

impl SharedJournal {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Journal> {
        self.0.lock().expect("no thread panics with the journal")
    }

    /// Records the output of one of the application's processes. A holder that exits has lost its lock.
    pub(crate) fn follow(&self, output: ChildStdout) {
        let journal = self.clone();
        thread::spawn(move || {
            let mut is_holder = false;
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                is_holder |= line == "held";
                journal.lock().record(&line, Instant::now());
            }
            if is_holder {
                journal.lock().record("lost", Instant::now());
            }
        });
    }
}

/// Records the output of a process with many applications, in which each line starts with a name.
pub(crate) fn follow_many(journals: HashMap<String, SharedJournal>, output: ChildStdout) {
    thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if let Some((name, report)) = line.split_once(' ') {
                journals[name].lock().record(report, Instant::now());
            }
        }
        journals.values().for_each(|journal| journal.lock().record("lost", Instant::now()));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn journal(start: Instant, lines: &[(u32, &str)]) -> Journal {
        let mut journal = Journal::default();
        lines.iter().for_each(|(second, line)| journal.record(line, start + SECOND * *second));
        journal
    }

    #[test]
    fn work_after_a_takeover_is_an_overlap() {
        let start = Instant::now();
        let overlap = |lines: &[(u32, &str)]| journal(start, lines).overlap(start + SECOND * 5, start + SECOND * 20);

        assert_eq!(overlap(&[(0, "held")]), SECOND * 15);
        assert_eq!(overlap(&[(0, "held"), (7, "lost")]), SECOND * 2);
        assert_eq!(overlap(&[(0, "held"), (3, "paused"), (9, "resumed")]), SECOND * 15);
        assert_eq!(overlap(&[(0, "held"), (3, "paused"), (9, "lost"), (9, "resumed")]), Duration::ZERO);
    }

    #[test]
    fn a_watcher_lags_until_it_sees_a_write_or_a_later_one() {
        let start = Instant::now();
        let written = [0, 1, 2].map(|second| start + SECOND * second);
        let lag = |lines: &[(u32, &str)]| journal(start, lines).lag(&written, start, start + SECOND * 20);

        assert_eq!(lag(&[(0, "beacon.test:1"), (4, "[{beacon.test:3 1}]")]), SECOND * 3);
        assert_eq!(lag(&[(0, "beacon.test:1")]), SECOND * 19);
    }
}
