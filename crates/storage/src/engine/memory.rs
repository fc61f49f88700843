//! The in-memory engine: a seeded model of RocksDB with `atomic_flush` and no WAL.
//!
//! - *A crash* rolls back to a random batch at or after the last requested flush, because RocksDB also flushes when a
//!   memtable fills.
//! - *Dropped history stays dropped.* Files are unlinked immediately, even under readers, and a crash does not restore
//!   them. Only flushed data can be dropped.
//! - *The dropped subset is random*: RocksDB unlinks only fully obsolete files, and runs filters only during
//!   compaction.
//!
//! As in a memtable, each entry keeps its versions by batch sequence number, so a view is just a number and its cost
//! does not depend on the store's size. A version is removed once neither a view nor a crash can reach it.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    ops::Bound::{self, Excluded, Included, Unbounded},
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicBool},
};

use bytes::Bytes;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    Batch, CompactionRange, Family, Key, MetaKey, OpenError, Size,
    backend::{Backend, BoxedCursor, RawCursor, RawReplacement, RawView, Scrub},
    history::droppable,
};
use crate::types::Revision;

/// One in this many batches triggers a spontaneous flush. It is small so that short simulations see many.
const FLUSH_ONE_IN: u32 = 16;
/// One in this many spontaneous flushes triggers a compaction, which drops history.
const COMPACT_ONE_IN: u32 = 4;

/// Event counts for the simulator's report, accumulated across crashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryCounts {
    /// Crashes that lost at least one batch.
    pub rollbacks: u64,
    /// Batches lost by them.
    pub batches_lost: u64,
    /// Spontaneous flushes.
    pub own_flushes: u64,
    /// History entries dropped.
    pub dropped: u64,
}

/// An in-memory store with RocksDB's crash behaviour. Clones share the store.
#[derive(Clone)]
pub struct MemoryEngine {
    shared: Arc<Mutex<MemoryState>>,
}

/// Values by sequence, oldest first; `None` is a delete.
type Versions = Vec<(u64, Option<Bytes>)>;

struct MemoryState {
    families: [BTreeMap<Vec<u8>, Versions>; Family::STORED.len()],
    /// The *sequence*, or number, of the last batch.
    sequence: u64,
    /// The oldest batch that a crash can roll back to.
    flushed: u64,
    /// The number of open views at each sequence.
    views: BTreeMap<u64, usize>,
    /// Entries with a version that was superseded at the given sequence, oldest first.
    superseded: VecDeque<(u64, Family, Vec<u8>)>,
    /// History below this revision may be dropped.
    floor: Revision,
    rng: ChaCha8Rng,
    counts: MemoryCounts,
    bytes_read: Cell<usize>,
    tombstones_skipped: Cell<u64>,
    rejects_replacements: bool,
}

impl MemoryEngine {
    /// Simulates a disk that has no space for a second store.
    pub fn reject_replacements(&self) {
        self.lock().rejects_replacements = true;
    }

    /// Creates an empty store. `seed` determines spontaneous flushes and history drops.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with(MemoryState::new(ChaCha8Rng::seed_from_u64(seed)))
    }

    fn with(state: MemoryState) -> Self {
        Self { shared: Arc::new(Mutex::new(state)) }
    }

    /// Returns a state that a crash now could leave, chosen by `rng`. `self` is unchanged and should be dropped.
    #[must_use]
    pub fn crash(&self, rng: &mut impl Rng) -> Self {
        let state = self.lock();
        let last_surviving = rng.random_range(state.flushed..=state.sequence);
        let mut after = MemoryState::new(ChaCha8Rng::seed_from_u64(rng.random()));
        for (family, entries) in after.families.iter_mut().zip(&state.families) {
            let visible = entries.iter().filter_map(|(key, versions)| Some((key, value_at(versions, last_surviving)?)));
            *family = visible.map(|(key, value)| (key.clone(), vec![(0, Some(value.clone()))])).collect();
        }

        let lost = state.sequence - last_surviving;
        after.counts = state.counts;
        after.counts.rollbacks += u64::from(lost > 0);
        after.counts.batches_lost += lost;
        Self::with(after)
    }

    #[must_use]
    pub fn counts(&self) -> MemoryCounts {
        self.lock().counts
    }

    /// Bytes of the entries that lookups and cursors have visited, deleted ones included. Tests measure cost by it.
    #[must_use]
    pub fn bytes_read(&self) -> usize {
        self.lock().bytes_read.get()
    }

    fn lock(&self) -> MutexGuard<'_, MemoryState> {
        self.shared.lock().expect("the in-memory engine's lock is not poisoned")
    }
}

