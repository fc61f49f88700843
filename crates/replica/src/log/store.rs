//! The log's writer, owned by a single thread.
//!
//! - The log is a series of files, called *segments*, each with a higher *generation* than the one before. The writer
//!   appends records to the *active* segment, and *rolls* to a new one when that is full. A *spare* is a file that is
//!   ready to become a segment.
//! - Each record has a *chain*: a checksum of the record and of the previous record's chain.
//! - The *sync watermark* records how far the active segment was synced, so that the next open can distinguish lost
//!   data from an interrupted write. It is written with the next batch, and so trails the end by one batch.
//! - A segment's *head* precedes its records, and holds its header and two sync watermarks, which are written in turn.
//! - The HardState file names the first and the active generation, so a segment joins or leaves the log only when that
//!   file is saved. The file keeps two copies of its contents, called *slots*.
//! - The *epoch* counts how often the log was opened.
//! - The `Index` is the in-memory table that locates entries in the segments, and is shared with readers.

use std::sync::Arc;

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::{
    entry::{HardState, LogBatch, LogEntry, Persisted},
    failure::{LogFailed, OpenError},
    hard_state::{self, HardStateFile},
    index::{Index, LocatedRecord, SegmentFile},
    reader::{LogReader, Shared},
    record::{self, Meta},
    recover::{self, ActiveTail, TornTail, ValidatedLog},
    segment::{Header, PAGE, RECORDS_OFFSET, SyncWatermark},
    spare::{FIRST_SEGMENT_BYTES, Spares},
};

/// Write buffer capacity kept between batches, which are rarely larger.
const RETAINED_BUFFER_BYTES: usize = 1024 * 1024;
/// The `prev_generation` of a segment that has no predecessor.
const NO_SEGMENT: u64 = 0;

/// How a log is opened.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// The size to which segment files grow, their head included. A larger entry gets a segment of its own size.
    pub segment_bytes: u64,
    /// The data directory's random incarnation. Files with a different one are rejected.
    pub log_id: u64,
    /// The member has run before, so an empty directory means that its votes are lost.
    pub must_exist: bool,
}

impl LogOptions {
    /// Default segment size. Keeps new segments rare, while truncation still frees space promptly.
    pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
    /// Minimum segment size, for tests: the head and a few records.
    pub const MIN_SEGMENT_BYTES: u64 = 16 * 1024;
}

/// The contents of a log when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The caller must clamp `commit`, which may be below the applied index or above `last`.
    pub hard_state: HardState,
    pub first: LogIndex,
    pub last: LogIndex,
    pub last_term: Term,
    /// Index and term of the entry before `first`.
    pub base: (LogIndex, Term),
    pub torn: Option<TornTail>,
    /// One of the two HardState slots was damaged and has been rewritten.
    pub repaired_hard_state: bool,
    /// Number of times that the log was opened, including this one.
    pub epoch: u64,
}

/// The raft log of one member. Its reading side is [`LogReader`].
pub struct LogStore<I: LogIo> {
    io: Arc<I>,
    shared: Arc<Shared<I>>,
    hard_state_file: HardStateFile<I>,
    spares: Spares<I>,
    active: ActiveSegment<I>,
    next_generation: u64,
    /// Commit index as of the last synced batch. Every on-disk entry at or below it is committed.
    ///
    /// A batch's commit index must not be written before its entries. They may replace a conflicting tail, which would
    /// appear committed after a crash in between.
    commit: LogIndex,
    /// Reused for each write.
    buffer: Vec<u8>,
    /// A file operation failed, so nothing more may be written or acknowledged.
    failed: bool,
}

/// The segment that is being written.
struct ActiveSegment<I: LogIo> {
    header: Header,
    file: Arc<SegmentFile<I::File>>,
    /// Offset of the next record. Everything before it is synced.
    end: u64,
    chain: u32,
    /// The latest sync watermark.
    watermark: SyncWatermark,
}

