//! Measures the bytes that each family holds in files and in memtables, which the quota is checked against.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use conclave_storage::engine::Family;

const FILE_BYTES: &str = "rocksdb.live-sst-files-size";
const MEMTABLE_BYTES: &str = "rocksdb.cur-size-all-mem-tables";

/// A measurement takes far less time than a flush, so a second attempt nearly always succeeds.
const MAX_ATTEMPTS: usize = 4;

/// In the order of [`Family::STORED`].
pub(crate) type PerFamily<T> = [T; Family::STORED.len()];

/// Counts the bytes written to each column family since the last explicit flush.
///
/// RocksDB reports only the memory that memtables have allocated, which for a single small entry is a whole block and
/// perhaps a filter. The count here can be too high as well, because it misses the flushes that RocksDB starts itself.
/// Both are upper bounds on the unflushed data, so [`Usage::measure`] takes the lower one.
///
/// It does so for each family separately. A single count would be large as soon as one family is busy, and the nearly
/// empty blocks of all other families would then count as data.
#[derive(Default)]
pub(crate) struct Unflushed {
    written: PerFamily<AtomicU64>,
    /// `written` at the start of the last explicit flush.
    flushed: PerFamily<AtomicU64>,
}

impl Unflushed {
    /// Call this after the write. Otherwise a concurrent flush could claim bytes that it has missed.
    pub(crate) fn add(&self, batch_bytes: &PerFamily<u64>) {
        for (written, bytes) in self.written.iter().zip(batch_bytes).filter(|(_, bytes)| **bytes > 0) {
            written.fetch_add(*bytes, Relaxed);
        }
    }

    /// Runs a flush of all families. Concurrent writes may miss it, so they still count afterwards.
    pub(crate) fn flush_with(&self, flush: impl FnOnce()) {
        let written = self.written.each_ref().map(|bytes| bytes.load(Relaxed));
        flush();
        for (flushed, bytes) in self.flushed.iter().zip(written) {
            flushed.fetch_max(bytes, Relaxed);
        }
    }

    fn bound(&self, family: Family) -> u64 {
        self.written[family as usize].load(Relaxed).saturating_sub(self.flushed[family as usize].load(Relaxed))
    }
}

pub(crate) struct Usage {
    /// Live files, without those that only old views hold.
    files: PerFamily<u64>,
    memtables: PerFamily<u64>,
}

impl Usage {
    /// RocksDB reports one `property` of one family at a time. The data of a flush that ends in between would count
    /// twice or not at all, so the measurement is repeated if the files have changed.
    pub(crate) fn measure(unflushed: &Unflushed, property: impl Fn(Family, &str) -> u64) -> Self {
        let files = || Family::STORED.map(|family| property(family, FILE_BYTES));
        let mut usage = Self { files: files(), memtables: PerFamily::default() };
        for _ in 0..MAX_ATTEMPTS {
            let files_before = usage.files;
            usage.memtables =
                Family::STORED.map(|family| property(family, MEMTABLE_BYTES).min(unflushed.bound(family)));
            usage.files = files();
            if usage.files == files_before {
                break;
            }
        }
        usage
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.files.iter().sum()
    }

    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.memtables.iter().sum()
    }

    /// Estimates the size with each version counted once ([`conclave_storage::engine::Engine::logical_bytes`]).
    ///
    /// Large values and znodes are stored once, and count in full. Small values are stored up to twice, so the other
    /// families count half. After history is dropped, though, a small value may remain only in `cur`, the family of
    /// current values. The estimate for the files is therefore never below the size of `cur`.
    pub(crate) fn logical_bytes(&self) -> u64 {
        let files_once = stored_once(&self.files);
        let small_values = self.files[Family::Cur as usize].max((self.file_bytes() - files_once) / 2);
        let memtables_once = stored_once(&self.memtables);
        files_once + small_values + memtables_once + (self.memtable_bytes() - memtables_once) / 2
    }
}

fn stored_once(bytes: &PerFamily<u64>) -> u64 {
    Family::STORED.into_iter().filter(|family| family.is_stored_once()).map(|family| bytes[family as usize]).sum()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_flush_at_any_point_of_a_measurement_counts_once() {
        let data =
            Family::STORED.map(|family| 1000 * u64::from(matches!(family, Family::Cur | Family::Log | Family::Val)));
        let unflushed = Unflushed::default();
        unflushed.add(&data);

        for calls_before_flush in 0..=3 * Family::STORED.len() {
            let calls = Cell::new(0);
            let usage = Usage::measure(&unflushed, |family, property| {
                let is_flushed = calls.replace(calls.get() + 1) >= calls_before_flush;
                if is_flushed == (property == FILE_BYTES) { data[family as usize] } else { 0 }
            });
            assert_eq!(usage.logical_bytes(), 2000, "a flush after {calls_before_flush} calls");
        }
    }

    #[test]
    fn a_write_during_overlapping_flushes_still_counts() {
        let unflushed = Unflushed::default();
        unflushed.add(&Family::STORED.map(|_| 1000));
        unflushed.flush_with(|| unflushed.flush_with(|| unflushed.add(&Family::STORED.map(|_| 7))));
        assert_eq!(unflushed.bound(Family::Val), 7);
    }
}
