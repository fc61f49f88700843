//! Ordered bytes on disk.
//!
//! The store is a set of *families*, each an ordered map of bytes. One [`Batch`] over several families becomes visible
//! as a whole, and after a crash is there as a whole or not at all. There is no log here: what was written since the
//! last flush is lost in a crash, always a suffix of the batches, in all families at the same batch. Whoever uses the
//! engine keeps a log of its own and finds out by [`Engine::persisted`] where to go on.
//!
//! Two stores stand behind the same types: RocksDB, and an in-memory twin whose crashes are drawn from a seed. A test
//! runs the same scripts on both. The twin exists because RocksDB has threads and a clock, which a simulator in one
//! thread cannot have.
//!
//! # Invariants
//!
//! - This is the only room that names RocksDB (`tests/tests/tidy.rs`).
//! - [`Key`] is the disk format: no key is made or read in another place (golden vectors in `tests.rs`).
//! - After a crash the store is a prefix of its batches, never less than the last flush (`tests.rs`, both engines).
//! - Nothing at or above the floor is dropped (`tests.rs` and `tests/reclaim.rs`, both engines).
//! - A view does not change, except that history may vanish from it: [`Engine::drop_history`] unlinks files under its
//!   readers. Callers drop only what no permitted read consults, and past reads check the compacted revision afterwards.
//! - A store that cannot read or write never returns: the process ends ([`fatal`]), for an answer from half a store
//!   would be wrong. Block checksums are verified on every read from disk, and those of RocksDB's list of files before it
//!   reads it (`tests/damage.rs`). Damage to the last record of that list takes the store back to an earlier flush, as a
//!   crash in the middle of it would, which is found by comparing it with the raft log.
//! - Another store takes the place of this one ([`Engine::replace`]) at once and durably, under open views
//!   (`tests/replace.rs`, both engines).
//! - Compacting everything changes no read, and takes what was overwritten or deleted off the disk (`tests/squeeze.rs`).
//! - Memory is bounded by [`EngineOptions`], whatever the number of keys: indexes and filters live in the cache too
//!   (`tests/reclaim.rs`, a million keys).
//!
//! # Not here
//!
//! What the bytes of values mean (`mvcc`, `lease`, `members`, `state`); when to flush and what to drop (`node`).

mod fault;
mod key;

mod batch;
mod cursor;
mod writes;

mod firsts;
mod history;
mod manifest;
mod memory;
mod recent;
mod rocks;
mod scrub;
mod several;
mod stores;
mod sweep;
mod tuning;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
mod tests;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;

pub use batch::Batch;
pub use cursor::Cursor;
pub use fault::{EXIT_STORE, OpenError, condemn, condemned, fatal, note_damage_in};
pub use history::droppable;
pub use key::{Family, Key, Malformed, MetaKey};
pub use memory::{MemoryCounts, MemoryEngine};
pub use scrub::Scrub;
pub use sweep::Sweep;

use crate::types::Revision;
use batch::Finders;
use memory::MemoryView;
use recent::Recent;
use rocks::RocksView;
use stores::{Stores, Tables};

/// What an engine may use.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Blocks, indexes, filters, memtables and the values that were written last, together.
    pub block_cache_bytes: usize,
    /// Memtables of all families, charged to the block cache; at most half of it is sensible.
    pub memtable_bytes: usize,
    /// Files held open; -1 for all.
    pub max_open_files: i32,
}

impl Default for EngineOptions {
    /// A million keys of 256 B, loaded by 1,000 clients, overwritten and compacted, peaked at 412 MB of resident memory with 144
    /// and 56 MB (`make scale`); this leaves room below 400. What the cache has no room for is in the kernel's.
    fn default() -> Self {
        Self { block_cache_bytes: 112 << 20, memtable_bytes: 56 << 20, max_open_files: 1024 }
    }
}

/// So few that a simulated writer meets values that are in them and values that are not.
const RECENT_IN_MEMORY: usize = 4 << 10;

impl EngineOptions {
    /// The part of the cache that holds the values which were written last.
    fn recent_bytes(&self) -> usize {
        self.block_cache_bytes / 16
    }