impl<I: LogIo> LogStore<I> {
    /// Opens or creates the log, and truncates any interrupted write.
    ///
    /// # Errors
    /// See [`OpenError`]. Unless it is [`OpenError::Failed`], no file was changed.
    pub fn open(io: I, options: LogOptions) -> Result<(Self, Recovered), OpenError> {
        let size = options.segment_bytes;
        if size < LogOptions::MIN_SEGMENT_BYTES || !size.is_multiple_of(PAGE as u64) || u32::try_from(size).is_err() {
            return Err(OpenError::SegmentSize(size));
        }

        let io = Arc::new(io);
        if !recover::list(&io)?.iter().any(|name| name == hard_state::FILE) {
            if options.must_exist {
                return Err(OpenError::Missing);
            }
            recover::create(&io, options.log_id, size.min(FIRST_SEGMENT_BYTES))?;
        }
        let validated = recover::validate(&io, options.log_id)?;
        Ok(Self::begin_epoch(io, size, validated)?)
    }

    /// Performs the first writes of this boot: a new epoch, and a record that invalidates any stale data after the end.
    fn begin_epoch(io: Arc<I>, segment_bytes: u64, validated: ValidatedLog<I>) -> Result<(Self, Recovered), LogFailed> {
        let ValidatedLog {
            hard_state_file,
            index,
            active,
            tail,
            commit,
            free,
            next_file_number,
            next_generation,
            skipped,
        } = validated;
        let ActiveTail { end, chain, watermark, torn } = tail;
        let file = Arc::clone(index.file(active.generation));
        let mut store = Self {
            spares: Spares::new(Arc::clone(&io), segment_bytes, next_file_number),
            shared: Arc::new(Shared::new(Arc::clone(&io), index, skipped)),
            io,
            hard_state_file,
            active: ActiveSegment { header: active, file, end, chain, watermark },
            next_generation,
            commit,
            buffer: Vec::new(),
            failed: false,
        };

        let repaired_hard_state = store.hard_state_file.was_damaged();
        store.hard_state_file.save(|slot| slot.epoch += 1)?;
        store.spares.size_next_after(active.size);
        for file in free {
            store.spares.recycle(file)?;
        }

        // After a process crash, the data just read may exist only in the page cache. Make it and the file names
        // durable before a watermark covers it.
        store.io.sync_dir().map_err(|source| LogFailed::new("sync", "the log directory", source))?;
        store.rewrite_unproven()?;
        store.io.sync_data(&store.active.file.file).map_err(|source| store.active.failed("sync", source))?;
        // Reading the segment cached it in large pages, each of which a small write would mark dirty as a whole.
        store.io.uncache(&store.active.file.file, 0..active.size);

        let epoch = store.hard_state_file.current().epoch;
        store.write_opened_record(epoch)?;

        let index = store.shared.index();
        let recovered = Recovered {
            hard_state: HardState { commit, ..store.hard_state_file.current().hard_state },
            first: index.first(),
            last: index.last(),
            last_term: index.last_term(),
            base: index.base(),
            torn,
            repaired_hard_state,
            epoch,
        };
        drop(index);
        Ok((store, recovered))
    }

    /// Appends the record that begins `epoch`, and covers it with the watermark.
    fn write_opened_record(&mut self, epoch: u64) -> Result<(), LogFailed> {
        if self.remaining_capacity() < record::OPENED_LEN {
            self.roll(record::OPENED_LEN)?;
        }

        let meta = self.record_meta(self.last().next(), self.last_term());
        let mut buffer = Vec::with_capacity(record::OPENED_LEN);
        let chain = record::write_opened(&mut buffer, meta, epoch, self.active.chain);
        self.write_and_sync(&mut buffer, chain)?;
        self.write_watermark()
    }