impl Backend for MemoryEngine {
    fn view(&self) -> Arc<dyn RawView> {
        let mut state = self.lock();
        let sequence = state.sequence;
        *state.views.entry(sequence).or_default() += 1;
        Arc::new(MemoryView { engine: self.clone(), sequence })
    }

    fn write(&self, batch: Batch) {
        // Dropping the batch's view takes the lock, so consume the batch first.
        let writes: Vec<_> = batch.into_writes().collect();
        let mut state = self.lock();
        state.sequence += 1;
        for (family, key, value) in writes {
            state.set(family, key, value);
        }
        if state.rng.random_ratio(1, FLUSH_ONE_IN) {
            state.counts.own_flushes += 1;
            state.flushed = state.sequence;
            if state.rng.random_ratio(1, COMPACT_ONE_IN) {
                state.drop_history(Part::Random);
            }
        }
        state.prune_versions();
    }

    fn flush(&self) {
        let mut state = self.lock();
        state.flushed = state.sequence;
        state.prune_versions();
    }

    fn persisted(&self, key: MetaKey) -> Option<Bytes> {
        let state = self.lock();
        let versions = state.families[Family::Meta as usize].get(Key::Meta(key).bytes().as_ref())?;
        value_at(versions, state.flushed).cloned()
    }

    fn drop_history(&self, floor: Revision) {
        let mut state = self.lock();
        state.floor = state.floor.max(floor);
        state.drop_history(Part::Random);
    }

    fn replacement(self: Arc<Self>) -> Box<dyn RawReplacement> {
        Box::new(MemoryReplacement { engine: self, entries: Vec::new() })
    }

    /// Returns the ranges to compact in order to drop the history below `floor`. `compact` ignores its range and uses
    /// the stored floor, so this raises that floor and returns a single range.
    fn stale(&self, floor: Revision) -> Vec<CompactionRange> {
        self.drop_history(floor);
        vec![CompactionRange { family: Family::Log, from: None, to: None, bytes: self.logical_bytes() }]
    }

    /// Flushes, as the RocksDB backend does. There are no files to rewrite, so there are no ranges.
    fn compaction_ranges(&self) -> Vec<CompactionRange> {
        self.flush();
        Vec::new()
    }

    fn compact(&self, _: &CompactionRange) {
        let mut state = self.lock();
        // RocksDB flushes before a manual compaction.
        state.flushed = state.sequence;
        state.drop_history(Part::All);
        state.prune_versions();
    }

    fn scrub(&self) -> Option<Box<dyn Scrub>> {
        None
    }

    fn unlisted_tables(&self) -> Result<usize, OpenError> {
        Ok(0)
    }

    /// Estimates the size of the data without its copies. A large value is stored once, so it counts in full. Any other
    /// version is stored up to twice, so the rest of the store counts half.
    fn logical_bytes(&self) -> u64 {
        let all = self.size().on_disk;
        let state = self.lock();
        let large =
            state.families[Family::Val as usize].values().filter_map(|versions| value_at(versions, state.sequence));
        // (all + large) / 2 = large + (all - large) / 2.
        all.midpoint(large.map(|value| value.len() as u64).sum())
    }

    fn size(&self) -> Size {
        let state = self.lock();
        let live = |(key, versions): (&Vec<u8>, &Versions)| {
            value_at(versions, state.sequence).map_or(0, |value| (key.len() + value.len()) as u64)
        };
        let in_use = state.families.iter().flatten().map(live).sum();
        Size { on_disk: in_use, in_use }
    }
}

struct MemoryReplacement {
    engine: Arc<MemoryEngine>,
    entries: Vec<(Family, Vec<u8>, Bytes)>,
}

