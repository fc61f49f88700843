//! Schedules automatic compactions, which the leader proposes.
//!
//! Both modes follow etcd:
//!
//! - Periodic: samples the revision ten times per period, which is the retention or one hour, whichever is shorter.
//!   Compacts to the sample from one retention ago, first after one retention and then once per period.
//! - By revision: every five minutes, compacts to the current revision minus the retention.
//!
//! Every member takes samples, so a new leader continues where the old one stopped. A compaction is valid only in the
//! term in which it was proposed, and never covers unapplied revisions.

use std::collections::VecDeque;

use conclave_state::mvcc::Position;
use conclave_storage::types::Revision;

/// etcd's `retryDivisor`.
const SAMPLES_PER_PERIOD: u64 = 10;
const HOUR_MS: u64 = 3_600_000;
/// etcd's `revInterval`.
const REVISION_MODE_INTERVAL_MS: u64 = 300_000;

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Keeps history for this long.
    Periodic { retention_ms: u64 },
    /// Keeps this many revisions.
    Revisions { retention: i64 },
}

#[derive(Debug)]
pub(crate) struct Compactor {
    mode: AutoCompaction,
    /// Revision samples covering one retention, oldest first.
    samples: VecDeque<Revision>,
    /// When to take the next sample or decision. `None` until the first poll.
    next_ms: Option<u64>,
    /// Time of the last compaction or, initially, of the first sample.
    last_compacted_ms: u64,
    last_compacted: Revision,
    /// The first compaction waits a full retention period. Later ones wait at most an hour.
    is_first: bool,
    /// The time and revision of a proposed compaction, until it is seen applied.
    proposed: Option<(u64, Revision)>,
}

impl Compactor {
    pub(crate) fn new(mode: AutoCompaction) -> Self {
        Self {
            mode,
            samples: VecDeque::new(),
            next_ms: None,
            last_compacted_ms: 0,
            last_compacted: Revision(0),
            is_first: true,
            proposed: None,
        }
    }

    /// Returns the revision to compact to, if this member leads and a compaction is due. Call frequently.
    pub(crate) fn poll(&mut self, now_ms: u64, position: Position, leading: bool) -> Option<Revision> {
        let next_ms = match self.next_ms {
            Some(next_ms) => next_ms,
            // The first call starts the clock.
            None => {
                self.last_compacted_ms = now_ms;
                if matches!(self.mode, AutoCompaction::Periodic { .. }) {
                    self.samples.push_back(position.revision);
                }
                let next_ms = now_ms + interval_ms(self.mode);
                self.next_ms = Some(next_ms);
                next_ms
            }
        };

        // A compaction counts as done only once the state shows it. The next period starts at the time of its proposal.
        if let Some((proposed_ms, revision)) = self.proposed
            && position.compacted >= revision
        {
            self.last_compacted = revision;
            self.last_compacted_ms = proposed_ms;
            self.proposed = None;
            self.is_first = false;
        }

        if now_ms < next_ms {
            return None;
        }
        self.next_ms = Some(now_ms + interval_ms(self.mode));
        // A proposal still unapplied after an interval was lost with a leader, so it is due again.
        self.proposed = None;

        let due = match self.mode {
            AutoCompaction::Periodic { retention_ms } => self.take_sample(now_ms, retention_ms, position.revision)?,
            AutoCompaction::Revisions { retention } => Revision(position.revision.0.saturating_sub(retention)),
        };
        let is_new = due.0 > 0 && due != self.last_compacted && due > position.compacted;
        if !leading || !is_new {
            return None;
        }
        self.proposed = Some((now_ms, due));
        Some(due)
    }

    /// Records the current revision. Returns the oldest sample if a compaction is due.
    fn take_sample(&mut self, now_ms: u64, retention_ms: u64, revision: Revision) -> Option<Revision> {
        let oldest = self.samples.front().copied();
        let wait_ms = if self.is_first { retention_ms } else { retention_ms.min(HOUR_MS) };
        self.samples.push_back(revision);
        let kept = retention_ms / interval_ms(self.mode) + 1;
        while self.samples.len() as u64 > kept {
            self.samples.pop_front();
        }

        if now_ms - self.last_compacted_ms >= wait_ms { oldest } else { None }
    }
}

fn interval_ms(mode: AutoCompaction) -> u64 {
    match mode {
        AutoCompaction::Periodic { retention_ms } => (retention_ms.min(HOUR_MS) / SAMPLES_PER_PERIOD).max(1),
        AutoCompaction::Revisions { .. } => REVISION_MODE_INTERVAL_MS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one revision per second with instant compactions. Returns each compaction's second and revision.
    fn run(mode: AutoCompaction, seconds: u64, leading: impl Fn(u64) -> bool) -> Vec<(u64, i64)> {
        let mut compactor = Compactor::new(mode);
        let mut compacted = Revision::NEVER;
        let mut compactions = Vec::new();
        for second in 0..=seconds {
            let position = Position { revision: Revision(second.cast_signed() + 1), compacted };
            if let Some(revision) = compactor.poll(second * 1_000, position, leading(second)) {
                compacted = revision;
                compactions.push((second, revision.0));
            }
        }
        compactions
    }

    #[test]
    fn periodic_mode_keeps_the_retention_window() {
        let minutes = |n: u64| AutoCompaction::Periodic { retention_ms: n * 60_000 };
        // 10 min: sample every minute, and compact every 10 min to the sample from 10 min earlier.
        assert_eq!(run(minutes(10), 1_900, |_| true), [(600, 1), (1_200, 541), (1_800, 1_141)]);
        // 2 h: for the first time after 2 h, then each hour.
        let compactions = run(minutes(120), 5 * 3_600, |_| true);
        assert_eq!(compactions.iter().map(|(second, _)| second / 3_600).collect::<Vec<_>>(), [2, 3, 4, 5]);
        assert!(
            compactions.iter().all(|(second, revision)| revision.cast_unsigned() <= second - 7_200 + 361),
            "{compactions:?}"
        );
        assert_eq!(run(minutes(10), 599, |_| true), []);
    }

    #[test]
    fn a_new_leader_uses_samples_taken_as_a_follower() {
        let minutes = |n: u64| AutoCompaction::Periodic { retention_ms: n * 60_000 };
        let compactions = run(minutes(10), 1_000, |second| second > 700);
        assert_eq!(compactions, [(720, 61)], "to the revision sampled ten minutes earlier");
    }

    #[test]
    fn revision_mode_keeps_the_latest_revisions() {
        let mode = AutoCompaction::Revisions { retention: 100 };
        assert_eq!(run(mode, 700, |_| true), [(300, 201), (600, 501)]);
        assert_eq!(run(AutoCompaction::Revisions { retention: 1_000 }, 700, |_| true), []);
    }

    #[test]
    fn a_failed_compaction_is_retried() {
        let mut compactor = Compactor::new(AutoCompaction::Periodic { retention_ms: 10_000 });
        let position = |revision| Position { revision: Revision(revision), compacted: Revision::NEVER };
        let compactions: Vec<_> =
            (0..14).filter_map(|s| compactor.poll(s * 1_000, position(s.cast_signed() + 1), true)).collect();
        assert_eq!(compactions, [Revision(1), Revision(1), Revision(2), Revision(3)]);
        // A manual compaction went further, so nothing is due.
        let position = Position { revision: Revision(15), compacted: Revision(15) };
        assert_eq!(compactor.poll(14_000, position, true), None);
    }
}
