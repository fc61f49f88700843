//! Maintains an index for counting keys without scanning them.
//!
//! The current keys (the family `cur`) are split into contiguous buckets. The family `count` maps each bucket's
//! exclusive end to its number of keys. After splits at the keys `f` and `p`, it has three records:
//!
//! ```text
//! key in `count`   the bucket holds
//! 00 'f' 00        the keys up to and including `f`
//! 00 'p' 00        the keys after `f`, up to and including `p`
//! 01 00            all later keys
//! ```
//!
//! The first byte makes the last bucket sort last. Every end has a final zero byte, and dropping it gives the highest
//! possible key below that end. A backward seek from there finds the previous bucket.
//!
//! Buckets are keyed by their end because every create and delete looks one up, and they are overwritten constantly. A
//! forward seek is direct, but a backward seek steps over every version in a memtable (10 µs per create instead of 3).
//!
//! The index is updated in the same batch as `cur`, so they always agree. The model test compares it with a full scan.

use bytes::Bytes;
use conclave_storage::engine::{Batch, Cursor, Family, Key, Read};

use super::{
    RecordSink,
    heads::CurrentKeys,
    query::{KeyRange, Span},
    value::{decode_count, encode_count},
};

/// A bucket with more keys is split in half. Scanning half a bucket costs about as much as listing 500 keys, and
/// summing the 2,000 buckets of a million keys takes under 0.5 ms.
const MAX_BUCKET_KEYS: u64 = 1000;
/// Maximum size of a merged bucket. Below `MAX_BUCKET_KEYS`, so that it is not soon split again.
const MAX_MERGED_KEYS: u64 = 750;
/// A bucket this small is merged or refilled, unless it is the last.
const SMALL_BUCKET_KEYS: u64 = 192;

/// Prefix of a bucket's end bound, followed by a key and a zero byte.
const AFTER_KEY: u8 = 0;
/// The end of the last bucket. Its last byte is zero like that of other ends, so dropping it gives the preceding key.
const AFTER_ALL: [u8; 2] = [1, 0];

/// The smallest possible user key, since a key cannot be empty.
const SMALLEST_KEY: &[u8] = &[0];

struct Bucket {
    /// Its key in `count`.
    end: Vec<u8>,
    keys: u64,
}

impl Bucket {
    fn at(cursor: &Cursor<'_>) -> Option<Self> {
        cursor.valid().then(|| Self { end: cursor.key().to_vec(), keys: decode_count(cursor.value()) })
    }

    fn holds(&self, key: &[u8]) -> bool {
        user_end(&self.end).is_none_or(|end| key < end)
    }
}

/// Returns a bucket's end as a user key, or `None` for the last bucket.
fn user_end(end: &[u8]) -> Option<&[u8]> {
    end.strip_prefix(&[AFTER_KEY])
}

/// Returns the smallest possible end of a bucket that contains `key`.
fn end_after(key: &[u8]) -> Vec<u8> {
    [&[AFTER_KEY], key, &[0]].concat()
}

/// How many keys exist now.
pub fn count_all(read: &impl Read) -> u64 {
    // In etcd's API, a zero byte as both key and range end means all keys.
    let zero = Bytes::from_static(&[0]);
    count(read, &KeyRange::parse(&zero, &zero))
}

/// How many keys of `range` exist now.
pub(super) fn count(read: &impl Read, range: &KeyRange) -> u64 {
    let (from, to) = match range.span() {
        Span::Empty => return 0,
        Span::One(key) => return u64::from(read.get(&Key::Cur(key)).is_some()),
        Span::List { from, to } => (from, to),
    };

    // A bucket that starts and ends inside the range adds its stored count. The keys of the others, at most the first
    // and the last, are counted one by one.
    let mut buckets = read.scan(Family::Count, &end_after(from), None);
    let mut start = from.to_vec();
    // The start of the first bucket is not looked up, so it counts as inside only if no key can sort below `from`.
    let mut starts_inside = from <= SMALLEST_KEY;
    let mut total = 0;
    while buckets.valid() {
        let end = user_end(buckets.key());
        let ends_inside = to.is_none_or(|to| end.is_some_and(|end| end <= to));
        if starts_inside && ends_inside {
            total += decode_count(buckets.value());
        } else {
            total += count_by_walking(read, &start, if ends_inside { end } else { to });
        }

        // Stop after the last bucket, or at the end of the range.
        let Some(end) = end else { break };
        if to.is_some_and(|to| end >= to) {
            break;
        }
        start.clear();
        start.extend_from_slice(end);
        starts_inside = true;
        buckets.next();
    }
    total
}

