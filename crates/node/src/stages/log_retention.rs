//! Decides how much of the Raft log to keep. The reclaim thread asks in each of its steps.
//!
//! The *flushed index* is the last entry whose effects are durable in the store. Later entries are always kept, because
//! a restart replays them. Earlier ones are kept within limits, to spare lagging followers a snapshot.

use conclave_replica::log::LogOptions;
use conclave_storage::types::LogIndex;

/// Entries below the flushed index that are kept for followers which are a little behind: etcd's
/// `SnapshotCatchUpEntries`.
const KEEP_ENTRIES: u64 = 5_000;

/// The log entries that peers still need.
#[derive(Clone, Copy, Debug, Default)]
pub struct NeededEntries {
    /// The oldest entry that a live follower needs.
    pub follower: Option<LogIndex>,
    /// The lowest index among open snapshots and followers still catching up after one. The entries after it are
    /// needed.
    pub snapshot: Option<LogIndex>,
}

/// Log retention below the flushed index, and the flush threshold.
#[derive(Clone, Copy, Debug)]
pub struct KeepLog {
    /// Entries kept by default, for followers that return soon.
    pub entries: u64,
    /// Maximum entries kept for lagging followers.
    pub follower_entries: u64,
    /// Maximum bytes kept for any reason. A follower that lags further receives a snapshot.
    pub bytes: u64,
    /// Number of unflushed entries that triggers a flush.
    pub flush_entries: u64,
}

impl KeepLog {
    /// The defaults. `entries` is etcd's `SnapshotCatchUpEntries`. A follower can receive `follower_entries` of 1 KiB
    /// in ten seconds. `bytes` is four segments, the log allowed on an idle member beyond the part that a restart
    /// replays.
    pub const DEFAULT: Self =
        Self { entries: KEEP_ENTRIES, follower_entries: 100_000, bytes: 256 << 20, flush_entries: u64::MAX };

    /// Limits retention to one segment. Sending a snapshot is better than losing this member to a full disk.
    #[must_use]
    pub(super) fn on_a_full_disk(self) -> Self {
        Self { bytes: self.bytes.min(LogOptions::SEGMENT_BYTES), ..self }
    }

    /// Returns whether the flushed entries after a snapshot take more than half of `bytes`. Sending the snapshot is
    /// then urgent: beyond `bytes`, these entries are truncated, and the follower would need another snapshot.
    pub(super) fn is_near_limit(
        &self,
        flushed: LogIndex,
        snapshot_index: Option<LogIndex>,
        bytes_from: impl Fn(LogIndex) -> u64,
    ) -> bool {
        let retained_bytes =
            |snapshot_index: LogIndex| bytes_from(snapshot_index.next()).saturating_sub(bytes_from(flushed.next()));
        snapshot_index.is_some_and(|snapshot_index| retained_bytes(snapshot_index) > self.bytes / 2)
    }

    /// Returns the index below which the log may be truncated. `bytes_from` gives the log's size from an index on.
    ///
    /// Three ranges of flushed entries are worth keeping: the last `entries`, those that a follower needs (at most
    /// `follower_entries`), and those after a snapshot. The longest is kept, as far as it fits in `bytes`.
    #[must_use]
    pub fn first_kept(
        &self,
        flushed: LogIndex,
        needed: NeededEntries,
        bytes_from: impl Fn(LogIndex) -> u64,
    ) -> LogIndex {
        let before_flushed = |entries: u64| LogIndex(flushed.0.saturating_sub(entries));
        let follower = needed.follower.map(|index| index.max(before_flushed(self.follower_entries)));
        let snapshot_index = needed.snapshot.map(LogIndex::next);
        let wanted = [follower, snapshot_index].into_iter().flatten().fold(before_flushed(self.entries), LogIndex::min);

        let unflushed_bytes = bytes_from(flushed.next());
        // Search for the lowest index from which the flushed entries fit the byte limit.
        let mut low = wanted.0;
        let mut high = flushed.next().0;
        while low < high {
            let middle = low + (high - low) / 2;
            if bytes_from(LogIndex(middle)).saturating_sub(unflushed_bytes) <= self.bytes {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        LogIndex(low.min(flushed.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: KeepLog = KeepLog { entries: 10, follower_entries: 100, bytes: 5_000, flush_entries: u64::MAX };

    /// A log of 500 entries of 20 bytes.
    fn from(flushed: u64, follower: Option<u64>, snapshot: Option<u64>) -> u64 {
        let bytes_from = |index: LogIndex| 20 * (501 - index.0.min(501));
        let needed = NeededEntries { follower: follower.map(LogIndex), snapshot: snapshot.map(LogIndex) };
        KEEP.first_kept(LogIndex(flushed), needed, bytes_from).0
    }

    #[test]
    fn a_snapshot_becomes_urgent_before_log_truncation_overtakes_it() {
        let bytes_from = |index: LogIndex| 20 * (501 - index.0.min(501));
        let near_limit = |snapshot: Option<u64>| KEEP.is_near_limit(LogIndex(400), snapshot.map(LogIndex), bytes_from);
        assert!(!near_limit(None) && !near_limit(Some(450)) && !near_limit(Some(275)) && near_limit(Some(274)));
    }

    #[test]
    fn the_log_is_retained_for_followers_within_limits() {
        assert_eq!(from(400, None, None), 390);
        assert_eq!(from(400, Some(398), None), 390, "a follower that is nearly there");
        assert_eq!(from(400, Some(330), None), 330, "one that trails");
        assert_eq!(from(400, Some(3), None), 300, "one that trails too far");
        assert_eq!(
            from(400, Some(330), Some(250)),
            251,
            "a follower that installs a snapshot needs the entries after it"
        );
        assert_eq!(from(400, None, Some(399)), 390);
        assert_eq!(from(400, None, Some(50)), 151, "bytes win: 250 entries of 20");
        assert_eq!((from(0, None, None), from(5, Some(1), None)), (0, 0));
        let large = |index: LogIndex| 20_000 * (501 - index.0.min(501));
        assert_eq!(KEEP.first_kept(LogIndex(400), NeededEntries::default(), large).0, 400, "over large entries too");
    }
}