impl RawReplacement for MemoryReplacement {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.entries.push((family, key.to_vec(), Bytes::copy_from_slice(value)));
    }

    fn is_out_of_space(&self) -> bool {
        self.engine.lock().rejects_replacements
    }

    fn commit(self: Box<Self>) {
        self.install(MemoryState::delete_all);
    }

    fn ingest(self: Box<Self>) {
        self.install(|_| {});
    }
}

impl MemoryReplacement {
    fn install(self, prepare: impl FnOnce(&mut MemoryState)) {
        let mut state = self.engine.lock();
        state.sequence += 1;
        prepare(&mut state);
        for (family, key, value) in self.entries {
            state.set(family, key, Some(value));
        }
        state.flushed = state.sequence;
        state.prune_versions();
    }
}

/// How much of the droppable history is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Random,
    All,
}

impl MemoryState {
    fn new(rng: ChaCha8Rng) -> Self {
        Self {
            families: Default::default(),
            rejects_replacements: false,
            sequence: 0,
            flushed: 0,
            views: BTreeMap::new(),
            superseded: VecDeque::new(),
            floor: Revision::NEVER,
            rng,
            counts: MemoryCounts::default(),
            bytes_read: Cell::new(0),
            tombstones_skipped: Cell::new(0),
        }
    }

    fn set(&mut self, family: Family, key: Vec<u8>, value: Option<Bytes>) {
        let entries = &mut self.families[family as usize];
        let existed = entries.contains_key(&key);
        if !existed && value.is_none() {
            return;
        }
        if existed {
            self.superseded.push_back((self.sequence, family, key.clone()));
        }
        entries.entry(key).or_default().push((self.sequence, value));
    }

    /// Returns the value visible at `sequence`, and counts the cost of reading it.
    fn read<'a>(&self, key: &[u8], versions: Option<&'a Versions>, sequence: u64) -> Option<&'a Bytes> {
        let value = versions.and_then(|versions| value_at(versions, sequence));
        self.bytes_read.set(self.bytes_read.get() + key.len() + value.map_or(0, Bytes::len));
        self.tombstones_skipped.set(self.tombstones_skipped.get() + u64::from(versions.is_some() && value.is_none()));
        value
    }

    fn delete_all(&mut self) {
        for family in Family::STORED {
            let visible =
                |(key, versions): (&Vec<u8>, &Versions)| value_at(versions, self.sequence).map(|_| key.clone());
            let keys: Vec<Vec<u8>> = self.families[family as usize].iter().filter_map(visible).collect();
            keys.into_iter().for_each(|key| self.set(family, key, None));
        }
    }

    /// Removes the versions that neither a view nor a crash can reach any more.
    fn prune_versions(&mut self) {
        let oldest_view = self.views.keys().next().copied().unwrap_or(u64::MAX);
        let oldest_reachable = self.flushed.min(oldest_view);
        while self.superseded.front().is_some_and(|(since, ..)| *since <= oldest_reachable) {
            let Some((_, family, key)) = self.superseded.pop_front() else { return };
            let entries = &mut self.families[family as usize];
            // History may have been dropped meanwhile.
            let Some(versions) = entries.get_mut(&key) else { continue };
            // Keep the version that is visible at `oldest_reachable`, and all later ones.
            let first_kept = versions.iter().rposition(|(sequence, _)| *sequence <= oldest_reachable).unwrap_or(0);
            versions.drain(..first_kept);
            // Only a delete is left, and every view sees it.
            if let [(sequence, None)] = versions[..]
                && sequence <= oldest_reachable
            {
                entries.remove(&key);
            }
        }
    }

    /// Drops obsolete history from the flushed state. Open views lose it too, as with unlinked files.
    fn drop_history(&mut self, part: Part) {
        let Self { families, rng, flushed, floor, counts, .. } = self;
        let drops_all = match part {
            Part::All => true,
            Part::Random => rng.random(),
        };
        // Otherwise `log` loses its oldest revisions, as when files are unlinked. The other families lose any subset,
        // as under a compaction filter.
        let first_kept_revision: u64 = rng.random_range(0..=u64::try_from(floor.0).unwrap_or(0));
        for family in [Family::Log, Family::Idx, Family::Gone] {
            families[family as usize].retain(|key, versions| {
                let Some(value) = value_at(versions, *flushed) else { return true };
                if !droppable(family, key, value, *floor) {
                    return true;
                }
                let is_dropped = match family {
                    _ if drops_all => true,
                    // These keys start with the big-endian revision.
                    Family::Log => key[..] < first_kept_revision.to_be_bytes()[..],
                    _ => rng.random(),
                };
                if is_dropped {
                    // Remove all flushed versions, or an older one would show through. Later versions stand for the
                    // memtable, which a compaction does not touch.
                    versions.retain(|(sequence, _)| *sequence > *flushed);
                    counts.dropped += 1;
                }
                !versions.is_empty()
            });
        }
    }
}

