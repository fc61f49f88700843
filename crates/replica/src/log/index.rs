//! A small in-memory index of entry locations, shared by the writer and readers.
//!
//! The Raft log is a series of files, called *segments*, which are numbered by their *generation*. A segment holds
//! *records*, each with one or more entries. Every record's checksum also covers the previous checksum, so a reader
//! that starts in the middle needs the value of this *chain* at that point.
//!
//! The log is append-only: entries that replace a conflicting tail are written after it. An *extent* is a run of
//! records in one segment with consecutive entry indexes. [`Index`] lists only live extents, in order. A lookup uses
//! the last extent that starts at or below the wanted entry. If an extent reaches beyond the start of the next extent,
//! those entries have been replaced.
//!
//! For example, one extent holds entries 1 to 10, and a new leader replaces those from 8 on. That adds an extent which
//! starts at 8. The first extent stays as it is, but is now used only for entries 1 to 7.

use std::{collections::BTreeMap, sync::Arc};

use conclave_storage::types::{LogIndex, Term};

use super::failure::Corruption;

/// An extent is closed at this size. Trades the bytes read to find one entry against memory: 48 bytes per extent, or 3
/// MiB per GiB of log.
const EXTENT_TARGET: u32 = 16 * 1024;

/// An open segment file.
#[derive(Debug)]
pub(super) struct SegmentFile<F> {
    pub(super) file: F,
    pub(super) name: String,
}

/// A run of records in one segment with consecutive indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) first: LogIndex,
    pub(super) generation: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
    /// The chain checksum before the first record.
    pub(super) chain: u32,
    /// Log bytes before this extent, counted across segments since start-up.
    bytes_before: u64,
}

/// Consecutive entries of one term, from `first` up to the next run or the end of the log.
#[derive(Debug)]
struct TermRun {
    first: LogIndex,
    term: Term,
}

/// An entries record and its location.
#[derive(Clone, Debug)]
pub(super) struct LocatedRecord {
    pub(super) generation: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
    /// The chain checksum before this record.
    pub(super) chain: u32,
    pub(super) first: LogIndex,
    pub(super) prev_term: Term,
    /// The entries' terms in order, each with its number of consecutive entries.
    pub(super) terms: Vec<(Term, u64)>,
}

/// An extent that can be read without holding the lock around the [`Index`].
#[derive(Debug)]
pub(super) struct LocatedExtent<F> {
    pub(super) extent: Extent,
    pub(super) file: Arc<SegmentFile<F>>,
    /// The index after this extent's last live entry.
    pub(super) end: LogIndex,
}

#[derive(Debug)]
pub(super) struct Index<F> {
    /// Index and term of the entry before the first.
    base: (LogIndex, Term),
    last: LogIndex,
    extents: Vec<Extent>,
    /// The runs that cover the log, oldest first.
    terms: Vec<TermRun>,
    /// The segments, by generation.
    files: BTreeMap<u64, Arc<SegmentFile<F>>>,
    /// The total size of the records indexed so far, including replaced and truncated ones.
    written: u64,
}

/// A record does not follow on from the preceding entries.
#[derive(Debug)]
pub(super) struct OutOfOrder;

impl<F> Index<F> {
    pub(super) fn new(base: (LogIndex, Term)) -> Self {
        Self { base, last: base.0, extents: Vec::new(), terms: Vec::new(), files: BTreeMap::new(), written: 0 }
    }

    pub(super) fn base(&self) -> (LogIndex, Term) {
        self.base
    }

    fn base_index(&self) -> LogIndex {
        self.base.0
    }

    pub(super) fn first(&self) -> LogIndex {
        self.base_index().next()
    }

    pub(super) fn last(&self) -> LogIndex {
        self.last
    }

    pub(super) fn last_term(&self) -> Term {
        let (_, base_term) = self.base;
        self.terms.last().map_or(base_term, |run| run.term)
    }

    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        let (base_index, base_term) = self.base;
        if index == base_index {
            return Some(base_term);
        }
        if index < base_index || index > self.last {
            return None;
        }