    /// Rewrites data that is readable but not known to be durable.
    ///
    /// A failed sync in an earlier run leaves its pages readable and *clean*, so the next sync succeeds without writing
    /// them (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020). Data below the watermark is
    /// trusted, since it was synced before the watermark was written.
    fn rewrite_unproven(&self) -> Result<(), LogFailed> {
        // Large enough to be fast, with negligible memory use.
        const CHUNK: u64 = 1 << 20;
        let active = &self.active;
        let unproven = active.watermark.end.clamp(RECORDS_OFFSET, active.end)..active.end;
        let mut buffer = Vec::new();
        // The head is rewritten too, because the sync of the watermark itself may have failed.
        for part in [0..RECORDS_OFFSET, unproven] {
            let mut at = part.start;
            while at < part.end {
                let length = (part.end - at).min(CHUNK);
                buffer.resize(usize::try_from(length).expect("a chunk fits into memory"), 0);
                let file = &active.file.file;
                self.io.read_at(file, at, &mut buffer).map_err(|source| active.failed("read", source))?;
                self.io.write_at(file, at, &buffer).map_err(|source| active.failed("write", source))?;
                at += length;
            }
        }
        Ok(())
    }

    /// A handle for other threads.
    #[must_use]
    pub fn reader(&self) -> LogReader<I> {
        LogReader::new(Arc::clone(&self.shared))
    }

    /// Makes a batch durable.
    ///
    /// A changed term or vote is synced first, so that no entry has a later term than the HardState. The entries then
    /// take one write and one sync.
    ///
    /// # Errors
    /// Any error is fatal to the process.
    ///
    /// # Panics
    /// Panics if the entries are not consecutive, leave a gap, or replace committed or truncated ones, or if a term
    /// decreases. These violate Raft's rules, so the member must stop before acknowledging anything.
    pub fn persist(&mut self, batch: &LogBatch) -> Result<Persisted, LogFailed> {
        self.poison_on_error(|store| {
            if let Some(state) = batch.hard_state {
                store.save_term_and_vote(state)?;
            }
            if let Some((index, term)) = batch.reset {
                store.restart_after(index, term)?;
            }

            store.assert_appendable(&batch.entries);
            // The new commit index goes into the entries' own records. That is safe even if a crash keeps only the
            // first record, because that record already replaces the whole conflicting tail. The watermark and the
            // HardState file could survive without any of the records, so `store.commit`, which they use, advances only
            // after the records are synced.
            let commit = batch.hard_state.map_or(store.commit, |state| state.commit.max(store.commit));
            if !batch.entries.is_empty() {
                store.assert_term_is_saved(&batch.entries);
                store.append(&batch.entries, commit)?;
                debug_assert_eq!(
                    Some(store.last()),
                    batch.entries.last().map(|entry| entry.index),
                    "the log ends with the batch's last entry"
                );
            }
            store.commit = commit;
            if batch.sync_commit {
                store.sync_commit()?;
            }
            Ok(Persisted::new(batch.ready, store.last()))
        })
    }

    /// Makes a new log start after the entry `base`, which counts as committed. The HardState gets no vote, and
    /// the later of `term` and the term of `base`.
    ///
    /// # Errors
    /// Any error is fatal to the process.
    pub fn start_after(&mut self, base: (LogIndex, Term), term: Term) -> Result<(), LogFailed> {
        let (base_index, base_term) = base;
        let hard_state = HardState { term: term.max(base_term), vote: None, commit: base_index };
        // `ready` is only echoed in the result, to tell Raft which batch is durable. Here the result is unused.
        let batch = LogBatch { ready: 1, reset: Some(base), hard_state: Some(hard_state), ..LogBatch::default() };
        let _ = self.persist(&batch)?;
        self.write_watermark()
    }

    /// Writes the sync watermark, so that a loss up to here is detected. Each batch does this for the previous batch,
    /// so call this only when idle or at a clean stop.
    ///
    /// # Errors
    /// Any error is fatal to the process.
    pub fn write_watermark(&mut self) -> Result<(), LogFailed> {
        if !self.needs_watermark() {
            return Ok(());
        }
        self.poison_on_error(|store| {
            store.write_watermark_unsynced()?;
            store.io.sync_data(&store.active.file.file).map_err(|source| store.active.failed("sync", source))
        })
    }

    /// Returns whether the last batch is above the sync watermark.
    #[must_use]
    pub fn needs_watermark(&self) -> bool {
        self.active.watermark.end < self.active.end
    }