/// Returns the value visible at `sequence`.
fn value_at(versions: &Versions, sequence: u64) -> Option<&Bytes> {
    versions.iter().rev().find(|(written, _)| *written <= sequence)?.1.as_ref()
}

/// A view of the in-memory engine after one batch.
struct MemoryView {
    engine: MemoryEngine,
    sequence: u64,
}

impl Drop for MemoryView {
    fn drop(&mut self) {
        let mut state = self.engine.lock();
        let views = state.views.get_mut(&self.sequence).expect("each view was counted");
        *views -= 1;
        if *views == 0 {
            state.views.remove(&self.sequence);
            state.prune_versions();
        }
    }
}

impl RawView for MemoryView {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        let state = self.engine.lock();
        state.read(key, state.families[family as usize].get(key), self.sequence).cloned()
    }

    fn scan<'a>(
        &'a self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        _: Option<&'a AtomicBool>,
    ) -> BoxedCursor<'a> {
        let mut cursor = MemoryCursor { view: self, family, to: to.map(<[u8]>::to_vec), entry: None };
        cursor.find(Included(from));
        Box::new(cursor)
    }

    fn tombstones_skipped(&self) -> u64 {
        self.engine.lock().tombstones_skipped.get()
    }

    fn walk(&self, family: Family) -> BoxedCursor<'_> {
        Box::new(MemoryCursor { view: self, family, to: None, entry: None })
    }

    fn last(&self, family: Family, bound: &[u8], excludes_bound: bool) -> Option<(Vec<u8>, Bytes)> {
        let state = self.engine.lock();
        let upper = if excludes_bound { Excluded(bound) } else { Included(bound) };
        let below = state.families[family as usize].range::<[u8], _>((Unbounded, upper));
        let mut visible = below.rev().filter_map(|(key, versions)| Some((key, value_at(versions, self.sequence)?)));
        visible.next().map(|(key, value)| (key.clone(), value.clone()))
    }
}

/// Looks up each entry separately, so that it holds no lock between steps.
struct MemoryCursor<'a> {
    view: &'a MemoryView,
    family: Family,
    to: Option<Vec<u8>>,
    entry: Option<(Vec<u8>, Bytes)>,
}

impl RawCursor for MemoryCursor<'_> {
    fn valid(&self) -> bool {
        self.entry.is_some()
    }

    fn key(&self) -> &[u8] {
        &self.entry.as_ref().expect("the caller checked `valid`").0
    }

    fn value(&self) -> &[u8] {
        &self.entry.as_ref().expect("the caller checked `valid`").1
    }

    fn next(&mut self) {
        if let Some((key, _)) = self.entry.take() {
            self.find(Excluded(&key));
        }
    }

    fn seek(&mut self, key: &[u8]) {
        self.find(Included(key));
    }
}

impl MemoryCursor<'_> {
    fn find(&mut self, from: Bound<&[u8]>) {
        let state = self.view.engine.lock();
        let entries = state.families[self.family as usize].range::<[u8], _>((from, Unbounded));
        let below_end = entries.take_while(|(key, _)| self.to.as_ref().is_none_or(|to| *key < to));
        let mut visible =
            below_end.filter_map(|(key, versions)| Some((key, state.read(key, Some(versions), self.view.sequence)?)));
        self.entry = visible.next().map(|(key, value)| (key.clone(), value.clone()));
    }
}
