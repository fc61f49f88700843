//! Preallocates and recycles segment files. The Raft log is a series of *segments*, and appends to the *active* one. A
//! *spare* is a file that is ready to become the next segment.
//!
//! Appends overwrite bytes that already exist, so a sync need not update the file's length or block map. A recycled
//! file is ready as is. A new file is zero-filled in chunks while the active segment fills, so that no *batch* (the
//! entries of one sync) waits for a whole file. While batches are large, chunks are allocated without being written:
//! zeros would double the bytes written, and updating the block map adds little to the sync of a large batch.
//!
//! The first segment is small, and each one doubles up to the configured size, so that a short log takes little space.
//!
//! A full disk during zero-filling stops the log only when the file is needed and no ballast is left. The *ballast* is
//! reserved disk space, which [`LogIo::release_reserve`] releases. A *sync* that fails for lack of space is as fatal as any
//! other, because data was written before it.

use std::{collections::VecDeque, io, ops::Range, sync::Arc};

use conclave_storage::fs::LogIo;

use super::{failure::LogFailed, index::SegmentFile, segment};

/// Zeros are written in chunks of this size at the rate the log grows, so the file is ready when the current segment is
/// full.
const CHUNK_BYTES: u64 = 1024 * 1024;

/// Maximum spare files; any more are deleted. Steady writing needs one, and the second absorbs a truncation that frees
/// two segments.
const MAX_SPARES: usize = 2;

pub(super) const FIRST_SEGMENT_BYTES: u64 = 4 << 20;

/// The average batch size from which new files are allocated instead of zero-filled.
const LARGE_BATCH_BYTES: u64 = 4 << 10;

pub(super) struct Spares<I: LogIo> {
    io: Arc<I>,
    max_size: u64,
    /// The size of the next segment.
    size: u64,
    /// The bytes of the next file to prepare for each appended byte: 2 while segments double, and then 1.
    fill_rate: u64,
    /// A moving average of the bytes per sync.
    mean_batch_bytes: u64,
    /// Oldest first; each has at least `size` bytes.
    ready: VecDeque<Arc<SegmentFile<I::File>>>,
    /// The file being zero-filled, and its length so far.
    partial: Option<(SegmentFile<I::File>, u64)>,
    next_file_number: u64,
    /// How many more bytes of the next file should exist by now. Each appended byte adds `fill_rate`, so that the file
    /// is complete when the active segment is full.
    due_bytes: u64,
}

impl<I: LogIo> Spares<I> {
    pub(super) fn new(io: Arc<I>, size: u64, next_file_number: u64) -> Self {
        Self {
            io,
            size,
            max_size: size,
            fill_rate: 1,
            mean_batch_bytes: 0,
            ready: VecDeque::new(),
            partial: None,
            next_file_number,
            due_bytes: 0,
        }
    }

    pub(super) fn next_size(&self) -> u64 {
        self.size
    }

    /// Sizes the next segment for an active one of `active_size` bytes. Until the first call, files get `max_size`.
    ///
    /// The writer calls this at open, before it recycles any file, and after taking each file. While segments grow,
    /// `recycle` keeps at most the one file that is taken next, so raising `size` leaves no short file in `ready`.
    pub(super) fn size_next_after(&mut self, active_size: u64) {
        self.size = (2 * active_size).max(FIRST_SEGMENT_BYTES).min(self.max_size);
        self.fill_rate = if self.size > active_size { 2 } else { 1 };
    }

    /// Keeps an unused segment file as a spare, or deletes it.
    pub(super) fn recycle(&mut self, file: Arc<SegmentFile<I::File>>) -> Result<(), LogFailed> {
        let len = self.io.len(&file.file).map_err(|source| LogFailed::new("measure", &file.name, source))?;
        // While segments still grow, only the next file is of use: a second would be too small once the size has doubled.
        let max_spares = if self.size == self.max_size {
            MAX_SPARES
        } else if self.partial.is_some() {
            0
        } else {
            1
        };
        if len == self.size && self.ready.len() < max_spares {
            self.ready.push_back(file);
            return Ok(());
        }
        // The deletion need not be durable: after a crash the file, possibly shorter, would still be unused.
        self.io.unlink(&file.name).map_err(|source| LogFailed::new("remove", &file.name, source))
    }

    /// Records a batch that was appended to the log. It gets a weight of 1/8 in the moving average.
    pub(super) fn record_appended(&mut self, bytes: u64) {
        self.mean_batch_bytes = (7 * self.mean_batch_bytes + bytes) / 8;
        if self.ready.is_empty() {
            self.due_bytes += bytes * self.fill_rate;
        }
    }

