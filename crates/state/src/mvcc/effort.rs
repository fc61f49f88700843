//! Measures the work of a read, so that a long one can pause without a clock.

/// The work that a read may still do before it pauses. One unit is a step to the next key, or a KiB of data: between
/// 0.2 and 2 µs, depending on the cache.
#[derive(Clone, Copy, Debug)]
pub struct Effort(usize);

impl Effort {
    pub const UNLIMITED: Self = Self(usize::MAX);
    /// A lookup usually reads a block.
    pub(super) const LOOKUP_UNITS: usize = 8;

    /// `units` must be positive, or the read makes no progress.
    #[must_use]
    pub const fn new(units: usize) -> Self {
        Self(units)
    }

    /// The units for stepping over a record of this size.
    pub(super) fn of_record(bytes: usize) -> usize {
        1 + bytes / 1024
    }

    pub(super) fn spend(&mut self, units: usize) {
        self.0 = self.0.saturating_sub(units);
    }

    /// Whether at least `units` remain.
    #[must_use]
    pub fn covers(self, units: usize) -> bool {
        self.0 >= units
    }

    pub(super) fn is_spent(self) -> bool {
        self.0 == 0
    }
}
