//! Free-space thresholds, scaled to the size of the file system.
//!
//! The *ballast* is a file without data that reserves disk space. Deleting it lets a member recover from a full disk.

/// Thresholds in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Floors {
    /// Below this much free space, writes that add data are rejected.
    pub(super) low: u64,
    /// With this much free space they are accepted again.
    pub(super) resume_at: u64,
    /// The full size of the ballast.
    pub(super) ballast: u64,
    /// Below this much free space, the ballast is deleted.
    pub(super) release_ballast_below: u64,
}

/// Maximum bytes written after writes start being rejected: in-flight proposals, a log segment (64 MiB), a flush of all
/// memtables (56 MiB) and a compaction's output (64 MiB files). Start-up needs as much.
const MAX_RESERVE_BYTES: u64 = 256 << 20;

/// With this much free space, a disk takes many polls to fill, so a small ballast has time to grow.
const AMPLE_BYTES: u64 = 8 << 30;
const SMALL_BALLAST_BYTES: u64 = 16 << 20;

impl Floors {
    /// Scales the thresholds down on a small file system, to leave space for data.
    pub(super) fn of(total: u64) -> Self {
        let low = (total / 8).min(MAX_RESERVE_BYTES);
        Self {
            low,
            resume_at: low + low / 4,
            ballast: (total / 10).min(MAX_RESERVE_BYTES),
            release_ballast_below: low / 2,
        }
    }

    /// Returns the size that the ballast should have, if it has `current_bytes` now.
    ///
    /// It grows to its full size when less than [`AMPLE_BYTES`] are free. It shrinks only when twice that much is free,
    /// so that it does not change back and forth.
    pub(super) fn ballast_for(self, free: u64, current_bytes: u64) -> u64 {
        let ample = if current_bytes == self.ballast { 2 * AMPLE_BYTES } else { AMPLE_BYTES };
        if free >= ample { SMALL_BALLAST_BYTES } else { self.ballast }
    }

    /// Returns the bytes that a large deletion may write. It leaves space for the compaction that follows it.
    pub(super) fn large_deletion_limit(self, free: u64) -> u64 {
        free.saturating_sub((free / 2).clamp(self.release_ballast_below, self.low))
    }

    /// Returns the bytes that small deletions may write. They go on until the ballast is deleted, and then use its space.
    pub(super) fn small_deletion_limit(self, free: u64) -> u64 {
        free.saturating_sub(self.release_ballast_below / 4 * 3)
    }

    /// Returns whether space is low. Uses hysteresis, or every compaction would toggle the result.
    pub(super) fn is_low(self, free: u64, was_low: bool) -> bool {
        free < if was_low { self.resume_at } else { self.low }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ballast_is_small_while_space_is_ample() {
        let mib =
            |free_gib: u64, held_mib: u64| Floors::of(100 << 30).ballast_for(free_gib << 30, held_mib << 20) >> 20;
        assert_eq!([mib(50, 0), mib(8, 16), mib(7, 16), mib(9, 256), mib(16, 256)], [16, 16, 256, 256, 16]);
    }

    #[test]
    fn thresholds_scale_with_disk_size() {
        let large = Floors::of(100 << 30);
        assert_eq!(
            large,
            Floors { low: 256 << 20, resume_at: 320 << 20, ballast: 256 << 20, release_ballast_below: 128 << 20 }
        );
        let small = Floors::of(800 << 20);
        assert_eq!(
            small,
            Floors { low: 100 << 20, resume_at: 125 << 20, ballast: 80 << 20, release_ballast_below: 50 << 20 }
        );
        for floors in [large, small] {
            assert!(!floors.is_low(floors.low, false) && floors.is_low(floors.low - 1, false));
            assert!(!floors.is_low(floors.resume_at, true) && floors.is_low(floors.resume_at - 1, true));
            assert!(floors.release_ballast_below < floors.low && floors.low < floors.resume_at);
        }
        assert_eq!(Floors::of(0), Floors { low: 0, resume_at: 0, ballast: 0, release_ballast_below: 0 });
        assert!(!Floors::of(0).is_low(0, false), "a file system that has no size never fills");
    }
}