    /// Prepares up to 1 MiB of the next segment if that is due. Call after acknowledging a batch. Without it the
    /// store still works, but some batches stall.
    ///
    /// # Errors
    /// Any error is fatal to the process.
    pub fn prepare(&mut self) -> Result<(), LogFailed> {
        self.poison_on_error(|store| store.spares.prepare())
    }

    /// Drops the segments that hold only entries below `index`, leaving [`LogReader::first_index`] at or below it. The
    /// caller must keep the entries needed by Raft, replay and slow followers.
    ///
    /// # Errors
    /// Any error is fatal to the process.
    pub fn truncate_below(&mut self, index: LogIndex) -> Result<(), LogFailed> {
        let oldest_needed = self.shared.index().oldest_generation_needed(index);
        let oldest = self.shared.index().generations().next();
        if oldest == Some(oldest_needed) {
            return Ok(());
        }
        self.poison_on_error(|store| store.drop_before(oldest_needed))
    }

    /// Discards all entries and restarts the log after a snapshot, at `index + 1`.
    ///
    /// # Errors
    /// Any error is fatal to the process.
    ///
    /// # Panics
    /// Panics if the log already starts after `index`, or if `term` is later than the HardState's.
    pub fn reset(&mut self, index: LogIndex, term: Term) -> Result<(), LogFailed> {
        self.poison_on_error(|store| store.restart_after(index, term))
    }

    /// Restarts the log atomically: the old one stays intact until the HardState lists the new segment.
    fn restart_after(&mut self, index: LogIndex, term: Term) -> Result<(), LogFailed> {
        assert!(index > self.shared.index().base().0, "the log cannot move back to entry {index}");
        assert!(term <= self.hard_state_file.current().hard_state.term, "the snapshot's term exceeds the HardState's");

        let header = Header { prev_generation: NO_SEGMENT, prev_index: index, prev_term: term, ..self.next_header() };
        let active = self.create_segment(header)?;
        let commit = self.commit.max(index);
        self.hard_state_file.save(|slot| {
            slot.first_generation = header.generation;
            slot.active_generation = header.generation;
            slot.hard_state.commit = commit;
        })?;
        self.commit = commit;

        let dropped = {
            let mut shared = self.shared.index_mut();
            let mut new_index = Index::new((index, term));
            new_index.add_file(header.generation, Arc::clone(&active.file));
            // Take all files of the old index.
            std::mem::replace(&mut *shared, new_index).drop_before(u64::MAX)
        };
        self.active = active;
        dropped.into_iter().try_for_each(|file| self.spares.recycle(file))
    }

    /// Runs `operation` and makes any failure permanent. A failed call's effect is unknown, and a later successful sync
    /// proves nothing.
    fn poison_on_error<T>(
        &mut self,
        operation: impl FnOnce(&mut Self) -> Result<T, LogFailed>,
    ) -> Result<T, LogFailed> {
        assert!(!self.failed, "the process stops after a failed write or sync");
        let result = operation(self);
        self.failed = result.is_err();
        result
    }

    fn save_term_and_vote(&mut self, state: HardState) -> Result<(), LogFailed> {
        let before = self.hard_state_file.current().hard_state;
        assert!(state.term >= before.term, "the term never decreases");
        assert!(
            state.term > before.term || before.vote.is_none() || before.vote == state.vote,
            "at most one vote per term"
        );
        if state.term != before.term || state.vote != before.vote {
            let commit = self.commit;
            self.hard_state_file.save(|slot| slot.hard_state = HardState { commit, ..state })?;
        }
        Ok(())
    }

    /// Persists the commit index now, instead of with later entries that may never come.
    fn sync_commit(&mut self) -> Result<(), LogFailed> {
        let commit = self.commit.min(self.last());
        let saved_commit = self.hard_state_file.current().hard_state.commit;
        if saved_commit < commit {
            self.hard_state_file.save(|slot| slot.hard_state.commit = commit)?;
        }
        Ok(())
    }

    fn append(&mut self, entries: &[LogEntry], commit: LogIndex) -> Result<(), LogFailed> {
        let mut rest = entries;
        while !rest.is_empty() {
            let written = self.append_to_active(rest, commit)?;
            rest = &rest[written..];
            if !rest.is_empty() {
                self.roll(record::HEADER_LEN + record::ENTRY_HEADER_LEN + rest[0].data.len())?;
            }
        }
        Ok(())
    }

