//! Remembers which change replaced the version that a key had at a past revision.
//!
//! A change in the history also holds the version that it replaced. To read a key at revision 100, `mvcc` therefore
//! needs the key's first change after 100. A *hint* gives that change's position, and so saves a search for it.
//!
//! A *list* (a range read) at a past revision may need many hints, so `mvcc` collects them by scanning the change log.
//! A [`HintScan`] keeps that scan's progress from one page of the list to the next.
//!
//! The table has a fixed size and identifies keys by a hash, so a hint may be missing or wrong. `mvcc` fills it, and
//! checks each hint against the change itself. Nothing here ever needs to be invalidated.

use std::{collections::VecDeque, sync::Mutex};

use crate::{
    sync::lock,
    types::{Revision, Sub},
};

/// Hints per set, newest first. A set fills one cache line.
const WAYS: usize = 8;
/// Lists whose progress is remembered.
const MAX_SCANS: usize = 64;

#[derive(Clone, Copy, Default)]
struct Hint {
    /// The part of the hash that does not select the set.
    tag: u16,
    /// The change's position within its revision.
    sub: u16,
    /// Revisions from the one that is read to the change. 0 marks an empty slot.
    distance: u32,
}

/// How far the change log has been searched for the hints of one list.
#[derive(Clone, Debug)]
pub struct HintScan {
    /// The revision that is listed.
    pub revision: Revision,
    pub from: Vec<u8>,
    pub to: Option<Vec<u8>>,
    /// The first change that has not been read.
    pub next: (Revision, Sub),
    /// Bytes of the log that may be read now. Lookups earn credit, and the scan spends it. The credit starts below
    /// zero, so that a list with few lookups never scans.
    pub credit_bytes: i64,
}

/// The hints of one store.
pub struct Hints {
    set_count: usize,
    /// Empty until the first hint is stored.
    sets: Mutex<Vec<[Hint; WAYS]>>,
    scans: Mutex<VecDeque<HintScan>>,
}

impl Hints {
    pub(super) fn new(bytes: usize) -> Self {
        let set_count = (bytes / size_of::<[Hint; WAYS]>()).max(1);
        Self { set_count, sets: Mutex::default(), scans: Mutex::default() }
    }

    /// Returns a key's set and tag.
    fn locate(&self, key: &[u8], revision: Revision) -> (usize, u16) {
        // The multiplication spreads the checksums of similar keys.
        let hash = (u64::from(crc32c::crc32c(key)) ^ revision.0.cast_unsigned()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((hash >> 32) as usize % self.set_count, (hash >> 16) as u16)
    }

    /// Returns the probable position of the first change to `key` after `revision`. It is always after `revision`.
    #[must_use]
    pub fn get(&self, key: &[u8], revision: Revision) -> Option<(Revision, Sub)> {
        let (set, tag) = self.locate(key, revision);
        let sets = lock(&self.sets);
        let hint = sets.get(set)?.iter().find(|hint| hint.tag == tag && hint.distance > 0)?;
        Some((Revision(revision.0.checked_add(hint.distance.into())?), Sub(hint.sub.into())))
    }

    /// Stores a hint, unless the position is too far away to fit.
    pub fn insert(&self, key: &[u8], revision: Revision, (changed_at, sub): (Revision, Sub)) {
        let Ok(distance) = u32::try_from(changed_at.0 - revision.0) else { return };
        let Ok(sub) = u16::try_from(sub.0) else { return };
        let (set, tag) = self.locate(key, revision);

        let mut sets = lock(&self.sets);
        // The first hint allocates the table.
        sets.resize(self.set_count, [Hint::default(); WAYS]);
        let set = &mut sets[set];
        // Drop the key's previous hint, or else the oldest, and put the new one first.
        let evicted = set.iter().position(|hint| hint.tag == tag).unwrap_or(WAYS - 1);
        set[..=evicted].rotate_right(1);
        set[0] = Hint { tag, sub, distance };
    }

    /// Removes and returns the scan that an earlier page of the same list has left.
    #[must_use]
    pub fn take_scan(&self, revision: Revision, from: &[u8], to: Option<&[u8]>) -> Option<HintScan> {
        let covers = |scan: &HintScan| scan.revision == revision && &scan.from[..] <= from && scan.to.as_deref() == to;
        let mut scans = lock(&self.scans);
        let index = scans.iter().position(covers)?;
        scans.remove(index)
    }

    /// Leaves a scan for the next page. Very long keys are not stored, which bounds the memory.
    pub fn leave_scan(&self, scan: HintScan) {
        const MAX_KEY_BYTES: usize = 4096;
        if scan.from.len() + scan.to.as_ref().map_or(0, Vec::len) <= MAX_KEY_BYTES {
            let mut scans = lock(&self.scans);
            scans.push_front(scan);
            scans.truncate(MAX_SCANS);
        }
    }
}
