//! Lists current keys without reading their values.
//!
//! The column family `cur` stores each current key with its value, so a keys-only read of 1 MB of names may step over
//! 100 MB of values. A key with a long value therefore also has a *head*: its record without the value, in a family of
//! its own. Keys with short values have no head, and their writes cost nothing extra.
//!
//! A reader may use heads only where every key has one. It learns that from the *count index*, which divides the keys
//! into ranges called *buckets*, and stores the number of keys in each.
//!
//! # Invariants
//!
//! - A head may be missing, but is never outdated. It is written and deleted in the same batch as its key.
//! - Heads are used for a whole bucket of the count index or not at all. If there are as many heads as the bucket has
//!   keys, none is missing. Otherwise the reader stays with `cur`.
//! - Heads are not replicated, and apply never reads them. A store from a snapshot, or one that predates them, has none,
//!   and [`Backfill`] adds them once a reader has missed one.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use conclave_storage::engine::{Batch, Cursor, Engine, Family, Read, View};

use super::{
    Effort,
    count::{self, BucketBounds},
    large::Value,
    value::Stored,
};

/// The shortest value whose key gets a head. Stepping over a shorter value costs little more than reading a head.
///
/// Never raise this limit or lower [`MAX_KEY_BYTES`]. [`update`] uses both to decide whether a key may have a head, so
/// it would leave outdated heads in existing stores.
const MIN_VALUE_BYTES: usize = 512;
/// The longest key that gets a head. This bounds the memory for the heads of one bucket.
const MAX_KEY_BYTES: usize = 512;
/// A reader turns to the heads after it has stepped over this many bytes of long values in a row. That costs about as
/// much as loading the heads of a bucket.
const SWITCH_BYTES: usize = 48 << 10;
/// The work that [`Backfill`] adds to one batch.
const BACKFILL_EFFORT: Effort = Effort::new(128);

fn needs_head(key: &[u8], version: &Stored<'_>) -> bool {
    version.value.len() >= MIN_VALUE_BYTES && (1..=MAX_KEY_BYTES).contains(&key.len())
}

fn encode(version: Stored<'_>) -> Bytes {
    Stored { value: Value::Inline(&[]), ..version }.encode()
}

/// Returns the head of this version of `key`, if it gets one.
pub(super) fn head_of(key: &[u8], version: Stored<'_>) -> Option<Bytes> {
    needs_head(key, &version).then(|| encode(version))
}

/// Writes or deletes the head of `key` to match a change in `cur`. `None` means that the key does not exist.
pub(super) fn update(batch: &mut Batch, key: &[u8], before: Option<Stored<'_>>, after: Option<Stored<'_>>) {
    let head = after.and_then(|after| head_of(key, after));
    if head.is_some() || before.is_some_and(|before| needs_head(key, &before)) {
        batch.set_head(key, head);
    }
}

/// One pass over all keys that writes their heads, a few with each batch.
#[derive(Debug, Default)]
pub enum Backfill {
    #[default]
    NotNeeded,
    /// The pass is running, and continues at this key.
    From(Vec<u8>),
    /// No second pass is needed, because `update` writes the head of every key that changes behind the first.
    Done,
}

impl Backfill {
    /// Adds the next heads to `batch`, if a reader has missed one.
    pub fn step(&mut self, engine: &Engine, batch: &mut Batch) {
        if matches!(self, Self::NotNeeded) && engine.take_missing_head_report() {
            *self = Self::From(Vec::new());
        }
        let Self::From(from) = self else { return };

        let mut effort = BACKFILL_EFFORT;
        let mut heads = Vec::new();
        let mut records = batch.scan(Family::Cur, from, None);
        while records.valid() && !effort.is_spent() {
            effort.spend(Effort::of_record(records.key().len() + records.value().len()));
            let version = Stored::decode(records.value());
            if needs_head(records.key(), &version) {
                heads.push((records.key().to_vec(), encode(version)));
            }
            records.next();
        }
        *self = if records.valid() { Self::From(records.key().to_vec()) } else { Self::Done };
        drop(records);

        for (key, head) in heads {
            batch.set_head(&key, Some(head));
        }
    }
}

/// A cursor over the current keys of a range. If values are not needed, it reads heads where that is cheaper.
///
/// It starts in `cur`, the family of complete records. After a run of long values, it loads the heads of the rest of the
/// current bucket, a range of at most 1,000 keys. It then goes on with heads, bucket by bucket, and returns to `cur` at
/// the first bucket in which a key has none.
pub(super) struct CurrentKeys<'r> {
    source: Source,
    /// Scans `cur`. It stands still while heads are read.
    records: Cursor<'r>,
    heads: LoadedHeads,
    /// `None` if heads must not be used: the caller needs the values, or reads from a batch, as apply does.
    view: Option<&'r View>,
    to: Option<&'r [u8]>,
    /// The start of the first bucket whose heads this cursor has not tried to load. `None` if no bucket is left.
    untried_from: Option<Vec<u8>>,
    /// Bytes of records in the current run of keys that should have a head. It restarts at any other key, and at each
    /// attempt to switch. It stays 0 within a bucket that was already tried.
    skipped_bytes: usize,
}

