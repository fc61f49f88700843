//! Pending writes, layered over a view of the store.
//!
//! The apply thread collects the writes of several log entries in a [`Batch`]. Its *base* is a *view*, a snapshot of
//! the store from before those writes. A read looks at the pending writes first, and then at the base.
//!
//! Writes are kept per *family*, a RocksDB column family. The family `cur` holds the current record of each user key,
//! and a *head* is a copy of that record without its long value.

use std::{
    cell::{Cell, RefCell},
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;
use self_cell::self_cell;

use super::{AuthValues, Cursor, Family, Key, Read, View, backend::BoxedCursor, writes::Writes};

/// One lazily created cursor per family, indexed by `Family as usize`.
pub(super) type SeekCursors<'v> = [Option<BoxedCursor<'v>>; Family::STORED.len()];
type SharedSeekCursors<'v> = RefCell<SeekCursors<'v>>;

self_cell!(
    /// The newest view with reusable cursors. Creating a cursor costs more than seeking with one.
    struct Base {
        owner: View,
        #[not_covariant]
        dependent: SharedSeekCursors,
    }
);

/// Writes layered over a view. Reads through the batch see them, and [`super::Engine::write`] commits them.
///
/// Entries are applied one at a time but written together, so each must see the writes of earlier ones.
pub struct Batch {
    base: Base,
    families: [Writes; Family::STORED.len()],
    bytes: usize,
    digest: u32,
    /// The key and record of the last cold read (`get_current`). A conditional update reads the same record twice. A
    /// write need not clear this: the base never changes, and `get` looks at the pending writes first.
    last_read: RefCell<Option<(Vec<u8>, Bytes)>>,
    cold_reads: Cell<usize>,
}

impl Batch {
    /// An empty batch over `base`, which must be the newest view: there is one writer.
    #[must_use]
    pub fn new(base: View) -> Self {
        Self {
            base: Base::new(base, |_| SharedSeekCursors::default()),
            families: Default::default(),
            bytes: 0,
            digest: 0,
            last_read: RefCell::default(),
            cold_reads: Cell::new(0),
        }
    }

    #[inline]
    pub fn put(&mut self, key: &Key<'_>, value: Bytes) {
        self.set(key, Some(value));
    }

    #[inline]
    pub fn delete(&mut self, key: &Key<'_>) {
        self.set(key, None);
    }

    /// Puts or deletes an entry of [`Family::Heads`]. It does not count in [`Self::bytes`], so that batches end at the
    /// same points whether or not the store keeps heads.
    pub fn set_head(&mut self, key: &[u8], head: Option<Bytes>) {
        self.families[Family::Heads as usize].insert(key.to_vec(), head);
    }

    /// Reads the current record of a user key that this batch has not written.
    ///
    /// It tries the cache of recent writes, the last record read, the records that other threads have prefetched, and
    /// finally the store. A record from the last two counts as a *cold read*. Many of those turn prefetching on.
    fn get_current(&self, key: &[u8]) -> Option<Bytes> {
        let view = self.base.borrow_owner();
        if let Some(record) = view.caches.recent.get(Family::Cur, key, view.included_batches) {
            return Some(record);
        }
        let mut last_read = self.last_read.borrow_mut();
        if let Some((_, record)) = last_read.as_ref().filter(|(last_key, _)| last_key == key) {
            return Some(record.clone());
        }

        let record = match view.caches.prefetched.get(key, view.included_batches) {
            // The prefetch may have found that the key does not exist.
            Some(prefetched) => prefetched?,
            None => view.raw.get(Family::Cur, key)?,
        };
        self.cold_reads.set(self.cold_reads.get() + 1);
        let (last_key, last_record) = last_read.get_or_insert_default();
        key.clone_into(last_key);
        last_record.clone_from(&record);
        Some(record)
    }

    /// The number of records that were read from `cur`, and were not among the recent writes.
    pub(super) fn cold_reads(&self) -> usize {
        self.cold_reads.get()
    }

    pub(super) fn keys_in(&self, family: Family) -> usize {
        self.families[family as usize].len()
    }

