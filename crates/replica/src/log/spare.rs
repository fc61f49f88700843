//! Preallocates and recycles segment files.
//!
//! A segment overwrites existing bytes, so a sync need not update the file's length or extents. A recycled file is
//! ready as is. A new one is zero-filled in chunks while the current segment fills, so no batch waits for all of it.
//!
//! A full disk during zero-filling stops the log only when the file is needed and no ballast is left
//! ([`LogIo::free_space`]). A *sync* that fails for lack of space is as fatal as any other, because data was written
//! before it.

use std::{collections::VecDeque, sync::Arc};

use conclave_storage::fs::LogIo;

use super::{failure::LogFailed, index::SegmentFile, segment};

/// Zeros are written in chunks of this size at the rate the log grows, so the file is ready when the current segment is
/// full.
const CHUNK: u64 = 1024 * 1024;

/// Maximum spare files; any more are deleted. Steady writing needs one, and the second absorbs a truncation that frees
/// two segments.
const KEEP: usize = 2;

pub(super) struct Spares<I: LogIo> {
    io: Arc<I>,
    size: u64,
    /// Oldest first; each has at least `size` bytes.
    ready: VecDeque<Arc<SegmentFile<I::File>>>,
    /// The file being zero-filled, and its length so far.
    partial: Option<(SegmentFile<I::File>, u64)>,
    next_slot: u64,
    /// Bytes appended to the log that are not yet matched by zeros.
    unzeroed_bytes: u64,
}

impl<I: LogIo> Spares<I> {
    pub(super) fn new(io: Arc<I>, size: u64, next_slot: u64) -> Self {
        Self { io, size, ready: VecDeque::new(), partial: None, next_slot, unzeroed_bytes: 0 }
    }

    /// Keeps an unused segment file as a spare, or deletes it.
    pub(super) fn recycle(&mut self, file: Arc<SegmentFile<I::File>>) -> Result<(), LogFailed> {
        let len = self.io.len(&file.file).map_err(|source| LogFailed::new("measure", &file.name, source))?;
        if len == self.size && self.ready.len() < KEEP {
            self.ready.push_back(file);
            return Ok(());
        }
        // The deletion need not be durable: after a crash the file, possibly shorter, would still be unused.
        self.io.unlink(&file.name).map_err(|source| LogFailed::new("remove", &file.name, source))
    }

    /// Records bytes appended to the log.
    pub(super) fn record_appended(&mut self, bytes: u64) {
        if self.ready.is_empty() {
            self.unzeroed_bytes += bytes;
        }
    }

    /// Writes one chunk of zeros if it is due. Ignores a full disk, since nothing needs the spare yet.
    pub(super) fn prepare(&mut self) -> Result<(), LogFailed> {
        if !self.ready.is_empty() {
            self.unzeroed_bytes = 0;
            return Ok(());
        }
        if self.unzeroed_bytes >= CHUNK.min(self.size) {
            self.unzeroed_bytes -= CHUNK.min(self.size);
            match self.fill() {
                Err(failed) if failed.is_full() => {}
                filled => filled?,
            }
        }
        Ok(())
    }

    /// Returns a full-size file, zero-filling it now if necessary.
    pub(super) fn take(&mut self) -> Result<Arc<SegmentFile<I::File>>, LogFailed> {
        while self.ready.is_empty() {
            match self.fill() {
                Err(failed) if failed.is_full() && self.io.free_space() => {}
                filled => filled?,
            }
        }
        self.unzeroed_bytes = 0;
        Ok(self.ready.pop_front().expect("the loop above ended"))
    }

    /// As [`Spares::take`], extended to `size` bytes if that is more than the usual size.
    pub(super) fn take_sized(&mut self, size: u64) -> Result<Arc<SegmentFile<I::File>>, LogFailed> {
        let file = self.take()?;
        let mut filled = self.size;
        while filled < size {
            let zeros = vec![0; usize::try_from(CHUNK.min(size - filled)).expect("a chunk fits memory")];
            let written = self.io.write_at(&file.file, filled, &zeros);
            match written.map_err(|source| LogFailed::new("fill", &file.name, source)) {
                Ok(()) => filled += zeros.len() as u64,
                Err(failed) if failed.is_full() && self.io.free_space() => {}
                Err(failed) => return Err(failed),
            }
        }
        if size > self.size {
            // The length must be durable before a header states it: recovery ignores a header that exceeds its file.
            self.io.sync_data(&file.file).map_err(|source| LogFailed::new("sync", &file.name, source))?;
        }
        Ok(file)
    }

    fn fill(&mut self) -> Result<(), LogFailed> {
        let (file, filled) = match self.partial.take() {
            Some(partial) => partial,
            None => (self.create()?, 0),
        };
        let chunk = CHUNK.min(self.size - filled);
        let zeros = vec![0; usize::try_from(chunk).expect("a chunk fits memory")];
        if let Err(source) = self.io.write_at(&file.file, filled, &zeros) {
            // Keep the file, so that this chunk can be retried.
            let failed = LogFailed::new("fill", &file.name, source);
            self.partial = Some((file, filled));
            return Err(failed);
        }
        // Sync each chunk. One sync of the whole file would stall the log's own syncs.
        self.io.sync_data(&file.file).map_err(|source| LogFailed::new("sync", &file.name, source))?;
        if filled + chunk == self.size {
            self.ready.push_back(Arc::new(file));
        } else {
            self.partial = Some((file, filled + chunk));
        }
        Ok(())
    }

    fn create(&mut self) -> Result<SegmentFile<I::File>, LogFailed> {
        let slot = self.next_slot;
        self.next_slot += 1;
        let name = segment::file_name(slot);
        let file = self.io.create(&name).map_err(|source| LogFailed::new("create", &name, source))?;
        self.io.sync_dir().map_err(|source| LogFailed::new("sync the directory of", &name, source))?;
        Ok(SegmentFile { file, name })
    }
}