    /// Adds a chunk to the next file if one is due. Ignores a full disk, since nothing needs the spare yet.
    pub(super) fn prepare(&mut self) -> Result<(), LogFailed> {
        if !self.ready.is_empty() {
            self.due_bytes = 0;
            return Ok(());
        }
        let chunk_bytes = CHUNK_BYTES.min(self.size);
        if self.due_bytes >= chunk_bytes {
            self.due_bytes -= chunk_bytes;
            match self.add_chunk() {
                Err(failed) if failed.is_full() => {}
                filled => filled?,
            }
        }
        Ok(())
    }

    /// Returns a full-size file, zero-filling it now if necessary.
    pub(super) fn take(&mut self) -> Result<Arc<SegmentFile<I::File>>, LogFailed> {
        while self.ready.is_empty() {
            if let Err(failed) = self.add_chunk() {
                self.release_ballast_or_fail(failed)?;
            }
        }
        self.due_bytes = 0;
        Ok(self.ready.pop_front().expect("the loop above ended"))
    }

    /// As [`Spares::take`], extended to `size` bytes if that is more than the usual size.
    pub(super) fn take_sized(&mut self, size: u64) -> Result<Arc<SegmentFile<I::File>>, LogFailed> {
        let file = self.take()?;
        let mut filled = self.size;
        while filled < size {
            let end = size.min(filled + CHUNK_BYTES);
            let written = self.extend(&file.file, filled..end);
            match written.map_err(|source| LogFailed::new("fill", &file.name, source)) {
                Ok(_) => filled = end,
                Err(failed) => self.release_ballast_or_fail(failed)?,
            }
        }

        if size > self.size {
            // The length must be durable before a header states it: recovery ignores a header that exceeds its file.
            self.io.sync_data(&file.file).map_err(|source| LogFailed::new("sync", &file.name, source))?;
        }
        Ok(file)
    }

    /// If the disk is full, releases ballast so that the caller can retry. Returns `failed` if it has another cause,
    /// or if no ballast is left.
    fn release_ballast_or_fail(&self, failed: LogFailed) -> Result<(), LogFailed> {
        if !failed.is_full() {
            return Err(failed);
        }
        let has_freed_space = self.io.release_reserve();
        if has_freed_space { Ok(()) } else { Err(failed) }
    }

    /// Adds one chunk to the next file, which is ready after its last chunk.
    fn add_chunk(&mut self) -> Result<(), LogFailed> {
        let (file, filled) = match self.partial.take() {
            Some(partial) => partial,
            None => (self.create()?, 0),
        };
        let end = filled + CHUNK_BYTES.min(self.size - filled);
        let is_last_chunk = end == self.size;
        let zeroed = match self.extend(&file.file, filled..end) {
            Ok(zeroed) => zeroed,
            Err(source) => {
                // Keep the file, so that this chunk can be retried.
                let failed = LogFailed::new("fill", &file.name, source);
                self.partial = Some((file, filled));
                return Err(failed);
            }
        };

        // Sync each chunk of zeros. One sync of the whole file would stall the log's own syncs.
        if zeroed || is_last_chunk {
            self.io.sync_data(&file.file).map_err(|source| LogFailed::new("sync", &file.name, source))?;
            // The zeros are cached in large pages, each of which a small write would mark dirty as a whole.
            self.io.uncache(&file.file, filled..end);
        }

        if is_last_chunk {
            self.ready.push_back(Arc::new(file));
        } else {
            self.partial = Some((file, end));
        }
        Ok(())
    }

    /// Extends the file over one chunk. Returns whether that took writing zeros.
    fn extend(&self, file: &I::File, chunk: Range<u64>) -> io::Result<bool> {
        if self.mean_batch_bytes >= LARGE_BATCH_BYTES {
            let is_allocated = self.io.allocate(file, chunk.clone())?;
            if is_allocated {
                return Ok(false);
            }
        }
        let zeros = vec![0; usize::try_from(chunk.end - chunk.start).expect("a chunk fits memory")];
        self.io.write_at(file, chunk.start, &zeros).map(|()| true)
    }

    fn create(&mut self) -> Result<SegmentFile<I::File>, LogFailed> {
        let number = self.next_file_number;
        self.next_file_number += 1;
        let name = segment::file_name(number);
        let file = self.io.create(&name).map_err(|source| LogFailed::new("create", &name, source))?;
        self.io.sync_dir().map_err(|source| LogFailed::new("sync the directory of", &name, source))?;
        Ok(SegmentFile { file, name })
    }
}
