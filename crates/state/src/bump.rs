//! Keeps revisions rising when a cluster is founded from old data, by a restore or a recovery.
//!
//! Clients use revisions as fencing tokens, and have seen later ones than the data has. The new cluster therefore
//! skips revisions, which is called a *bump*. A fixed amount is not enough: if the same backup is restored on Monday
//! and again on Tuesday, both clusters start at the same revision. So the default takes the revision from the clock,
//! which advances faster than any cluster writes.
//!
//! The restore itself cannot read the clock, because each member is restored separately and all must get the same
//! state. It only marks the state as [pending](is_pending). The first leader then proposes [`target`] in a
//! `RevisionBump` entry. No member serves clients until it has applied that entry.
//!
//! The mark is a record in `meta` whose value is the version byte 1.

use conclave_storage::{
    engine::{Batch, Key, MetaKey, Read},
    types::Revision,
};

/// The [feature level](crate::version) that introduced the mark and the `RevisionBump` command.
pub const LEVEL: u32 = 6;
/// The default amount for data below [`LEVEL`], and the least amount if the clock is behind the data.
pub const FIXED_AMOUNT: u64 = 1_000_000_000;

/// The clock's revision counts from the start of 2026. At this rate it stays below 10^14 until 2057, and so within the
/// 14 digits that Lua prints.
const EPOCH_MS: i64 = 1_767_225_600_000;
const REVISIONS_PER_MS: i64 = 100;
/// Keeps a clock that is set far into the future from exceeding the integers of JavaScript.
const MAX_CLOCK_REVISION: i64 = 1 << 52;

const KEY: Key<'static> = Key::Meta(MetaKey::PendingBump);
const VERSION: u8 = 1;

/// How a new cluster's revision moves past that of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bump {
    /// Adds this amount. 0 keeps the history readable.
    By(u64),
    /// Takes the revision from the first leader's clock. Data below [`LEVEL`] gets [`FIXED_AMOUNT`] instead.
    ToClock,
}

impl Default for Bump {
    /// Keeps the revision and the history.
    fn default() -> Self {
        Self::By(0)
    }
}

impl Bump {
    /// Returns the bump that data at this feature level gets.
    #[must_use]
    pub fn at_level(self, level: u32) -> Self {
        if self == Self::ToClock && level < LEVEL { Self::By(FIXED_AMOUNT) } else { self }
    }

    /// Returns the amount that is added before the cluster starts.
    #[must_use]
    pub fn amount(self) -> u64 {
        match self {
            Self::By(amount) => amount,
            // This compacts the history. More could take data that was itself restored just now past the clock.
            Self::ToClock => 1,
        }
    }
}

/// Returns whether the revision has yet to rise to the clock.
#[must_use]
pub fn is_pending(read: &impl Read) -> bool {
    read.get(&KEY).is_some()
}

pub(crate) fn set_pending(batch: &mut Batch) {
    batch.put(&KEY, vec![VERSION].into());
}

pub(crate) fn clear_pending(batch: &mut Batch) {
    batch.delete(&KEY);
}

/// Returns the revision at which a cluster with data at `revision` starts, if its leader's clock shows `unix_ms`.
#[must_use]
pub fn target(revision: Revision, unix_ms: i64) -> Revision {
    let elapsed_ms = unix_ms.saturating_sub(EPOCH_MS).clamp(0, MAX_CLOCK_REVISION / REVISIONS_PER_MS);
    let clock = elapsed_ms * REVISIONS_PER_MS;
    if clock > revision.0 {
        return Revision(clock);
    }

    // The clock is wrong, or an explicit bump has taken the data past it. One more revision for each millisecond still
    // sets two restores apart, and adds so little that the clock can catch up.
    Revision(revision.0 + FIXED_AMOUNT.cast_signed() + elapsed_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    #[test]
    fn a_later_restore_starts_higher_whichever_data_it_has() {
        let old = Revision(7);
        let first = target(old, NOW_MS);
        let second = target(Revision(first.0 + 50), NOW_MS + 1_000);
        let third = target(old, NOW_MS + 2_000);
        assert_eq!([second.0 - first.0, third.0 - second.0], [100_000; 2]);
    }

    #[test]
    fn data_that_is_ahead_of_the_clock_still_rises() {
        let ahead = Revision(1 << 50);
        assert_eq!(target(ahead, NOW_MS + 2_000).0 - target(ahead, NOW_MS).0, 2_000);
        for wrong_ms in [i64::MIN, 0] {
            assert_eq!(target(Revision(7), wrong_ms), Revision(1_000_000_007));
        }
    }

    #[test]
    fn revisions_fit_the_numbers_of_lua_and_javascript() {
        const START_OF_2057_MS: i64 = 2_745_532_800_000;
        assert!(target(Revision(7), START_OF_2057_MS).0 < 100_000_000_000_000);
        assert!(target(Revision(7), i64::MAX).0 <= 1 << 52);
    }

    #[test]
    fn only_the_default_depends_on_the_level() {
        assert_eq!([5, 6].map(|level| Bump::ToClock.at_level(level)), [Bump::By(1_000_000_000), Bump::ToClock]);
        assert_eq!(Bump::By(9).at_level(6), Bump::By(9));
    }
}