fn count_by_walking(read: &impl Read, from: &[u8], to: Option<&[u8]>) -> u64 {
    let needs_values = false;
    let mut keys = CurrentKeys::new(read, from, to, needs_values);
    let mut total = 0;
    while keys.entry().is_some() {
        total += 1;
        keys.advance();
    }
    total
}

/// A bucket in terms of user keys: `keys` of them lie in `start..end`.
pub(super) struct BucketBounds {
    /// For the first bucket, this is the smallest possible key, a single zero byte. It is never an empty string.
    pub(super) start: Vec<u8>,
    pub(super) end: Option<Vec<u8>>,
    pub(super) keys: u64,
}

/// Returns the bucket that `key` belongs in.
pub(super) fn bucket_of(read: &impl Read, key: &[u8]) -> Option<BucketBounds> {
    let bucket = Bucket::at(&read.scan(Family::Count, &end_after(key), None))?;
    let left = bucket_before(read, &bucket.end);
    let start = left.as_ref().and_then(|left| user_end(&left.end)).unwrap_or(SMALLEST_KEY).to_vec();
    Some(BucketBounds { start, end: user_end(&bucket.end).map(<[u8]>::to_vec), keys: bucket.keys })
}

/// Splits `range` at the last end of a bucket inside it. The first part is `None` if there is no such end.
pub(super) fn split_last_bucket(read: &impl Read, range: &KeyRange) -> (Option<KeyRange>, KeyRange) {
    let Span::List { from, to } = range.span() else { return (None, range.clone()) };
    // Find the last end strictly below `bound`. Every end has a final zero byte, so only a bound with one can equal an
    // end. Dropping that byte gives the next lower key.
    let bound = to.map_or(AFTER_ALL.to_vec(), |to| [&[AFTER_KEY], to].concat());
    let last = read.last_at_or_below(Family::Count, bound.strip_suffix(&[0]).unwrap_or(&bound));
    let Some(end) = last.as_ref().and_then(|(end, _)| user_end(end)).filter(|end| from < *end) else {
        return (None, range.clone());
    };

    let end = Bytes::copy_from_slice(end);
    (Some(KeyRange::Between { from: Bytes::copy_from_slice(from), to: end.clone() }), range.at_or_above(end))
}

/// Builds the index for keys that arrive in order. It makes half-full buckets, as splits do, and holds their ends.
#[derive(Default)]
pub struct BucketBuilder {
    ends: Vec<Vec<u8>>,
    keys: u64,
}

impl BucketBuilder {
    const BUCKET_KEYS: u64 = MAX_BUCKET_KEYS / 2;

    pub fn add(&mut self, key: &[u8]) {
        self.keys += 1;
        if self.keys.is_multiple_of(Self::BUCKET_KEYS) {
            self.ends.push(end_after(key));
        }
    }

    pub fn finish(mut self, out: &mut RecordSink<'_>) {
        // The last bucket takes the last half-full one too, so that it is not small.
        self.ends.pop();
        self.ends.iter().for_each(|end| out(Family::Count, end, &encode_count(Self::BUCKET_KEYS)));
        if self.keys > 0 {
            out(Family::Count, &AFTER_ALL, &encode_count(self.keys - self.ends.len() as u64 * Self::BUCKET_KEYS));
        }
    }
}