        let next_run = self.terms.partition_point(|run| run.first <= index);
        Some(self.terms[next_run - 1].term)
    }

    pub(super) fn add_file(&mut self, generation: u64, file: Arc<SegmentFile<F>>) {
        let previous = self.files.insert(generation, file);
        assert!(previous.is_none(), "a generation is used once");
    }

    pub(super) fn generations(&self) -> impl DoubleEndedIterator<Item = u64> + '_ {
        self.files.keys().copied()
    }

    pub(super) fn file(&self, generation: u64) -> &Arc<SegmentFile<F>> {
        &self.files[&generation]
    }

    /// Indexes a durable record, replacing any existing entries from its first index on.
    ///
    /// An error can leave the replaced entries already removed. No caller goes on after one: start-up reports the log
    /// as corrupt, and the writer panics.
    pub(super) fn append(&mut self, record: &LocatedRecord) -> Result<(), OutOfOrder> {
        if record.first > self.last.next() {
            return Err(OutOfOrder);
        }

        let replaces = record.first <= self.last;
        if record.first <= self.base_index() {
            // This occurs only while the log is read at start-up. The record replaced entries from a segment that has
            // since been dropped, so it replaces all that was indexed so far, and the log now starts with it.
            self.base = (LogIndex(record.first.0 - 1), record.prev_term);
            self.extents.clear();
            self.terms.clear();
            self.last = self.base_index();
        } else if replaces {
            self.truncate_from(record.first);
        }
        if record.prev_term != self.last_term() || record.terms.iter().any(|(term, _)| *term < self.last_term()) {
            return Err(OutOfOrder);
        }

        self.add_to_extents(record, replaces);
        for (term, count) in &record.terms {
            if *term != self.last_term() || self.terms.is_empty() {
                self.terms.push(TermRun { first: self.last.next(), term: *term });
            }
            self.last.0 += count;
        }
        Ok(())
    }

    fn truncate_from(&mut self, index: LogIndex) {
        self.extents.truncate(self.extents.partition_point(|extent| extent.first < index));
        self.terms.truncate(self.terms.partition_point(|run| run.first < index));
        self.last = LogIndex(index.0 - 1);
    }

    /// Adds a record to an extent. A replacing record starts a new one, since its indexes are not consecutive.
    fn add_to_extents(&mut self, record: &LocatedRecord, replaces: bool) {
        let is_adjacent = |extent: &Extent| {
            extent.generation == record.generation && extent.offset + u64::from(extent.bytes) == record.offset
        };
        match self.extents.last_mut() {
            Some(last) if !replaces && is_adjacent(last) && last.bytes < EXTENT_TARGET => last.bytes += record.bytes,
            _ => self.extents.push(Extent {
                first: record.first,
                generation: record.generation,
                offset: record.offset,
                bytes: record.bytes,
                chain: record.chain,
                bytes_before: self.written,
            }),
        }
        self.written += u64::from(record.bytes);
    }

    pub(super) fn find(&self, index: LogIndex) -> Option<LocatedExtent<F>> {
        if index <= self.base_index() || index > self.last {
            return None;
        }
        let next_extent = self.extents.partition_point(|extent| extent.first <= index);
        let extent = self.extents[next_extent - 1];
        let end = self.extents.get(next_extent).map_or(self.last.next(), |next| next.first);
        Some(LocatedExtent { extent, file: Arc::clone(&self.files[&extent.generation]), end })
    }

    /// Bytes of log written since the start of the extent that holds `index`.
    pub(super) fn bytes_from(&self, index: LogIndex) -> u64 {
        if index > self.last {
            return 0;
        }
        let next_extent = self.extents.partition_point(|extent| extent.first <= index);
        let extent = if next_extent == 0 { self.extents.first() } else { self.extents.get(next_extent - 1) };
        extent.map_or(0, |extent| self.written - extent.bytes_before)
    }

    /// Returns the oldest generation needed for entries from `index` on. Segments are dropped whole, oldest first, and
    /// the newest always stays.
    pub(super) fn oldest_generation_needed(&self, index: LogIndex) -> u64 {
        let newest = *self.files.keys().next_back().expect("the log has at least one segment");
        // Keep the extent that contains `index` and all later ones.
        let next_extent = self.extents.partition_point(|extent| extent.first <= index);
        match self.extents.get(next_extent.saturating_sub(1)) {
            Some(extent) if index <= self.last => extent.generation,
            // The log is empty or ends before `index`, so no extent is needed.
            _ => newest,
        }
    }

    /// Drops segments older than `generation` and returns their files.
    pub(super) fn drop_before(&mut self, generation: u64) -> Vec<Arc<SegmentFile<F>>> {
        let kept = self.files.split_off(&generation);
        let dropped = std::mem::replace(&mut self.files, kept);

        // The log now starts with the first remaining extent.
        let dropped_extents = self.extents.partition_point(|extent| extent.generation < generation);
        if dropped_extents > 0 {
            let first = self.extents.get(dropped_extents).map_or(self.last.next(), |extent| extent.first);
            let base = LogIndex(first.0 - 1);
            self.base = (base, self.term(base).expect("the position precedes an existing entry"));
            self.extents.drain(..dropped_extents);

            // Make the runs of terms start at `first` too.
            let next_run = self.terms.partition_point(|run| run.first <= first);
            if first > self.last {
                self.terms.clear();
            } else {
                self.terms.drain(..next_run - 1);
                self.terms[0].first = first;
            }
        }
        dropped.into_values().collect()
    }

    pub(super) fn corruption(&self, extent: &Extent, damage: super::failure::Damage) -> Corruption {
        Corruption {
            file: self.files.get(&extent.generation).map(|file| file.name.clone()).unwrap_or_default(),
            offset: extent.offset,
            damage,
            readable_to: LogIndex(extent.first.0 - 1),
            durable_to: self.last,
        }
    }
}