/// Where the cursor's current entry is.
#[derive(Clone, Copy)]
enum Source {
    Records,
    /// At the front of the loaded heads, which are not empty.
    Heads,
    /// The range ended while heads were read.
    Finished,
}

/// The unread heads of one bucket.
#[derive(Default)]
struct LoadedHeads {
    bytes: Vec<u8>,
    /// Where each key and its head are in `bytes`.
    entries: VecDeque<(Range<usize>, Range<usize>)>,
}

impl LoadedHeads {
    #[inline]
    fn front(&self) -> Option<(&[u8], &[u8])> {
        let (key, head) = self.entries.front()?;
        Some((&self.bytes[key.clone()], &self.bytes[head.clone()]))
    }

    fn push(&mut self, key: &[u8], head: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(head);
        let key_end = start + key.len();
        self.entries.push_back((start..key_end, key_end..self.bytes.len()));
    }
}

impl<'r> CurrentKeys<'r> {
    pub(super) fn new(read: &'r impl Read, from: &[u8], to: Option<&'r [u8]>, needs_values: bool) -> Self {
        Self {
            source: Source::Records,
            records: read.scan(Family::Cur, from, to),
            heads: LoadedHeads::default(),
            view: if needs_values { None } else { read.as_view() },
            to,
            untried_from: Some(Vec::new()),
            skipped_bytes: 0,
        }
    }

    /// Returns the key and its encoded version, whose value may be left empty. `None` after the last key.
    #[inline]
    pub(super) fn entry(&self) -> Option<(&[u8], &[u8])> {
        match self.source {
            Source::Records => self.records.valid().then(|| (self.records.key(), self.records.value())),
            Source::Heads => self.heads.front(),
            Source::Finished => None,
        }
    }

    #[inline]
    pub(super) fn advance(&mut self) {
        let Some(view) = self.view else { return self.records.next() };
        match self.source {
            Source::Records => {
                self.records.next();
                self.switch_if_cheaper(view);
            }
            Source::Heads => {
                self.heads.entries.pop_front();
                if self.heads.entries.is_empty() {
                    self.source = self.enter_next_bucket(view);
                }
            }
            Source::Finished => {}
        }
    }

    /// Turns from `cur` to the heads after [`SWITCH_BYTES`] of consecutive long values. Tries each bucket once.
    fn switch_if_cheaper(&mut self, view: &View) {
        if !self.records.valid() {
            return;
        }
        let record = self.records.value();
        // A short record starts no run of long values, so it need not be decoded.
        if self.skipped_bytes == 0 && record.len() < MIN_VALUE_BYTES {
            return;
        }

        let key = self.records.key();
        let is_in_untried_bucket = self.untried_from.as_deref().is_some_and(|start| start <= key);
        let may_have_head = is_in_untried_bucket && needs_head(key, &Stored::decode(record));
        self.skipped_bytes = if may_have_head { self.skipped_bytes + record.len() } else { 0 };
        if self.skipped_bytes < SWITCH_BYTES {
            return;
        }

        self.skipped_bytes = 0;
        let key = key.to_vec();
        if self.load_bucket(view, &key) {
            self.source = Source::Heads;
            return;
        }

        // A failed switch does not prove that a head is missing, because the bucket may have short values, which get
        // none. This key should have one, so its absence is what starts the backfill.
        if !has_head(view, &key) {
            view.report_missing_head();
        }
    }

    /// Continues after the last loaded head: with the next bucket's heads if they are complete, or else in `cur`.
    fn enter_next_bucket(&mut self, view: &View) -> Source {
        // The bucket that was just read is the last one tried, so the next key is at `untried_from` or later.
        let is_in_range = |start: &Vec<u8>| self.to.is_none_or(|to| start.as_slice() < to);
        let Some(start) = self.untried_from.clone().filter(is_in_range) else { return Source::Finished };

        if self.load_bucket(view, &start) {
            return Source::Heads;
        }
        self.records.seek(&start);
        Source::Records
    }

    /// Loads the heads from `from` to the end of its bucket or of the range, and marks the bucket as tried. Returns
    /// whether there are heads to read. If any key of the bucket lacks one, none is kept, because that key would be
    /// skipped. The whole bucket is scanned, to count its heads.
    fn load_bucket(&mut self, view: &View, from: &[u8]) -> bool {
        let Some(BucketBounds { start, end, keys: key_count }) = count::bucket_of(view, from) else { return false };

        self.heads.bytes.clear();
        let mut head_count = 0;
        let mut heads = view.scan(Family::Heads, &start, end.as_deref());
        while heads.valid() {
            let key = heads.key();
            if from <= key && self.to.is_none_or(|to| key < to) {
                self.heads.push(key, heads.value());
            }
            head_count += 1;
            heads.next();
        }

        if head_count != key_count {
            self.heads.entries.clear();
        }
        self.untried_from = end;
        !self.heads.entries.is_empty()
    }
}

fn has_head(view: &View, key: &[u8]) -> bool {
    view.scan(Family::Heads, key, Some(&[key, &[0]].concat())).valid()
}
