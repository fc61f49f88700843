//! Dates revisions. A [`Mark`] has the times of one revision or, in a busy cluster, of those in about a second.
//!
//! Either the proposer's clock or this member's can be wrong, so a mark keeps both.

use std::collections::BTreeMap;

use conclave_wire::conclave::admin::v1::{Gap, Moment, RevisionChoice, gap::Reason, revision_choice::Outcome};
use prost::Message;

use crate::{
    gaps::{self, MAX_GAPS},
    ring::{Found, RingReader},
};

/// Clocks that differ by more than this disagree.
pub(crate) const TOLERANCE_MS: i64 = 2_000;
/// A proposer's time is clamped to the years 1970 to 9999, so that no arithmetic on it overflows.
const MAX_TIME_MS: i64 = 253_402_300_800_000;

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Mark {
    /// The last revision, and the number of revisions.
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    #[prost(int64, tag = "2")]
    count: i64,
    /// When this member applied the last one.
    #[prost(int64, tag = "3")]
    pub(crate) member_ms: i64,
    /// The most by which a proposer's time was ahead of this member's, and how far below that the least is.
    #[prost(sint64, tag = "4")]
    offset_ms: i64,
    #[prost(int64, tag = "5")]
    spread_ms: i64,
    /// Set if the revisions were not recorded. They are then not later than `member_ms`.
    #[prost(enumeration = "Reason", optional, tag = "6")]
    missed: Option<i32>,
}

impl Mark {
    /// Dates the revisions `after + 1..=revision`.
    pub(crate) fn new(after: i64, revision: i64, proposed_ms: i64, member_ms: i64) -> Self {
        let offset_ms = if proposed_ms > 0 { proposed_ms.min(MAX_TIME_MS) - member_ms } else { 0 };
        Self { revision, count: revision - after, member_ms, offset_ms, ..Self::default() }
    }

    pub(crate) fn of_gap(after: i64, revision: i64, reason: Reason, member_ms: i64) -> Self {
        Self { missed: Some(reason.into()), ..Self::new(after, revision, member_ms, member_ms) }
    }

    pub(crate) fn is_gap(&self) -> bool {
        self.missed.is_some()
    }

    pub(crate) fn absorb(&mut self, next: &Self) {
        let offset_ms = self.offset_ms.max(next.offset_ms);
        let spread_ms = offset_ms - (self.offset_ms - self.spread_ms).min(next.offset_ms - next.spread_ms);
        *self = Self { count: self.count + next.count, offset_ms, spread_ms, ..*next };
    }

    fn after(&self) -> i64 {
        self.revision - self.count
    }

    pub(crate) fn latest_ms(&self) -> i64 {
        self.member_ms + self.offset_ms
    }

    fn earliest_ms(&self) -> i64 {
        self.latest_ms() - self.spread_ms
    }

    /// Returns a proposer's time that disagrees with this member's.
    fn disputed_ms(&self) -> Option<i64> {
        [self.latest_ms(), self.earliest_ms()].into_iter().find(|time| (time - self.member_ms).abs() > TOLERANCE_MS)
    }

    /// Returns the moment of the last revision.
    pub(crate) fn moment(&self) -> Moment {
        let (time_ms, member_time_ms) = self.disputed_ms().map_or((self.latest_ms(), 0), |time| (time, self.member_ms));
        Moment { revision: self.revision, time_ms, member_time_ms }
    }

    /// Returns the earliest and the latest time from which the last revision may have been current.
    fn bounds_ms(&self) -> (i64, i64) {
        match self.disputed_ms() {
            Some(_) => (self.earliest_ms().min(self.member_ms), self.latest_ms().max(self.member_ms)),
            None => (self.latest_ms(), self.latest_ms()),
        }
    }

    fn gap_after(&self, previous: Moment) -> Option<Gap> {
        Some(Gap { from: Some(previous), to: Some(self.moment()), reason: self.missed?, text: String::new() })
    }
}

/// Visits marks that cover all revisions up to the last. Missing ones are replaced by gaps.
pub(crate) fn scan(times: RingReader, mut visit: impl FnMut(&Mark)) {
    let mut covered = 0;
    times.scan(|found| {
        let Found::Record(bytes) = found else { return };
        let Some(mark) = Mark::decode(bytes).ok().filter(|mark| mark.revision > covered) else { return };
        if mark.after() > covered {
            let missed = Some(Reason::Disk.into());
            visit(&Mark { revision: mark.after(), count: mark.after() - covered, missed, ..mark });
        }
        visit(&mark);
        covered = mark.revision;
    });
}

/// Fills in the times of the revisions that are keys of `moments`, and returns the gaps.
pub(crate) fn date(times: RingReader, moments: &mut BTreeMap<i64, Moment>) -> Vec<Gap> {
    let mut undated = moments.iter_mut().peekable();
    let mut gaps = Vec::new();
    let mut previous = Moment::default();
    scan(times, |mark| {
        while let Some((revision, moment)) = undated.next_if(|(revision, _)| **revision <= mark.revision) {
            if !mark.is_gap() && *revision > mark.after() {
                *moment = Moment { revision: *revision, ..mark.moment() };
            }
        }
        gaps.extend(mark.gap_after(previous));
        if gaps.len() > 2 * MAX_GAPS {
            gaps::merge(&mut gaps);
        }
        previous = mark.moment();
    });
    gaps
}

/// Finds the revision that was current at a time, from marks in the order of their revisions.
pub(crate) struct Chooser {
    time_ms: i64,
    /// The end of the marks at the front that are not after the time by either clock.
    lowest: Option<Moment>,
    /// The first mark that is.
    next: Option<Mark>,
    /// From `next` on, a mark has had disagreeing clocks, or was clearly after the time.
    has_doubt: bool,
    /// The last mark that follows such doubt, and is not after the time by some clock.
    highest: Option<Moment>,
}

impl Chooser {
    pub(crate) fn new(time_ms: i64) -> Self {
        Self { time_ms, lowest: None, next: None, has_doubt: false, highest: None }
    }

    pub(crate) fn add(&mut self, mark: &Mark) {
        let (earliest_ms, latest_ms) = mark.bounds_ms();
        if self.next.is_none() && latest_ms <= self.time_ms {
            self.lowest = Some(mark.moment());
            return;
        }

        self.next.get_or_insert(*mark);
        // Proposers whose clocks agree can still be slightly out of order.
        self.has_doubt |= mark.disputed_ms().is_some() || latest_ms - TOLERANCE_MS > self.time_ms;
        if self.has_doubt && earliest_ms <= self.time_ms {
            self.highest = Some(mark.moment());
        }
    }

    pub(crate) fn finish(self, now_ms: i64) -> RevisionChoice {
        let choice = |outcome: Outcome| RevisionChoice { outcome: outcome.into(), ..RevisionChoice::default() };
        let oldest = self.next.map(|mark| mark.moment());
        if let Some(highest) = self.highest {
            let candidates = self.lowest.or(oldest).into_iter().chain([highest]).collect();
            return RevisionChoice { candidates, ..choice(Outcome::Ambiguous) };
        }
        if self.time_ms > now_ms {
            return choice(Outcome::Future);
        }

        let Some(lowest) = self.lowest else { return RevisionChoice { oldest, ..choice(Outcome::TooOld) } };
        match self.next.and_then(|mark| mark.gap_after(lowest)) {
            Some(gap) => RevisionChoice { gap: Some(gaps::with_text(gap)), ..choice(Outcome::InGap) },
            None => RevisionChoice { candidates: vec![lowest], ..choice(Outcome::Found) },
        }
    }
}