    /// The rest of it.
    fn block_bytes(&self) -> usize {
        self.block_cache_bytes - self.recent_bytes()
    }
}

/// A store of ordered families. Cheap to clone; all clones are the same store. One thread writes.
#[derive(Clone)]
pub struct Engine {
    store: Store,
    recent: Arc<Recent>,
}

#[derive(Clone)]
enum Store {
    Rocks(Arc<Stores>),
    Memory(MemoryEngine),
}

/// What is to take the place of all that a store holds.
pub struct Replacement(Entries);

enum Entries {
    Rocks(Tables),
    Memory(Vec<(Family, Vec<u8>, Bytes)>),
}

impl Replacement {
    /// Keys rise within a family, and one family follows the other in the order of [`Family::ALL`].
    pub fn add(&mut self, key: &Key<'_>, value: Bytes) {
        match &mut self.0 {
            Entries::Rocks(tables) => tables.add(key.family(), &key.bytes(), &value),
            Entries::Memory(entries) => entries.push((key.family(), key.encode(), value)),
        }
    }
}

/// The store as it was when the view was taken. Cheap to clone.
#[derive(Clone)]
pub struct View {
    seen: Arc<Seen>,
    recent: Arc<Recent>,
    /// It has at least so many of the batches that `recent` has counted.
    batches: u64,
    /// Of a view that [`View::hastily`] lends: whether a scan has ended early.
    gave_up: Option<Arc<AtomicBool>>,
}

enum Seen {
    Rocks(RocksView),
    Memory(MemoryView),
}

/// What can be read: a [`View`], or a [`Batch`] over one, which sees its own writes.
pub trait Read {
    fn get(&self, key: &Key<'_>) -> Option<Bytes>;
    /// Entries of `family` with `from <= key < to` in key order, in encoded form; no `to` means to the end.
    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Cursor<'_>;
    /// The last entry of `family` whose encoded key is at or below `at`.
    fn last_at_or_below(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)>;
}

/// A stretch of a family that is compacted in one go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    family: Family,
    /// Inclusive; none: the first and the last key.
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
}

/// Bytes of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// In files that are part of the store, and what is written and not flushed.
    pub on_disk: u64,
    /// Of them, an estimate of what is not garbage.
    pub in_use: u64,
}

impl Engine {
    /// Opens the store in `path`, and makes it if it is not there.
    ///
    /// # Errors
    /// If it is in use, damaged or not accessible.
    pub fn open(path: &Path, options: &EngineOptions) -> Result<Self, OpenError> {
        Stores::open(path, options).map(|stores| Self::of(stores, options))
    }

    /// Opens the store in `path` to read what was flushed last; it must not be written. `notes`: a folder for what the
    /// store notes of the opening.
    ///
    /// # Errors
    /// If it is not there, damaged or not accessible.
    pub fn open_to_look(path: &Path, options: &EngineOptions, notes: &Path) -> Result<Self, OpenError> {
        Stores::open_to_look(path, options, notes).map(|stores| Self::of(stores, options))
    }

    /// How many tables its folder has that its list of files does not name, which [`Engine::open`] would remove: a crash left
    /// them, or the list lost its end. For a store that is only looked at.
    ///
    /// # Errors
    /// If one that the list names is not there in its size. An opening looks at the first few only.
    pub fn unlisted_tables(&self) -> Result<usize, OpenError> {
        match &self.store {
            Store::Rocks(stores) => stores.current().unlisted_tables(),
            Store::Memory(_) => Ok(0),
        }
    }

    fn of(stores: Stores, options: &EngineOptions) -> Self {
        Self { store: Store::Rocks(Arc::new(stores)), recent: Arc::new(Recent::new(options.recent_bytes())) }
    }

    /// The in-memory twin of seed 0, for tests that need no crash.
    #[must_use]
    pub fn memory() -> Self {
        MemoryEngine::new(0).into()
    }

