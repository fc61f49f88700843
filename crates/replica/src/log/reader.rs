//! Reads durable entries from any thread, concurrently with the writer.
//!
//! Raft caches unapplied entries itself. This reader serves lagging followers, and the replay above the flushed applied
//! index at start-up.
//!
//! A read proceeds one *extent* at a time: a short run of records with consecutive entries in one segment file. It
//! finds the extent in the in-memory index, releases the lock, and then reads the file and verifies the checksums.
//!
//! The writer may meanwhile truncate the log, and delete or reuse that file. A failed read or a wrong checksum is
//! therefore an error only if the index still lists the extent afterwards.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, Term},
};

use super::{
    entry::{EntryKind, LogEntry},
    failure::{Damage, LogFailed, ReadError},
    index::{Index, LocatedExtent},
    record::{self, Parsed},
    segment,
};

/// State shared by the writer and readers. The lock is never held during a file operation.
pub(super) struct Shared<I: LogIo> {
    pub(super) io: Arc<I>,
    index: RwLock<Index<I::File>>,
    /// The entries that an administrator has marked to be read as empty (`skip`).
    skipped: Vec<(LogIndex, Term)>,
}

impl<I: LogIo> Shared<I> {
    pub(super) fn new(io: Arc<I>, index: Index<I::File>, skipped: Vec<(LogIndex, Term)>) -> Self {
        Self { io, index: RwLock::new(index), skipped }
    }

    /// Ignores lock poisoning, since a panic stops the process anyway.
    pub(super) fn index(&self) -> RwLockReadGuard<'_, Index<I::File>> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn index_mut(&self) -> RwLockWriteGuard<'_, Index<I::File>> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle for reading; cheap to clone.
pub struct LogReader<I: LogIo> {
    shared: Arc<Shared<I>>,
}

impl<I: LogIo> Clone for LogReader<I> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<I: LogIo> LogReader<I> {
    pub(super) fn new(shared: Arc<Shared<I>>) -> Self {
        Self { shared }
    }

    /// First index that can be read; one above [`LogReader::last_index`] while the log is empty.
    #[must_use]
    pub fn first_index(&self) -> LogIndex {
        self.shared.index().first()
    }

    /// Last index on disk.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.shared.index().last()
    }

    /// Returns an entry's term from memory. Also works for the entry before the first.
    #[must_use]
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        self.shared.index().term(index)
    }

    /// Returns the log bytes from `index` on, which a restart would replay. Accurate to about 16 KiB.
    #[must_use]
    pub fn bytes_from(&self, index: LogIndex) -> u64 {
        self.shared.index().bytes_from(index)
    }

    /// Reads entries in `from..to`, up to `max_bytes` of data but at least one entry.
    ///
    /// # Errors
    /// [`ReadError::Truncated`] or [`ReadError::Unavailable`] if the log lacks part of the range. Other errors are
    /// fatal.
    pub fn read(&self, from: LogIndex, to: LogIndex, max_bytes: u64) -> Result<Vec<LogEntry>, ReadError> {
        let mut out: Vec<LogEntry> = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        while next < to {
            let located = self.find(next, to)?;
            let Some(entries) = self.load(&located)? else {
                // Truncated or replaced during the read. Repeat the lookup to find out which.
                continue;
            };
            for entry in entries {
                // An extent is read whole. Its entries from `located.end` on were replaced by a later record.
                if entry.index < next || entry.index >= located.end || entry.index >= to {
                    continue;
                }
                bytes += entry.data.len() as u64;
                if bytes > max_bytes && !out.is_empty() {
                    return Ok(out);
                }
                out.push(entry);
            }
            let reached = out.last().map(|entry| entry.index.next());
            assert!(reached > Some(next), "an extent matches the index");
            next = reached.expect("checked above");
        }
        Ok(out)
    }

    fn find(&self, next: LogIndex, to: LogIndex) -> Result<LocatedExtent<I::File>, ReadError> {
        let index = self.shared.index();
        if next < index.first() {
            return Err(ReadError::Truncated);
        }
        if to > index.last().next() {
            return Err(ReadError::Unavailable);
        }
        index.find(next).ok_or(ReadError::Unavailable)
    }

    /// Reads an extent and verifies it, since corruption can occur after start-up. Returns `None` if the file has been
    /// removed or reused.
    fn load(&self, located: &LocatedExtent<I::File>) -> Result<Option<Vec<LogEntry>>, ReadError> {
        let extent = &located.extent;
        let mut buf = vec![0; extent.bytes as usize];
        if let Err(source) = self.shared.io.read_at(&located.file.file, extent.offset, &mut buf) {
            // A file being deleted shrinks even for readers that have it open.
            return self.fail_if_still_in_log(located, |_| LogFailed::new("read", &located.file.name, source).into());
        }

        let buf = Bytes::from(buf);
        let mut entries = Vec::new();
        let mut offset = 0;
        // Each record's checksum, its *chain*, also covers the chain of the record before it.
        let mut chain = extent.chain;
        while offset < buf.len() {
            let rest = &buf[offset..];
            let Parsed::Record(record) = record::parse(rest, segment::tag(extent.generation), rest.len(), chain) else {
                let corrupt = |index: &Index<_>| ReadError::Corrupt(Box::new(index.corruption(extent, Damage::Record)));
                return self.fail_if_still_in_log(located, corrupt);
            };
            entries.extend(record.entries(&buf, offset));
            chain = record.chain;
            offset += record.len;
        }

        // An entry that an administrator marked as skipped reads as an empty one.
        for entry in entries.iter_mut().filter(|entry| self.shared.skipped.contains(&(entry.index, entry.term))) {
            entry.kind = EntryKind::Normal;
            entry.data = Bytes::new();
        }
        Ok(Some(entries))
    }

    /// Returns the error only if the extent is still part of the log.
    fn fail_if_still_in_log(
        &self,
        located: &LocatedExtent<I::File>,
        error: impl FnOnce(&Index<I::File>) -> ReadError,
    ) -> Result<Option<Vec<LogEntry>>, ReadError> {
        let index = self.shared.index();
        let current = index.find(located.extent.first).map(|current| current.extent);
        let is_still_in_log = current.is_some_and(|current| {
            current.generation == located.extent.generation && current.offset == located.extent.offset
        });
        if is_still_in_log { Err(error(&index)) } else { Ok(None) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{HardState, LogBatch, LogOptions, LogStore};
    use conclave_storage::fs::RealIo;

    #[test]
    fn a_shrunken_file_fails_only_while_it_is_part_of_the_log() {
        let dir = tempfile::tempdir().expect("create a directory");
        let options = LogOptions { segment_bytes: LogOptions::MIN_SEGMENT_BYTES, log_id: 1, must_exist: false };
        let (mut store, _) = LogStore::open(RealIo::new(dir.path()), options).expect("a log");
        let entry =
            LogEntry { index: LogIndex(1), term: Term(1), kind: EntryKind::Normal, data: Bytes::from_static(b"data") };
        let hard_state = Some(HardState { term: Term(1), ..HardState::default() });
        let batch = LogBatch { hard_state, entries: vec![entry], ..LogBatch::default() };
        assert_eq!(store.persist(&batch).expect("written").last_index(), LogIndex(1));
        let reader = store.reader();
        let located = reader.find(LogIndex(1), LogIndex(2)).expect("it is there");
        located.file.file.set_len(0).expect("shorter");
        assert!(matches!(reader.load(&located), Err(ReadError::Failed(_))));
        store.reset(LogIndex(5), Term(1)).expect("the log was restarted");
        assert!(matches!(reader.load(&located), Ok(None)));
    }
}
