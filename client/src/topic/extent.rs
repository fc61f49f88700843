//! Tracks a partition's offsets in *segments*, which retention drops whole without reading records. Performs no I/O.
//!
//! A segment is the count, size and start time of a run of consecutive records. New records join the last segment while
//! it is *open*, which it is until it reaches 1/16 of a retention limit.

use std::{collections::VecDeque, ops::Range};

use serde::{Deserialize, Serialize};

use super::TopicOptions;

/// A segment closes at 1/16 of the limit on records, bytes or age. Each of the three limits accounts for about 16
/// retained segments at most, so there are no more than about fifty.
const SEGMENTS: u64 = 16;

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
}

impl Extent {
    pub(super) fn offsets(&self) -> Range<u64> {
        self.first..self.first.saturating_add(self.sum(|segment| segment.records))
    }

    /// Applies retention and appends records. New records are kept even if they alone exceed a limit.
    pub(super) fn append_and_apply_retention(&mut self, records: u64, bytes: u64, now_ms: u64, limits: &TopicOptions) {
        let age_ms = |segment: &Segment| now_ms.saturating_sub(segment.began_ms);

        // Drop the oldest segments until the new records fit and no segment has expired.
        while let Some(oldest) = self.segments.front() {
            let fits = self.sum(|segment| segment.records).saturating_add(records) <= limits.keep_records
                && self.sum(|segment| segment.bytes).saturating_add(bytes) <= limits.keep_bytes;
            // A segment's newest record can be younger than the segment by as long as a segment stays open.
            let max_age_ms = limits.keep_ms.saturating_add(limits.keep_ms / SEGMENTS);
            if fits && age_ms(oldest) <= max_age_ms {
                break;
            }
            self.first = self.first.saturating_add(oldest.records);
            self.segments.pop_front();
        }

        let is_open = |last: &Segment| {
            last.records < limits.keep_records / SEGMENTS
                && last.bytes <= limits.keep_bytes / SEGMENTS
                && age_ms(last) <= limits.keep_ms / SEGMENTS
        };
        match self.segments.back_mut() {
            Some(last) if is_open(last) => {
                last.records += records;
                last.bytes += bytes;
            }
            // The caller only wanted to apply retention.
            _ if records == 0 => {}
            _ => self.segments.push_back(Segment { records, bytes, began_ms: now_ms }),
        }
    }

    fn sum(&self, of: impl Fn(&Segment) -> u64) -> u64 {
        self.segments.iter().map(of).fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