    /// The store as it is now.
    #[must_use]
    pub fn view(&self) -> View {
        let batches = self.recent.written();
        let seen = match &self.store {
            Store::Rocks(stores) => Seen::Rocks(stores.current().view()),
            Store::Memory(memory) => Seen::Memory(memory.view()),
        };
        View { seen: Arc::new(seen), recent: Arc::clone(&self.recent), batches, gave_up: None }
    }

    /// Writes all of the batch or, after a crash, none of it. Not durable before a flush covers it.
    pub fn write(&self, batch: Batch) {
        self.recent.note(batch, |batch| match &self.store {
            Store::Rocks(stores) => stores.current().write(batch),
            Store::Memory(memory) => memory.write(batch),
        });
    }

    /// Begins what is to take the place of all that there is; only the last one that was begun may be used.
    #[must_use]
    pub fn replacement(&self) -> Replacement {
        Replacement(match &self.store {
            Store::Rocks(stores) => Entries::Rocks(stores.replacement().unwrap_or_else(|error| error.stop())),
            Store::Memory(_) => Entries::Memory(Vec::new()),
        })
    }

    /// Everything goes and the other entries are there instead, durably: a crash leaves all of the old or all of the new.
    /// Views that are open keep what they saw. Blocks, and goes with no write at the same time.
    ///
    /// # Panics
    /// If the replacement is not this engine's.
    pub fn replace(&self, by: Replacement) {
        self.recent.replace(|| match (&self.store, by.0) {
            (Store::Rocks(stores), Entries::Rocks(tables)) => {
                stores.replace(tables).unwrap_or_else(|error| error.stop());
            }
            (Store::Memory(memory), Entries::Memory(entries)) => memory.replace(entries),
            _ => panic!("a replacement is of another engine"),
        });
    }

    /// Makes all that was written durable, in all families together. Blocks.
    pub fn flush(&self) {
        match &self.store {
            Store::Rocks(stores) => stores.current().flush(),
            Store::Memory(memory) => memory.flush(),
        }
    }

    /// The value of a `meta` key as it would be read after a crash now.
    #[must_use]
    pub fn persisted(&self, key: MetaKey) -> Option<Bytes> {
        match &self.store {
            Store::Rocks(stores) => stores.current().persisted(key),
            Store::Memory(memory) => memory.persisted(key),
        }
    }

    /// History that only reads below `floor` need may go: `log` entries with revision < `floor`, whole files at once;
    /// `idx` and `gone` entries with revision <= `floor`, when their files are next compacted. Views do not protect
    /// it, and a crash does not bring it back, so `floor` is at most the *durable* compacted revision and below every
    /// reader that must not be disturbed. Blocks.
    pub fn drop_history(&self, floor: Revision) {
        match &self.store {
            Store::Rocks(stores) => stores.current().drop_history(floor),
            Store::Memory(memory) => memory.drop_history(floor),
        }
    }

    /// What still holds history below `floor`, given to [`Engine::drop_history`] before, in pieces for [`Engine::compact`]:
    /// then its space comes back. Nothing while that is less than a quarter of the revisions that history spans, so that a
    /// floor which rises in small steps does not rewrite everything at each. A crash before they are done loses nothing.
    #[must_use]
    pub fn stale(&self, floor: Revision) -> Vec<Piece> {
        match &self.store {
            Store::Rocks(stores) => stores.current().stale(floor),
            Store::Memory(memory) => {
                memory.drop_history(floor);
                vec![Piece { family: Family::Log, from: None, to: None }]
            }
        }
    }

    /// The same in one go. Blocks.
    pub fn rewrite_history(&self, floor: Revision) {
        self.stale(floor).iter().for_each(|piece| self.compact(piece));
    }

    /// All that there is, in pieces that take a second or so each, for [`Engine::compact`]. It makes everything durable
    /// first, so that what was overwritten or deleted and not flushed is found.
    #[must_use]
    pub fn pieces(&self) -> Vec<Piece> {
        match &self.store {
            Store::Rocks(stores) => stores.current().pieces(),
            Store::Memory(memory) => {
                memory.flush();
                Vec::new()
            }
        }
    }

