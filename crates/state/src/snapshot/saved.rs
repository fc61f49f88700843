//! Snapshot files, with the padding and trailing digest that etcd's tools expect.
//!
//! ```text
//! snapshot, zeros, 8 magic, u64 length of the snapshot, SHA-256 of all preceding bytes
//! ```
//!
//! The data before the digest is a multiple of 512 bytes, so the file size alone shows whether the digest is present.

use ring::digest::{Context, SHA256};

use super::{
    Checker, Records, SnapshotMeta,
    format::{InvalidSnapshot, u64_at},
};

const MAGIC: &[u8; 8] = b"CNCLVEND";
const ALIGNMENT: u64 = 512;
const DIGEST: usize = 32;
/// Size of the trailer: magic, length and digest.
pub const SAVED_TAIL_BYTES: usize = 16 + DIGEST;

/// Maximum size of padding and trailer.
const END_BYTES: usize = ALIGNMENT as usize - 1 + SAVED_TAIL_BYTES;

/// Computes a file's trailer from the streamed snapshot.
pub struct TrailerBuilder {
    digest: Context,
    bytes: u64,
}

impl Default for TrailerBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl TrailerBuilder {
    #[must_use]
    pub fn new() -> Self {
        Self { digest: Context::new(&SHA256), bytes: 0 }
    }

    /// Adds the next bytes of the snapshot.
    pub fn pass(&mut self, snapshot: &[u8]) {
        self.digest.update(snapshot);
        self.bytes += snapshot.len() as u64;
    }

    /// Returns the padding and trailer.
    #[must_use]
    pub fn end(mut self) -> Vec<u8> {
        let unpadded = self.bytes + 16;
        let zeros = unpadded.next_multiple_of(ALIGNMENT) - unpadded;
        let mut end = vec![0; usize::try_from(zeros).expect("less than the alignment")];
        end.extend_from_slice(MAGIC);
        end.extend_from_slice(&self.bytes.to_le_bytes());
        self.digest.update(&end);
        end.extend_from_slice(self.digest.finish().as_ref());
        end
    }
}

/// Validates every byte of a snapshot file. Its records are valid only once [`SavedValidator::finish`] succeeds.
pub struct SavedValidator {
    checker: Checker,
    digest: Context,
    /// Bytes of the snapshot that have not arrived yet.
    snapshot: u64,
    padding: u64,
    tail: Vec<u8>,
}

impl SavedValidator {
    /// Creates a validator from a file's length and last bytes.
    ///
    /// # Errors
    /// Fails if the trailer is invalid.
    pub fn new(length: u64, tail: &[u8; SAVED_TAIL_BYTES]) -> Result<Self, InvalidSnapshot> {
        if !tail.starts_with(MAGIC) {
            return Err(InvalidSnapshot::NotOne);
        }
        let snapshot = u64_at(tail, 8);
        let end = SAVED_TAIL_BYTES as u64;
        let padding =
            length.checked_sub(end).and_then(|rest| rest.checked_sub(snapshot)).ok_or(InvalidSnapshot::End)?;
        if padding >= ALIGNMENT || !(length - DIGEST as u64).is_multiple_of(ALIGNMENT) {
            return Err(InvalidSnapshot::End);
        }
        Ok(Self { checker: Checker::new(), digest: Context::new(&SHA256), snapshot, padding, tail: Vec::new() })
    }

    /// Returns the snapshot's length according to the trailer.
    #[must_use]
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshot
    }

    /// # Errors
    /// Fails permanently if the data is invalid.
    pub fn push(&mut self, mut bytes: &[u8], each: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        let mut take = |remaining: &mut u64| {
            let count = usize::try_from(*remaining).unwrap_or(usize::MAX).min(bytes.len());
            *remaining -= count as u64;
            let (taken, rest) = bytes.split_at(count);
            bytes = rest;
            taken
        };
        let snapshot = take(&mut self.snapshot);
        let padding = take(&mut self.padding);
        self.checker.push(snapshot, each)?;
        self.digest.update(snapshot);
        self.digest.update(padding);
        if padding.iter().any(|byte| *byte != 0) || self.tail.len() + bytes.len() > SAVED_TAIL_BYTES {
            return Err(InvalidSnapshot::End);
        }
        self.tail.extend_from_slice(bytes);
        Ok(())
    }

    /// Returns the snapshot's metadata.
    ///
    /// # Errors
    /// Fails if the file is incomplete or corrupt.
    pub fn finish(mut self) -> Result<SnapshotMeta, InvalidSnapshot> {
        if self.tail.len() < SAVED_TAIL_BYTES || !self.checker.is_complete() {
            return Err(InvalidSnapshot::Short);
        }
        self.digest.update(&self.tail[..16]);
        if self.digest.finish().as_ref() != &self.tail[16..] {
            return Err(InvalidSnapshot::End);
        }
        self.checker.meta().cloned().ok_or(InvalidSnapshot::Short)
    }
}

/// Validates a streamed snapshot file of unknown length. Only the trailer gives the snapshot's length, so bytes that
/// may be padding or trailer are held back.
pub struct StreamValidator {
    saved: SavedValidator,
    held: Vec<u8>,
    bytes: u64,
}

impl Default for StreamValidator {
    fn default() -> Self {
        Self::new()
    }
}

impl StreamValidator {
    #[must_use]
    pub fn new() -> Self {
        // Until the trailer is known, all bytes not held back belong to the snapshot.
        let saved = SavedValidator {
            checker: Checker::new(),
            digest: Context::new(&SHA256),
            snapshot: u64::MAX,
            padding: 0,
            tail: Vec::new(),
        };
        Self { saved, held: Vec::new(), bytes: 0 }
    }

    /// # Errors
    /// Fails permanently if the data is invalid.
    pub fn push(&mut self, bytes: &[u8], each: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        self.bytes += bytes.len() as u64;
        self.held.extend_from_slice(bytes);
        let ready = self.held.len().saturating_sub(END_BYTES);
        self.saved.push(&self.held[..ready], each)?;
        self.held.drain(..ready);
        Ok(())
    }

    /// Returns the snapshot's metadata.
    ///
    /// # Errors
    /// Fails if the stream was incomplete or corrupt.
    pub fn finish(mut self, each: &mut dyn FnMut(Records)) -> Result<SnapshotMeta, InvalidSnapshot> {
        let tail = self.held.last_chunk().ok_or(InvalidSnapshot::Short)?;
        let end = SavedValidator::new(self.bytes, tail).map_err(|reason| match reason {
            // The header was valid, so the file is truncated.
            InvalidSnapshot::NotOne if self.saved.checker.meta().is_some() => InvalidSnapshot::Short,
            reason => reason,
        })?;
        let passed = self.bytes - self.held.len() as u64;
        self.saved.snapshot = end.snapshot.checked_sub(passed).ok_or(InvalidSnapshot::End)?;
        self.saved.padding = end.padding;
        self.saved.push(&self.held, each)?;
        self.saved.finish()
    }
}