/// Counts a new key, which must already be in `cur`.
pub(super) fn created(batch: &mut Batch, key: &[u8]) {
    let Some(mut bucket) = find(batch, key) else {
        // The store's first key creates the first bucket.
        return put(batch, &AFTER_ALL, 1);
    };
    bucket.keys += 1;
    if bucket.keys <= MAX_BUCKET_KEYS {
        return put(batch, &bucket.end, bucket.keys);
    }

    // Split: the new bucket takes the lower half.
    let left_keys = bucket.keys / 2;
    let start = bucket_before(batch, &bucket.end).and_then(|left| user_end(&left.end).map(<[u8]>::to_vec));
    let last = nth_key(batch, &start.unwrap_or_default(), left_keys);
    put(batch, &end_after(&last), left_keys);
    put(batch, &bucket.end, bucket.keys - left_keys);
}

/// Subtracts deleted keys, which must be ascending and already removed from `cur`.
pub(super) fn deleted(batch: &mut Batch, keys: &[&[u8]]) {
    debug_assert!(keys.is_sorted_by(|a, b| a < b), "deleted keys are ascending and distinct");
    let mut rest = keys;
    let mut small_buckets = Vec::new();
    while let Some(first) = rest.first() {
        let bucket = find(batch, first).expect("an existing key is counted in a bucket");
        let deleted_here = rest.partition_point(|key| bucket.holds(key));
        let remaining = bucket.keys.checked_sub(deleted_here as u64).expect("a bucket counts all its keys");
        put(batch, &bucket.end, remaining);
        if remaining <= SMALL_BUCKET_KEYS {
            small_buckets.push(bucket.end);
        }
        rest = &rest[deleted_here..];
    }

    // `refill` walks keys in `cur` by the buckets' counts, so it must wait until all counts have been updated.
    small_buckets.iter().for_each(|end| refill(batch, end));
}

/// Merges a small bucket into the next one, or balances the two. Leaves the last bucket unchanged.
///
/// Never uses the previous bucket. Keys are usually deleted in order, so a backward seek would step over every version
/// of every deleted bucket.
fn refill(batch: &mut Batch, end: &[u8]) {
    let Some(right_start) = user_end(end) else { return };
    let (bucket, right) = bucket_and_next(batch, end);
    // The bucket may no longer be small, because an earlier call may have merged its predecessor into it.
    if bucket.keys > SMALL_BUCKET_KEYS {
        return;
    }

    let total = bucket.keys + right.keys;
    batch.delete(&Key::Count(end));
    if total <= MAX_MERGED_KEYS {
        return put(batch, &right.end, total);
    }

    // Together they are too large, so move the boundary to their middle.
    let last = nth_key(batch, right_start, total / 2 - bucket.keys);
    put(batch, &end_after(&last), total / 2);
    put(batch, &right.end, total - total / 2);
}

fn put(batch: &mut Batch, end: &[u8], keys: u64) {
    batch.put(&Key::Count(end), encode_count(keys));
}

/// Returns the bucket for `key`, or `None` if nothing was ever written.
fn find(batch: &Batch, key: &[u8]) -> Option<Bucket> {
    let (end, keys) = batch.first_from(Family::Count, &end_after(key))?;
    Some(Bucket { end, keys: decode_count(&keys) })
}

/// Returns the bucket before the one that ends at `end`.
fn bucket_before(read: &impl Read, end: &[u8]) -> Option<Bucket> {
    let (last, just_below) = end.split_last().expect("a bucket's end key is not empty");
    assert_eq!(*last, 0, "a bucket ends immediately after a key, or after all keys");
    let (end, keys) = read.last_at_or_below(Family::Count, just_below)?;
    Some(Bucket { end, keys: decode_count(&keys) })
}

/// Returns the bucket that ends at `end`, which must not be the last, and its successor.
fn bucket_and_next(read: &impl Read, end: &[u8]) -> (Bucket, Bucket) {
    let mut buckets = read.scan(Family::Count, end, None);
    let bucket = Bucket::at(&buckets).filter(|bucket| bucket.end == end).expect("the bucket exists");
    buckets.next();
    (bucket, Bucket::at(&buckets).expect("the last bucket ends after all keys"))
}

/// The `number`th key, from 1, at or above `from`.
fn nth_key(read: &impl Read, from: &[u8], number: u64) -> Vec<u8> {
    let mut keys = read.scan(Family::Cur, from, None);
    for _ in 1..number {
        keys.next();
    }
    assert!(keys.valid(), "a bucket's count matches its keys");
    keys.key().to_vec()
}