    /// Rewrites a piece without what was overwritten, deleted or dropped. Blocks; writers do not wait for it.
    pub fn compact(&self, piece: &Piece) {
        match &self.store {
            Store::Rocks(stores) => stores.current().compact(piece),
            Store::Memory(memory) => memory.rewrite_history(),
        }
    }

    /// A reading of all its files, not yet begun; None: it has none.
    #[must_use]
    pub fn scrub(&self) -> Option<Scrub> {
        match &self.store {
            Store::Rocks(stores) => Some(Scrub::of(&stores.path)),
            Store::Memory(_) => None,
        }
    }

    /// An estimate of the size with each version counted once, as etcd stores it.
    ///
    /// A version is stored at most twice: in the change that made it, and either as the current value or in the change that
    /// replaced it. So both half of the store and the current values alone are lower bounds, and this is the higher one.
    #[must_use]
    pub fn logical_bytes(&self) -> u64 {
        match &self.store {
            Store::Rocks(stores) => stores.current().logical_bytes(),
            Store::Memory(memory) => memory.size().on_disk / 2,
        }
    }

    #[must_use]
    pub fn size(&self) -> Size {
        match &self.store {
            Store::Rocks(stores) => stores.current().size(),
            Store::Memory(memory) => memory.size(),
        }
    }
}

impl From<MemoryEngine> for Engine {
    fn from(memory: MemoryEngine) -> Self {
        Self { store: Store::Memory(memory), recent: Arc::new(Recent::new(RECENT_IN_MEMORY)) }
    }
}

impl View {
    /// Reads for who must not be held up. A scan steps over each deleted key until a compaction has taken it away, so even one
    /// that finds nothing may take long. In the view that `read` is lent, a scan ends at a long run of those as if nothing
    /// were behind it; then what `read` made of that is dropped, and this gives none.
    pub fn hastily<T>(&self, read: impl FnOnce(Self) -> T) -> Option<T> {
        let gave_up = Arc::new(AtomicBool::new(false));
        let found = read(Self { gave_up: Some(Arc::clone(&gave_up)), ..self.clone() });
        (!gave_up.load(Ordering::Relaxed)).then_some(found)
    }

    /// The first entry at or above `at`.
    fn first_from<'v>(&'v self, family: Family, at: &[u8], finders: &mut Finders<'v>) -> Option<(Vec<u8>, Bytes)> {
        self.recent.first_from(family, at, self.batches, || self.seek(family, at, finders))
    }

    /// The same from the store, by a cursor that is kept for the next time.
    fn seek<'v>(&'v self, family: Family, at: &[u8], finders: &mut Finders<'v>) -> Option<(Vec<u8>, Bytes)> {
        match &*self.seen {
            Seen::Rocks(view) => {
                let finder = finders[family as usize].get_or_insert_with(|| view.walk(family));
                finder.seek(at);
                finder.valid().then(|| (finder.key().to_vec(), Bytes::copy_from_slice(finder.value())))
            }
            Seen::Memory(view) => {
                let found = view.scan(family, at, None);
                found.valid().then(|| (found.key().to_vec(), Bytes::copy_from_slice(found.value())))
            }
        }
    }

    fn last(&self, family: Family, at: &[u8], open: bool) -> Option<(Vec<u8>, Bytes)> {
        match &*self.seen {
            Seen::Rocks(view) => view.last(family, at, open),
            Seen::Memory(view) => view.last(family, at, open),
        }
    }
}

impl Read for View {
    fn get(&self, key: &Key<'_>) -> Option<Bytes> {
        // A value that was written lately need not be looked for.
        let written_last = if let Key::Cur(user) = key { self.recent.get(user, self.batches) } else { None };
        written_last.or_else(|| match &*self.seen {
            Seen::Rocks(view) => view.get(key.family(), &key.bytes()),
            Seen::Memory(view) => view.get(key.family(), &key.bytes()),
        })
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Cursor<'_> {
        match &*self.seen {
            Seen::Rocks(view) => Cursor::rocks(view.scan(family, from, to, self.gave_up.as_deref())),
            Seen::Memory(view) => Cursor::memory(view.scan(family, from, to)),
        }
    }

    fn last_at_or_below(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        self.last(family, at, false)
    }
}
