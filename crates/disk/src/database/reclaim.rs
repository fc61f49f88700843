//! Frees the disk space of a RocksDB database's old history and deleted data. The member's reclaim stage decides when.
//!
//! The *floor* is the revision below which history may be dropped. History is in three families: `log` has the changes
//! by revision, `idx` the changes that superseded each key, and `gone` the deleted keys. Its space is freed in two steps:
//! [`Rocks::drop_history`] unlinks whole files of `log`, and [`Rocks::stale`] lists the ranges to *rewrite* with a manual
//! compaction, whose filters drop the rest. Large values are in `val`, and are deleted explicitly.

use std::sync::atomic::Ordering;

use conclave_storage::{
    engine::{CompactionRange, Family, Key, ValueId, backend::RawCursor},
    fs::removal,
    types::{Revision, Sub},
};
use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::{Rocks, view::RocksCursor};
use crate::{error::failed, garbage};

/// `idx` is rewritten once one in this many of its revisions is below the floor. Each rewrite drops at least that
/// share, so write amplification stays at four even if the floor rises in small steps.
const REWRITE_DIVISOR: i64 = 4;

/// `val` is rewritten once one in this many of its values or bytes is deleted.
const VAL_REWRITE_DIVISOR: u64 = 4;

/// Target size of a range compacted in one step. That blocks the calling thread for a second or two.
const CHUNK_BYTES: u64 = 128 << 20;

impl Rocks {
    /// Raises the floor, and deletes the files of `log` that lie entirely below it.
    pub(crate) fn drop_history(&self, floor: Revision) {
        self.floor.fetch_max(floor.0, Ordering::Relaxed);
        let Some(last) = last_droppable(floor) else { return };
        let last = last.encode();
        let is_droppable =
            |file: &LiveFile| is_in(file, Family::Log) && file.end_key.as_ref().is_some_and(|end| *end <= last);
        // An unlinked file keeps its space while it is open. Open the files before RocksDB unlinks them, so that
        // `removal::release` can free their space gradually. Files beyond `MAX_WAITING` are freed all at once.
        let files = self.live_files().into_iter().filter(is_droppable).take(removal::MAX_WAITING);
        let held: Vec<_> = files.filter_map(|file| removal::hold(&self.path_of(&file)).ok()).collect();
        // The upper bound is *inclusive*, so it must be a droppable key.
        self.db()
            .delete_file_in_range_cf(self.required(Family::Log), &FIRST_LOG_KEY.encode(), &last)
            .unwrap_or_else(|error| failed("drop history", &error));
        held.into_iter().for_each(removal::release);
    }

    /// Raises the floor, and returns the ranges to rewrite, if that is worthwhile. The floor is then recorded as
    /// rewritten, so the caller must pass each range to [`Rocks::compact`].
    pub(crate) fn stale(&self, floor: Revision) -> Vec<CompactionRange> {
        self.floor.fetch_max(floor.0, Ordering::Relaxed);
        let Some(last) = last_droppable(floor) else { return Vec::new() };
        let files = self.live_files();
        let values = self.stale_values(floor, &files);
        if values.is_empty() && !self.worth_rewriting(floor) {
            return Vec::new();
        }

        self.rewritten_floor.fetch_max(floor.0, Ordering::Relaxed);
        // `log` is ordered by revision, so only its start is stale. `idx` and `gone` are ordered by key.
        let to = Some(last.encode());
        let overlaps = |file: &&LiveFile| is_in(file, Family::Log) && file.start_key <= to;
        let bytes = files.iter().filter(overlaps).map(|file| file.size as u64).sum();
        let mut ranges = vec![CompactionRange { family: Family::Log, from: None, to, bytes }];
        ranges.extend([Family::Idx, Family::Gone].into_iter().flat_map(|family| compaction_ranges_of(family, &files)));
        ranges.extend(values);
        ranges
    }

    /// Returns the ranges of `val` below `floor` once a quarter of its values, or of its bytes, are deleted.
    ///
    /// Neither measure suffices alone. The count overlooks a few deleted values that are much larger than the rest, and
    /// `deleted_value_bytes` starts at 0 after each restart.
    fn stale_values(&self, floor: Revision, files: &[LiveFile]) -> Vec<CompactionRange> {
        let mut entries = 0_u64;
        let mut deletes = 0_u64;
        for file in files.iter().filter(|file| is_in(file, Family::Val)) {
            entries += file.num_entries;
            deletes += file.num_deletions;
        }
        if deletes == 0 {
            return Vec::new();
        }

        let is_large_share = |part: u64, all: u64| part * VAL_REWRITE_DIVISOR >= all;
        // RocksDB counts deletes among the entries.
        let many_values = is_large_share(deletes, entries.saturating_sub(deletes));
        let many_bytes = || {
            self.value_bytes().is_some_and(|all| is_large_share(self.deleted_value_bytes.load(Ordering::Relaxed), all))
        };
        if !many_values && !many_bytes() {
            return Vec::new();
        }

        // The keys of `val` start with the revision that wrote the value. Keep the ranges that start below the floor
        // (an unbounded start is `None`, which sorts first), and end the unbounded last one there.
        let end = Some(Key::Val(ValueId { revision: floor, sub: Sub(0), bytes: 0 }).encode());
        let below = compaction_ranges_of(Family::Val, files).into_iter().filter(|range| range.from < end);
        below.map(|range| CompactionRange { to: range.to.or_else(|| end.clone()), ..range }).collect()
    }

