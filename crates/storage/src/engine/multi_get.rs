//! Reads many keys of one family at once.
//!
//! Leases that expire together, and often their keys, are adjacent. Stepping a cursor is much cheaper than a lookup in
//! every table (`docs/internals/decisions/storage.md`), so keys are read by cursor while they stay close together, and
//! the rest are looked up.

use bytes::Bytes;

use super::{Family, Key, Read, View};

/// The minimum number of keys that justifies creating a cursor.
const MIN_CURSOR_KEYS: usize = 8;
/// Keys with more entries between them do not count as adjacent.
const MAX_GAP_ENTRIES: usize = 3;
/// Maximum keys per multi-get. This is RocksDB's batch size, and amounts to 48 MiB at the largest value size.
const MAX_BATCH_KEYS: usize = 32;

/// The values read so far.
#[derive(Default)]
pub(super) struct ValuesRead {
    pub(super) values: Vec<Option<Bytes>>,
    pub(super) bytes: usize,
    largest: usize,
}

impl ValuesRead {
    pub(super) fn push(&mut self, value: Option<Bytes>) {
        let bytes = value.as_ref().map_or(0, Bytes::len);
        self.bytes += bytes;
        self.largest = self.largest.max(bytes);
        self.values.push(value);
    }

    /// Estimates how many more keys will reach `enough_bytes` bytes. The first key is read alone.
    fn next_batch_len(&self, enough_bytes: usize) -> usize {
        if self.values.is_empty() {
            1
        } else {
            ((enough_bytes - self.bytes) / self.largest.max(1)).clamp(1, MAX_BATCH_KEYS)
        }
    }
}

impl View {
    /// Returns the values of `keys`, which must be of one family, in order. May stop early once they total `enough_bytes`.
    pub(super) fn get_each(&self, keys: &[&Key<'_>], enough_bytes: usize) -> Vec<Option<Bytes>> {
        let Some(family) = keys.first().map(|key| key.family()) else { return Vec::new() };
        debug_assert!(keys.iter().all(|key| key.family() == family), "the keys are of one family");
        let encoded: Vec<_> = keys.iter().map(|key| key.bytes()).collect();

        let mut found = self.try_cursor(family, &encoded, MIN_CURSOR_KEYS, enough_bytes);

        // Look up the keys that the cursor did not reach.
        while found.values.len() < keys.len() && found.bytes < enough_bytes {
            let from = found.values.len();
            let next = from..keys.len().min(from + found.next_batch_len(enough_bytes));
            if next.len() > 1 {
                let values = self.raw.get_each(family, &mut encoded[next].iter().map(AsRef::as_ref));
                values.into_iter().for_each(|value| found.push(value));
            } else {
                found.push(self.get(keys[from]));
            }
        }
        found.values
    }

    /// Reads the first of `keys` if they are ascending and adjacent, and there are at least `min_keys`.
    pub(super) fn try_cursor(
        &self,
        family: Family,
        keys: &[impl AsRef<[u8]> + Ord],
        min_keys: usize,
        enough_bytes: usize,
    ) -> ValuesRead {
        if keys.len() < min_keys || !keys.is_sorted() {
            return ValuesRead::default();
        }
        // A bounded scan gives up at a long run of tombstones. Its results are then discarded.
        self.with_bounded_scans(|view| view.read_neighbours(family, keys, enough_bytes)).unwrap_or_default()
    }

    /// Reads ascending `keys` with a cursor while they stay close together.
    fn read_neighbours(&self, family: Family, keys: &[impl AsRef<[u8]>], enough_bytes: usize) -> ValuesRead {
        let after_last = [keys[keys.len() - 1].as_ref(), &[0]].concat();
        let mut cursor = self.scan(family, keys[0].as_ref(), Some(&after_last));
        let mut found = ValuesRead { values: Vec::with_capacity(keys.len()), ..ValuesRead::default() };
        for key in keys.iter().map(AsRef::as_ref) {
            let mut steps = 0;
            while cursor.valid() && cursor.key() < key {
                if steps > MAX_GAP_ENTRIES {
                    return found;
                }
                cursor.next();
                steps += 1;
            }
            found.push((cursor.valid() && cursor.key() == key).then(|| Bytes::copy_from_slice(cursor.value())));
            if found.bytes >= enough_bytes {
                break;
            }
        }
        found
    }
}