    fn assert_appendable(&self, entries: &[LogEntry]) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        let index = self.shared.index();
        assert!(first <= index.last().next(), "gap in the log: entry {first} follows {}", index.last());
        assert!(first > index.base().0, "entry {first} was compacted");
        assert!(first > self.commit.min(index.last()), "entry {first} would replace a committed one");
        let mut term = index.term(LogIndex(first.0 - 1)).expect("between base and last");
        drop(index);
        for (entry, expected) in entries.iter().zip(first.0..) {
            assert!(entry.index.0 == expected && entry.term >= term, "entries are consecutive");
            term = entry.term;
        }
    }

    fn assert_term_is_saved(&self, entries: &[LogEntry]) {
        let last = entries.last().map(|entry| entry.term);
        assert!(
            last <= Some(self.hard_state_file.current().hard_state.term),
            "an entry's term exceeds the HardState's"
        );
    }

    /// Writes as many entries as fit in the active segment, and returns their number.
    fn append_to_active(&mut self, entries: &[LogEntry], commit: LogIndex) -> Result<usize, LogFailed> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        let mut chain = self.active.chain;
        let mut taken = 0;
        let mut records = Vec::new();
        let mut prev_term = {
            let index = self.shared.index();
            index.term(LogIndex(entries[0].index.0 - 1)).expect("the index was checked to be in the log")
        };

        while taken < entries.len() {
            let rest = &entries[taken..];
            let start = buffer.len();
            let meta = Meta { commit, ..self.record_meta(rest[0].index, prev_term) };
            let (count, next_chain) =
                record::write_entries(&mut buffer, meta, rest, self.remaining_capacity() - start, chain);
            if count == 0 {
                break;
            }
            records.push(LocatedRecord {
                generation: self.active.header.generation,
                offset: self.active.end + start as u64,
                bytes: u32::try_from(buffer.len() - start).expect("fits a segment"),
                chain,
                first: rest[0].index,
                prev_term,
                terms: recover::term_runs(rest[..count].iter().map(|entry| entry.term)),
            });
            prev_term = rest[count - 1].term;
            taken += count;
            chain = next_chain;
        }

        if taken > 0 {
            self.write_and_sync(&mut buffer, chain)?;
            // Expose the entries to readers only now that they are durable.
            let mut index = self.shared.index_mut();
            for record in &records {
                index.append(record).expect("checked before it was written");
            }
        }
        self.buffer = buffer;
        self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        Ok(taken)
    }

    /// Writes and syncs a batch, along with the watermark for the previous one.
    ///
    /// A newly started page is padded with zeros. A partial write to an uncached page would make the kernel read it
    /// first while clients wait, and recycled files are often uncached. The padding fits, because a segment's size is a
    /// whole number of pages. `end` advances only past the records, so the next batch overwrites the padding.
    fn write_and_sync(&mut self, records: &mut Vec<u8>, chain: u32) -> Result<(), LogFailed> {
        debug_assert!(records.len() <= self.remaining_capacity(), "the records fit the active segment");
        if self.needs_watermark() {
            self.write_watermark_unsynced()?;
        }
        let active = &mut self.active;
        let length = records.len();
        let page_remainder = (active.end.next_multiple_of(PAGE as u64) - active.end) as usize;
        if length > page_remainder {
            records.resize(page_remainder + (length - page_remainder).next_multiple_of(PAGE), 0);
        }

        let write = self.io.write_at(&active.file.file, active.end, records);
        write.map_err(|source| active.failed("write", source))?;
        // A failed sync is never retried: the kernel may have dropped the pages, and would then report success.
        self.io.sync_data(&active.file.file).map_err(|source| active.failed("sync", source))?;

        active.end += length as u64;
        active.chain = chain;
        self.spares.record_appended(length as u64);
        Ok(())
    }

    /// Writes the watermark without syncing. Call before indexing the next batch, so that `last` matches `end`.
    fn write_watermark_unsynced(&mut self) -> Result<(), LogFailed> {
        let last = self.last();
        let active = &mut self.active;
        let watermark = SyncWatermark {
            generation: active.header.generation,
            counter: active.watermark.counter + 1,
            end: active.end,
            last,
            commit: self.commit,
            chain: active.chain,
        };
        let write = self.io.write_at(&active.file.file, watermark.offset(), &watermark.encode());
        write.map_err(|source| active.failed("write the sync watermark of", source))?;
        active.watermark = watermark;
        Ok(())
    }

    /// Starts a new segment, whose header records the synced end of the current one.
    ///
    /// The segment is enlarged if its first record, of `record_bytes`, needs that.
    fn roll(&mut self, record_bytes: usize) -> Result<(), LogFailed> {
        let mut header = self.next_header();
        header.size = header.size.max(RECORDS_OFFSET + record_bytes.next_multiple_of(PAGE) as u64);
        let active = self.create_segment(header)?;
        // This adds the new, still empty segment to the log.
        let commit = self.commit;
        self.hard_state_file.save(|slot| {
            slot.active_generation = header.generation;
            slot.hard_state.commit = commit;
        })?;
        self.shared.index_mut().add_file(header.generation, Arc::clone(&active.file));
        self.active = active;
        assert!(record_bytes <= self.remaining_capacity(), "a new segment holds its first record");
        Ok(())
    }

    /// Uses up a generation, and returns the header of a segment that follows the active one.
    fn next_header(&mut self) -> Header {
        let generation = self.next_generation;
        self.next_generation += 1;
        Header {
            log_id: self.active.header.log_id,
            generation,
            size: self.spares.next_size(),
            prev_generation: self.active.header.generation,
            prev_index: self.last(),
            prev_term: self.last_term(),
            prev_end: self.active.end,
            prev_chain: self.active.chain,
        }
    }

    /// Writes and syncs the head of a new segment, and sizes the next spare. The segment joins the log only when the
    /// caller saves its generation in the HardState file. After a crash before that, it counts as a free file.
    fn create_segment(&mut self, header: Header) -> Result<ActiveSegment<I>, LogFailed> {
        let file = self.spares.take_sized(header.size)?;
        let write = self.io.write_at(&file.file, 0, &header.encode_head());
        write.map_err(|source| LogFailed::new("write the header of", &file.name, source))?;
        self.io.sync_data(&file.file).map_err(|source| LogFailed::new("sync", &file.name, source))?;
        self.io.uncache(&file.file, 0..RECORDS_OFFSET);
        self.spares.size_next_after(header.size);
        // A new head holds the watermarks with counters 1 and 2, so the latest is 2.
        Ok(ActiveSegment {
            file,
            end: RECORDS_OFFSET,
            chain: header.initial_chain(),
            watermark: header.first_watermark(2),
            header,
        })
    }

    fn drop_before(&mut self, generation: u64) -> Result<(), LogFailed> {
        // Must be durable before a file is reused, or the log would appear to have lost its start.
        let commit = self.commit;
        self.hard_state_file.save(|slot| {
            slot.first_generation = generation;
            slot.hard_state.commit = commit;
        })?;
        let dropped = self.shared.index_mut().drop_before(generation);
        dropped.into_iter().try_for_each(|file| self.spares.recycle(file))
    }

    fn record_meta(&self, first: LogIndex, prev_term: Term) -> Meta {
        // A record has room only for the low half of the generation, its tag.
        Meta { generation: self.active.header.tag(), first, prev_term, commit: self.commit }
    }

    fn remaining_capacity(&self) -> usize {
        usize::try_from(self.active.header.size.saturating_sub(self.active.end)).expect("a segment fits memory")
    }

    fn last(&self) -> LogIndex {
        self.shared.index().last()
    }

    fn last_term(&self) -> Term {
        self.shared.index().last_term()
    }
}

impl<I: LogIo> ActiveSegment<I> {
    fn failed(&self, action: &'static str, source: std::io::Error) -> LogFailed {
        LogFailed::new(action, &self.file.name, source)
    }
}