    /// Returns the uncompressed size of the values in the files of `val`.
    fn value_bytes(&self) -> Option<u64> {
        let family = self.families.get(Family::Val)?;
        let properties = self.db().property_value_cf(family, "rocksdb.aggregated-table-properties").ok()??;
        properties.split(';').find_map(|property| property.trim().strip_prefix("raw value size=")?.parse().ok())
    }

    /// Returns whether at least one in [`REWRITE_DIVISOR`] of the stored revisions is below `floor`. The stored
    /// revisions run from the floor of the last rewrite to the newest change.
    fn worth_rewriting(&self, floor: Revision) -> bool {
        let mut log = self.db().raw_iterator_cf(self.required(Family::Log));
        log.seek_to_last();
        let cursor = RocksCursor::checked(log);
        let newest = match cursor.valid().then(|| Key::decode(Family::Log, cursor.key())) {
            Some(Ok(Key::Log { revision, .. })) => revision.max(floor),
            _ => floor,
        };

        let oldest = self.rewritten_floor.load(Ordering::Relaxed);
        let droppable = floor.0 - oldest;
        let stored = newest.0 - oldest;
        droppable > 0 && droppable.saturating_mul(REWRITE_DIVISOR) >= stored
    }

    /// Flushes, and returns ranges that together cover the whole store.
    pub(crate) fn compaction_ranges(&self) -> Vec<CompactionRange> {
        self.flush();
        let files = self.live_files();
        let has_files = |family: &Family| files.iter().any(|file| is_in(file, *family));
        Family::STORED.into_iter().filter(has_files).flat_map(|family| compaction_ranges_of(family, &files)).collect()
    }

    /// Returns the ranges of each family that has enough garbage. `threshold` takes the bytes that would be rewritten,
    /// and returns the bytes that the estimated garbage must exceed.
    pub(crate) fn ranges_with_garbage(&self, threshold: &dyn Fn(u64) -> u64) -> Vec<CompactionRange> {
        let files = self.live_files();
        let floor = Revision(self.floor.load(Ordering::Relaxed));
        let mut ranges = Vec::new();
        for family in Family::STORED {
            let mut family_files: Vec<_> = files.iter().filter(|file| is_in(file, family)).collect();
            let garbage = match family {
                // Only the files that start below the floor have garbage, so only they are measured and rewritten.
                Family::Log => {
                    let to = last_droppable(floor).map(|last| last.encode());
                    family_files.retain(|file| file.start_key <= to);
                    let bytes = garbage::bytes_of(&family_files);
                    if garbage::below_floor(&family_files, floor) > threshold(bytes) {
                        ranges.push(CompactionRange { family, from: None, to, bytes });
                    }
                    continue;
                }
                // These are small, and `stale` keeps their garbage below a quarter.
                Family::Idx | Family::Gone => continue,
                Family::Val => garbage::deleted(&family_files).max(self.deleted_value_bytes.load(Ordering::Relaxed)),
                _ => garbage::overwritten(&family_files),
            };
            if garbage > threshold(garbage::bytes_of(&family_files)) {
                ranges.extend(compaction_ranges_of(family, &files));
            }
        }
        ranges
    }

    /// Returns the live files, sorted by start key.
    fn live_files(&self) -> Vec<LiveFile> {
        let mut files = self.db().live_files().unwrap_or_else(|error| failed("list the files", &error));
        files.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        files
    }

    pub(crate) fn compact(&self, range: &CompactionRange) {
        let mut options = CompactOptions::default();
        // Allow concurrent compactions, so that this one does not stall writers.
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let Some(family) = self.families.get(range.family) else { return };
        // A compaction may flush, and a flush would miss the writes to a family that is created meanwhile.
        let _frozen = self.families.freeze();
        // The reclaim stage compacts ranges from the last to the first, so the one without a lower bound ends the rewrite.
        if range.family == Family::Val && range.from.is_none() {
            self.deleted_value_bytes.store(0, Ordering::Relaxed);
        }
        self.db().compact_range_cf_opt(family, range.from.as_deref(), range.to.as_deref(), &options);
    }
}

fn is_in(file: &LiveFile, family: Family) -> bool {
    file.column_family_name == family.name()
}

/// Splits a family into ranges by grouping the files of its deepest level. Data in higher levels or memtables is
/// compacted with the range that it overlaps.
fn compaction_ranges_of(family: Family, files: &[LiveFile]) -> Vec<CompactionRange> {
    let family_files = || files.iter().filter(|file| is_in(file, family));
    let deepest = family_files().map(|file| file.level).max();
    let mut ranges = Vec::new();
    let mut from = None;
    let mut bytes = 0;
    for file in family_files().filter(|file| Some(file.level) == deepest) {
        bytes += file.size as u64;
        if bytes >= CHUNK_BYTES {
            ranges.push(CompactionRange { family, from: from.take(), to: file.end_key.clone(), bytes });
            from = file.end_key.clone();
            bytes = 0;
        }
    }
    ranges.push(CompactionRange { family, from, to: None, bytes });
    ranges
}

/// Sorts before all changes.
const FIRST_LOG_KEY: Key<'static> = Key::Log { revision: Revision(0), sub: Sub(0) };

/// Returns the last droppable key of `log`, if any.
fn last_droppable(floor: Revision) -> Option<Key<'static>> {
    (floor.0 > 0).then(|| Key::Log { revision: Revision(floor.0 - 1), sub: Sub(u32::MAX) })
}
