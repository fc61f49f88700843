//! Tracks a partition's offsets in *segments*, which retention drops whole without reading records. Performs no I/O.
//!
//! A segment is the count, size and start time of a run of consecutive records. New records join the last segment while
//! it is *open*, which it is until it reaches 1/16 of a retention limit. After a limit is lowered, one segment can hold
//! most of what the new limit keeps. Such a segment is dropped in parts, and not before its newest record expires.

use std::{collections::VecDeque, ops::Range};

use serde::{Deserialize, Serialize};

use super::TopicOptions;

/// A segment closes at 1/16 of the limit on records, bytes or age. Each of the three limits accounts for about 16
/// retained segments at most, so there are no more than about fifty.
const SEGMENTS: u64 = 16;

/// Expired segments stay while a group needs them. Beyond this many, age closes no segment, which bounds their number.
const MAX_SEGMENTS_BY_AGE: usize = 64;

/// The number and size of the records to append.
#[derive(Clone, Copy)]
pub(super) struct Addition {
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) now_ms: u64,
}

/// The retained records of one partition.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Extent {
    /// The offset of the oldest record.
    first: u64,
    segments: VecDeque<Segment>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Segment {
    records: u64,
    bytes: u64,
    began_ms: u64,
    /// The time of the latest append, if there were several. Older records lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ended_ms: Option<u64>,
}

impl Segment {
    fn has_expired(&self, now_ms: u64, keep_ms: u64) -> bool {
        // A segment's newest record can be younger than the segment by as long as a segment stays open.
        let newest_ms = self.began_ms.saturating_add(keep_ms / SEGMENTS).max(self.ended_ms.unwrap_or(0));
        now_ms.saturating_sub(newest_ms) > keep_ms
    }

    /// Returns how many records to drop from this segment, given by how much the partition exceeds its limits.
    fn surplus(&self, excess_records: u64, excess_bytes: u64, limits: &TopicOptions) -> u64 {
        // The size of each record is unknown, so the average stands for it.
        let scaled_bytes = u128::from(excess_bytes) * u128::from(self.records);
        let for_bytes = u64::try_from(scaled_bytes.div_ceil(self.bytes.max(1).into())).unwrap_or(u64::MAX);
        let is_oversized =
            self.records / 2 > limits.keep_records / SEGMENTS || self.bytes / 2 > limits.keep_bytes / SEGMENTS;
        if is_oversized { excess_records.max(for_bytes).min(self.records) } else { self.records }
    }
}

impl Extent {
    pub(super) fn offsets(&self) -> Range<u64> {
        self.first..self.first.saturating_add(self.sum(|segment| segment.records))
    }

    /// Drops the oldest records until `addition` fits and no segment has expired. Keeps those from `first_needed` on.
    pub(super) fn apply_retention(&mut self, addition: Addition, limits: &TopicOptions, first_needed: u64) {
        loop {
            match self.next_drop(addition, limits).min(first_needed.saturating_sub(self.first)) {
                0 => return,
                records => self.drop_oldest(records),
            }
        }
    }

    /// Returns how many records of the oldest segment the limits would drop before `addition`.
    pub(super) fn next_drop(&self, addition: Addition, limits: &TopicOptions) -> u64 {
        let Some(oldest) = self.segments.front() else { return 0 };
        match self.excess(addition, limits) {
            _ if oldest.has_expired(addition.now_ms, limits.keep_ms) => oldest.records,
            (0, 0) => 0,
            (records, bytes) => oldest.surplus(records, bytes, limits),
        }
    }

    /// Whether older records would have to go. An empty partition takes new records even if they alone exceed a limit.
    pub(super) fn is_too_full_for(&self, addition: Addition, limits: &TopicOptions) -> bool {
        !self.segments.is_empty() && self.excess(addition, limits) != (0, 0)
    }

    /// Returns by how many records and bytes the partition would exceed its limits after `addition`.
    fn excess(&self, addition: Addition, limits: &TopicOptions) -> (u64, u64) {
        let records = self.sum(|segment| segment.records).saturating_add(addition.records);
        let bytes = self.sum(|segment| segment.bytes).saturating_add(addition.bytes);
        (records.saturating_sub(limits.keep_records), bytes.saturating_sub(limits.keep_bytes))
    }

