//! Snapshot files, with the padding and trailing digest that etcd's tools expect.
//!
//! ```text
//! file    = snapshot | padding of zeros | trailer
//! trailer = magic (8 bytes) | length of the snapshot (u64, little endian) | SHA-256 of all preceding bytes
//! ```
//!
//! The data before the digest is a multiple of 512 bytes, so the file size alone shows whether the digest is present.

use ring::digest::{Context, Digest, SHA256};

use super::{
    Checker, Records, SnapshotMeta,
    format::{InvalidSnapshot, u64_at},
};

const MAGIC: &[u8; 8] = b"CNCLVEND";
const ALIGNMENT: u64 = 512;
const DIGEST_BYTES: usize = 32;
const MAGIC_AND_LENGTH_BYTES: usize = 16;
/// Size of the trailer: magic, length and digest.
pub const SAVED_TAIL_BYTES: usize = MAGIC_AND_LENGTH_BYTES + DIGEST_BYTES;

/// Maximum size of padding and trailer.
const MAX_PADDED_TRAILER_BYTES: usize = ALIGNMENT as usize - 1 + SAVED_TAIL_BYTES;

/// Computes a file's trailer from the streamed snapshot.
pub struct TrailerBuilder {
    digest: Context,
    /// The number of bytes so far.
    length: u64,
}

impl Default for TrailerBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl TrailerBuilder {
    #[must_use]
    pub fn new() -> Self {
        Self { digest: Context::new(&SHA256), length: 0 }
    }

    /// Adds the next bytes of the snapshot.
    pub fn pass(&mut self, snapshot: &[u8]) {
        self.digest.update(snapshot);
        self.length += snapshot.len() as u64;
    }

    /// Returns the padding and trailer.
    #[must_use]
    pub fn end(mut self) -> Vec<u8> {
        let unpadded = self.length + MAGIC_AND_LENGTH_BYTES as u64;
        let zeros = unpadded.next_multiple_of(ALIGNMENT) - unpadded;
        let mut end = vec![0; usize::try_from(zeros).expect("less than the alignment")];
        end.extend_from_slice(MAGIC);
        end.extend_from_slice(&self.length.to_le_bytes());
        self.digest.update(&end);
        end.extend_from_slice(self.digest.finish().as_ref());
        end
    }
}

/// Validates every byte of a snapshot file. Its records are valid only once [`SavedValidator::finish`] succeeds.
pub struct SavedValidator {
    /// Validates and decodes the snapshot itself.
    checker: Checker,
    digest: Context,
    /// Bytes of the snapshot that have not arrived yet.
    snapshot_remaining: u64,
    padding_remaining: u64,
    /// The padding so far. It is hashed last, so that `digest` covers only the snapshot until then.
    padding: Vec<u8>,
    trailer: Vec<u8>,
}

impl SavedValidator {
    /// Creates a validator from a file's length and last bytes.
    ///
    /// # Errors
    /// Fails if the trailer is invalid.
    pub fn new(length: u64, trailer: &[u8; SAVED_TAIL_BYTES]) -> Result<Self, InvalidSnapshot> {
        if !trailer.starts_with(MAGIC) {
            return Err(InvalidSnapshot::NotASnapshot);
        }

        let snapshot_remaining = u64_at(trailer, MAGIC.len());
        let trailer_bytes = SAVED_TAIL_BYTES as u64;
        let padding_remaining = length
            .checked_sub(trailer_bytes)
            .and_then(|rest| rest.checked_sub(snapshot_remaining))
            .ok_or(InvalidSnapshot::End)?;
        if padding_remaining >= ALIGNMENT || !(length - DIGEST_BYTES as u64).is_multiple_of(ALIGNMENT) {
            return Err(InvalidSnapshot::End);
        }
        Ok(Self {
            checker: Checker::new(),
            digest: Context::new(&SHA256),
            snapshot_remaining,
            padding_remaining,
            padding: Vec::new(),
            trailer: Vec::new(),
        })
    }

    /// Returns the SHA-256 of the bytes so far, without padding and trailer.
    #[must_use]
    pub fn snapshot_digest(&self) -> Digest {
        self.digest.clone().finish()
    }