    /// Looks up several keys of one family. This is cheaper than separate `get` calls, especially for ascending keys.
    ///
    /// The result may stop early once the values total `enough` bytes. The exact point depends on the engine.
    #[must_use]
    pub fn get_each(&self, keys: &[Key<'_>], enough: usize) -> Vec<Option<Bytes>> {
        let pending: Vec<_> = keys.iter().map(|key| self.pending_write(key)).collect();
        let unwritten: Vec<_> =
            keys.iter().zip(&pending).filter_map(|(key, write)| write.is_none().then_some(key)).collect();
        let mut from_base = self.base.borrow_owner().get_each(&unwritten, enough).into_iter();

        // Merge both in the order of `keys`, up to where the base's results end.
        pending.into_iter().map_while(|write| write.cloned().or_else(|| from_base.next())).collect()
    }

    /// Returns this batch's write to `key`, if any. The inner `None` is a delete.
    fn pending_write(&self, key: &Key<'_>) -> Option<&Option<Bytes>> {
        let writes = &self.families[key.family() as usize];
        if writes.is_empty() { None } else { writes.get(key.bytes().as_ref()) }
    }

    fn set(&mut self, key: &Key<'_>, value: Option<Bytes>) {
        let encoded = key.encode();
        if key.family().is_digested() {
            let digest = crc32c::crc32c_append(crc32c::crc32c(&encoded), value.as_deref().unwrap_or_default());
            self.digest = self.digest.wrapping_add(digest);
        }

        // A key that is written again counts once, with its latest value.
        let key_bytes = encoded.len();
        self.bytes += value.as_ref().map_or(0, Bytes::len);
        match self.families[key.family() as usize].insert(encoded, value) {
            Some(replaced) => self.bytes -= replaced.map_or(0, |value| value.len()),
            None => self.bytes += key_bytes,
        }
    }

    /// The first entry at or above `at`.
    #[must_use]
    pub fn first_from(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        let mut writes = self.families[family as usize].range(at, Unbounded).peekable();
        let mut in_base = self.first_in_base(family, at);
        loop {
            // The lower key wins. If both have the same key, the batch's write hides the base's entry.
            match (writes.peek(), in_base) {
                (Some((key, _)), Some((base_key, value))) if base_key < **key => return Some((base_key, value)),
                (Some((key, Some(value))), _) => return Some(((*key).clone(), value.clone())),
                // The batch deletes this key, which hides it in the base too.
                (Some((key, None)), found) => {
                    in_base = match found {
                        // Appending a zero byte gives the next possible key.
                        Some((base_key, _)) if base_key == **key => {
                            self.first_in_base(family, &[key.as_slice(), &[0]].concat())
                        }
                        found => found,
                    };
                    writes.next();
                }
                (None, found) => return found,
            }
        }
    }

    fn first_in_base(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        self.base.with_dependent(|view, cursors| view.first_from(family, at, &mut cursors.borrow_mut()))
    }

    /// Returns the sum of the checksums of the writes that members compare with each other to detect divergence.
    /// The total over several batches does not depend on their boundaries.
    #[must_use]
    #[inline]
    pub fn digest(&self) -> u32 {
        self.digest
    }

    /// Bytes of keys and values held, except for heads.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Bytes of the entries from [`Self::set_head`].
    #[must_use]
    pub fn head_bytes(&self) -> usize {
        self.written(Family::Heads).map(|(key, head)| key.len() + head.map_or(0, Bytes::len)).sum()
    }

    /// Returns the number of keys put or deleted, including heads.
    #[inline]
    pub fn keys(&self) -> usize {
        self.families.iter().map(Writes::len).sum()
    }

    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.families.iter().all(Writes::is_empty)
    }

    /// Returns the writes to one family.
    pub(super) fn written(&self, family: Family) -> impl Iterator<Item = (&[u8], Option<&Bytes>)> {
        self.families[family as usize].range(&[], Unbounded).map(|(key, value)| (key.as_slice(), value.as_ref()))
    }

    /// Returns all writes, ordered by family and key. `None` is a delete.
    pub fn into_writes(self) -> impl Iterator<Item = (Family, Vec<u8>, Option<Bytes>)> {
        let families = Family::STORED.into_iter().zip(self.families);
        families.flat_map(|(family, writes)| writes.into_all().map(move |(key, value)| (family, key, value)))
    }
}

impl Read for Batch {
    fn get(&self, key: &Key<'_>) -> Option<Bytes> {
        self.pending_write(key).cloned().unwrap_or_else(|| match key {
            Key::Cur(key) => self.get_current(key),
            _ => self.base.borrow_owner().get(key),
        })
    }

    fn as_view(&self) -> Option<&View> {
        None
    }

    fn auth_values(&self) -> Option<AuthValues<'_>> {
        // The view's cached values do not reflect this batch's writes.
        if self.keys_in(Family::Auth) == 0 { self.base.borrow_owner().auth_values() } else { None }
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>) -> Cursor<'_> {
        let base = self.base.borrow_owner().scan(family, from, to);
        let writes = &self.families[family as usize];
        if writes.is_empty() || to.is_some_and(|to| to <= from) {
            return base;
        }
        let overlay = writes.range(from, to.map_or(Unbounded, Excluded));
        Cursor::merged(base, overlay)
    }

    fn last_at_or_below(&self, family: Family, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
        let writes = &self.families[family as usize];
        let mut at = at.to_vec();
        let mut excludes_at = false;
        loop {
            let in_base = self.base.borrow_owner().last(family, &at, excludes_at);
            let upper = if excludes_at { Excluded(at.as_slice()) } else { Included(at.as_slice()) };
            // The higher key wins. If both have the same key, the batch's write hides the base's entry.
            match (writes.range(&[], upper).next_back(), in_base) {
                (None, in_base) => return in_base,
                (Some((key, _)), Some((base_key, value))) if *key < base_key => return Some((base_key, value)),
                (Some((key, Some(value))), _) => return Some((key.clone(), value.clone())),
                // The batch deletes this key, so continue below it.
                (Some((key, None)), _) => {
                    at.clone_from(key);
                    excludes_at = true;
                }
            }
        }
    }
}