    pub(super) fn append(&mut self, Addition { records, bytes, now_ms }: Addition, limits: &TopicOptions) {
        let can_close_by_age = self.segments.len() < MAX_SEGMENTS_BY_AGE;
        let is_open = |last: &Segment| {
            let is_old = now_ms.saturating_sub(last.began_ms) > limits.keep_ms / SEGMENTS;
            last.records < limits.keep_records / SEGMENTS
                && last.bytes <= limits.keep_bytes / SEGMENTS
                && !(is_old && can_close_by_age)
        };
        match self.segments.back_mut() {
            // The caller only wanted to apply retention.
            _ if records == 0 => {}
            Some(last) if is_open(last) => {
                last.records += records;
                last.bytes += bytes;
                last.ended_ms = last.ended_ms.max(Some(now_ms));
            }
            _ => self.segments.push_back(Segment { records, bytes, began_ms: now_ms, ended_ms: None }),
        }
    }

    /// Drops some or all records of the oldest segment.
    fn drop_oldest(&mut self, records: u64) {
        self.first = self.first.saturating_add(records);
        match self.segments.front_mut() {
            Some(oldest) if records < oldest.records => {
                let share = u128::from(oldest.bytes) * u128::from(records) / u128::from(oldest.records);
                oldest.bytes -= u64::try_from(share).unwrap_or(oldest.bytes);
                oldest.records -= records;
            }
            _ => drop(self.segments.pop_front()),
        }
    }

    fn sum(&self, of: impl Fn(&Segment) -> u64) -> u64 {
        self.segments.iter().map(of).fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Extent {
        fn append_and_apply_retention(&mut self, records: u64, bytes: u64, now_ms: u64, limits: &TopicOptions) {
            self.apply_retention(Addition { records, bytes, now_ms }, limits, u64::MAX);
            self.append(Addition { records, bytes, now_ms }, limits);
        }
    }

    #[test]
    fn needed_records_outlast_their_age_in_a_bounded_number_of_segments() {
        let limits = TopicOptions { keep_ms: 16, ..Default::default() };
        let mut extent = Extent::default();
        for now_ms in 1..=1_000 {
            let addition = Addition { records: 1, bytes: 10, now_ms };
            extent.apply_retention(addition, &limits, /* first_needed */ 5);
            assert!(!extent.is_too_full_for(addition, &limits));
            extent.append(addition, &limits);
        }
        assert_eq!((extent.offsets(), extent.segments.len()), (5..1_000, MAX_SEGMENTS_BY_AGE));
    }

    /// A record of 10 bytes each millisecond.
    #[test]
    fn each_limit_holds_within_a_segment() {
        let wide = TopicOptions::default();
        for (keep, kept) in [
            (TopicOptions { keep_records: 160, ..wide }, 150..=160),
            (TopicOptions { keep_bytes: 1_600, ..wide }, 150..=160),
            (TopicOptions { keep_ms: 160, ..wide }, 161..=171),
        ] {
            let mut extent = Extent::default();
            for now_ms in 1..=1_000 {
                extent.append_and_apply_retention(1, 10, now_ms, &keep);
                assert!(extent.offsets().end == now_ms && extent.segments.len() <= 17, "{extent:?}");
                assert!(now_ms < 200 || kept.contains(&extent.offsets().count()), "{keep:?}: {extent:?}");
            }
            extent.append_and_apply_retention(0, 0, u64::MAX, &keep);
            assert_eq!(extent.offsets(), 1_000..1_000);
        }
    }

    /// The default limits put the first thousand records into one segment.
    #[test]
    fn a_lowered_limit_keeps_the_records_within_it() {
        let wide = TopicOptions::default();
        for (lowered, kept_at_first) in [
            (TopicOptions { keep_records: 160, ..wide }, 160),
            (TopicOptions { keep_bytes: 1_600, ..wide }, 160),
            (TopicOptions { keep_ms: 160, ..wide }, 1_001),
        ] {
            let mut extent = Extent::default();
            for now_ms in 1..=1_000 {
                extent.append_and_apply_retention(1, 10, now_ms, &wide);
            }

            extent.append_and_apply_retention(1, 10, 1_001, &lowered);
            assert_eq!(extent.offsets().count(), kept_at_first, "{lowered:?}");
            for now_ms in 1_002..=1_200 {
                extent.append_and_apply_retention(1, 10, now_ms, &lowered);
                assert!(extent.offsets().count() >= 140, "{lowered:?}: {extent:?}");
            }
            assert!(extent.offsets().count() <= 171, "{lowered:?}: {extent:?}");
        }
    }
}