    /// Takes the file's next bytes, and calls `on_block` with the records of each block that has been checked.
    ///
    /// # Errors
    /// Fails permanently if the data is invalid.
    pub fn push(&mut self, bytes: &[u8], on_block: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        let (snapshot, rest) = take_section(bytes, &mut self.snapshot_remaining);
        let (padding, trailer) = take_section(rest, &mut self.padding_remaining);

        self.checker.push(snapshot, on_block)?;
        self.digest.update(snapshot);
        self.padding.extend_from_slice(padding);
        if padding.iter().any(|byte| *byte != 0) || self.trailer.len() + trailer.len() > SAVED_TAIL_BYTES {
            return Err(InvalidSnapshot::End);
        }
        self.trailer.extend_from_slice(trailer);
        Ok(())
    }

    /// Returns the snapshot's metadata.
    ///
    /// # Errors
    /// Fails if the file is incomplete or corrupt.
    pub fn finish(self) -> Result<SnapshotMeta, InvalidSnapshot> {
        self.finish_with_digest().map(|(meta, _)| meta)
    }

    fn finish_with_digest(mut self) -> Result<(SnapshotMeta, Digest), InvalidSnapshot> {
        if self.trailer.len() < SAVED_TAIL_BYTES || !self.checker.is_complete() {
            return Err(InvalidSnapshot::Short);
        }

        let (magic_and_length, stored_digest) = self.trailer.split_at(MAGIC_AND_LENGTH_BYTES);
        self.digest.update(&self.padding);
        self.digest.update(magic_and_length);
        if self.digest.clone().finish().as_ref() != stored_digest {
            return Err(InvalidSnapshot::End);
        }

        self.digest.update(stored_digest);
        Ok((self.checker.meta().cloned().ok_or(InvalidSnapshot::Short)?, self.digest.finish()))
    }
}

/// Splits `bytes` at the end of a section that still lacks `remaining` bytes, and deducts the first part from that
/// count.
fn take_section<'a>(bytes: &'a [u8], remaining: &mut u64) -> (&'a [u8], &'a [u8]) {
    let count = usize::try_from(*remaining).unwrap_or(usize::MAX).min(bytes.len());
    *remaining -= count as u64;
    bytes.split_at(count)
}

/// Validates a streamed snapshot file of unknown length. Only the trailer gives the snapshot's length, so bytes that
/// may be padding or trailer are held back.
pub struct StreamValidator {
    saved: SavedValidator,
    held_back: Vec<u8>,
    /// The number of bytes so far.
    length: u64,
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
            snapshot_remaining: u64::MAX,
            padding_remaining: 0,
            padding: Vec::new(),
            trailer: Vec::new(),
        };
        Self { saved, held_back: Vec::new(), length: 0 }
    }

    /// Takes the file's next bytes, and calls `on_block` with the records of each block that has been checked.
    ///
    /// # Errors
    /// Fails permanently if the data is invalid.
    pub fn push(&mut self, bytes: &[u8], on_block: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        self.length += bytes.len() as u64;
        let (ready, end) = bytes.split_at(bytes.len().saturating_sub(MAX_PADDED_TRAILER_BYTES));
        let released = (self.held_back.len() + end.len()).saturating_sub(MAX_PADDED_TRAILER_BYTES);
        self.saved.push(&self.held_back[..released], on_block)?;
        self.saved.push(ready, on_block)?;

        self.held_back.drain(..released);
        self.held_back.extend_from_slice(end);
        Ok(())
    }

    /// Returns the snapshot's metadata, and the SHA-256 of the whole file.
    ///
    /// # Errors
    /// Fails if the stream was incomplete or corrupt.
    pub fn finish(mut self, on_block: &mut dyn FnMut(Records)) -> Result<(SnapshotMeta, Digest), InvalidSnapshot> {
        let trailer = self.held_back.last_chunk().ok_or(InvalidSnapshot::Short)?;
        let whole_file = SavedValidator::new(self.length, trailer).map_err(|reason| match reason {
            // The trailer's magic is missing although the snapshot's header was valid, so the file is truncated.
            InvalidSnapshot::NotASnapshot if self.saved.checker.meta().is_some() => InvalidSnapshot::Short,
            reason => reason,
        })?;

        // The lengths are known now, so the held-back bytes can be validated too.
        let validated_bytes = self.length - self.held_back.len() as u64;
        self.saved.snapshot_remaining =
            whole_file.snapshot_remaining.checked_sub(validated_bytes).ok_or(InvalidSnapshot::End)?;
        self.saved.padding_remaining = whole_file.padding_remaining;
        self.saved.push(&self.held_back, on_block)?;
        self.saved.finish_with_digest()
    }
}
