//! Writes a view as a snapshot, in numbered chunks generated on demand.
//!
//! A snapshot is a sequence of *parts*: a header, *blocks* of records for each column family, and a footer with the
//! record counts and a digest. Its bytes are cut into *chunks* of a fixed size, regardless of where the parts end.
//!
//! Only the parts being cut are buffered, so memory does not depend on the state's size. After a reconnect, the
//! receiver may ask for an earlier chunk. The writer then regenerates it from the nearest preceding *checkpoint*, a
//! copy of the writer's state between two parts.

use bytes::Bytes;
use conclave_storage::{
    engine::{Family, Key, MetaKey, Read, Sweep, View, droppable},
    types::{Revision, Sub},
};

use super::{
    SnapshotMeta,
    format::{self, BlockWriter, CHUNK_BYTES, Digest},
};

/// Maximum key bytes in checkpoints. Beyond it, every second checkpoint is dropped and the interval doubles, so a
/// rewind costs at most a few thousandths of the snapshot.
const MAX_CHECKPOINT_BYTES: usize = 4 << 20;
/// Maximum number of checkpoints, enforced the same way.
const MAX_CHECKPOINTS: usize = 1_024;

/// A numbered byte range of a snapshot. All but the last have the same size, which both ends know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub number: u64,
    pub bytes: Bytes,
    pub last: bool,
}

/// A snapshot of a view.
pub struct SnapshotWriter {
    view: View,
    meta: SnapshotMeta,
    /// Compacted history is omitted, even if this member still stores it.
    compacted: Revision,
    next: NextPart,
    /// A cursor at `next`, kept between consecutive blocks.
    sweep: Option<Sweep>,
    digest: Digest,
    record_counts: [u64; Family::ALL.len()],
    /// Buffered output, starting at offset `buffer_offset`.
    buffer: Vec<u8>,
    buffer_offset: u64,
    chunk_bytes: usize,
    checkpoints: Vec<Checkpoint>,
    /// The total length of the keys in `checkpoints`.
    checkpoint_bytes: usize,
    /// The least distance between checkpoints, in bytes of output.
    checkpoint_interval: u64,
}

/// The next part to generate.
#[derive(Clone)]
enum NextPart {
    Header,
    /// The records after key `after` in the family with this index.
    Records {
        family: usize,
        after: Option<Vec<u8>>,
    },
    Footer,
    Nothing,
}

/// A checkpoint: the state needed to resume at an offset.
struct Checkpoint {
    offset: u64,
    next: NextPart,
    digest: Digest,
    record_counts: [u64; Family::ALL.len()],
}

impl SnapshotWriter {
    /// `view` must show the state after the complete entry that `meta` names. `compacted` is its compacted revision.
    #[must_use]
    pub fn new(view: View, meta: SnapshotMeta, compacted: Revision) -> Self {
        let record_counts = [0; Family::ALL.len()];
        let start = Checkpoint { offset: 0, next: NextPart::Header, digest: Digest::new(), record_counts };
        Self {
            view,
            meta,
            compacted,
            next: NextPart::Header,
            sweep: None,
            digest: Digest::new(),
            record_counts,
            buffer: Vec::new(),
            buffer_offset: 0,
            chunk_bytes: CHUNK_BYTES,
            checkpoints: vec![start],
            checkpoint_bytes: 0,
            checkpoint_interval: CHUNK_BYTES as u64,
        }
    }

    /// Overrides [`CHUNK_BYTES`], so that the simulator can split small states into many chunks.
    #[must_use]
    pub fn in_chunks_of(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes;
        self.checkpoint_interval = bytes as u64;
        self
    }

    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns a chunk, or `None` past the end. Cheap for the current or next chunk.
    #[must_use]
    pub fn chunk(&mut self, number: u64) -> Option<Chunk> {
        let chunk_offset = number.checked_mul(self.chunk_bytes as u64)?;
        if chunk_offset < self.buffer_offset {
            self.rewind(chunk_offset);
        }

        // Generate at least one extra byte to detect the last chunk.
        while self.buffer_offset + self.buffer.len() as u64 <= chunk_offset + self.chunk_bytes as u64 {
            if !self.generate_part(chunk_offset) {
                break;
            }
        }

        let start = usize::try_from(chunk_offset.checked_sub(self.buffer_offset)?).ok()?;
        if start >= self.buffer.len() {
            return None;
        }
        self.buffer.drain(..start);
        self.buffer_offset = chunk_offset;
        let length = self.buffer.len().min(self.chunk_bytes);
        let last = matches!(self.next, NextPart::Nothing) && length == self.buffer.len();
        Some(Chunk { number, bytes: Bytes::copy_from_slice(&self.buffer[..length]), last })
    }

    /// Returns the oldest format version that can hold the view.
    fn version(&self) -> u32 {
        // An optional family is created by its first write, and the older format does not know it.
        let is_used = |family: Family| family.is_optional() && self.view.scan(family, &[], None).valid();
        if Family::ALL.into_iter().any(is_used) { format::VERSION } else { format::COMPATIBLE_VERSION }
    }

    /// Restores the last checkpoint at or before the offset `to`. The one at offset 0 always qualifies. Later
    /// checkpoints are kept, because the same records are cut into the same blocks again.
    fn rewind(&mut self, to: u64) {
        let position = self.checkpoints.partition_point(|checkpoint| checkpoint.offset <= to);
        let checkpoint = &self.checkpoints[position - 1];
        self.next = checkpoint.next.clone();
        self.sweep = None;
        self.digest = checkpoint.digest.clone();
        self.record_counts = checkpoint.record_counts;
        self.buffer_offset = checkpoint.offset;
        self.buffer.clear();
    }

    /// Appends the header, a block or the footer to the buffer, or steps past a family with no more records. The
    /// buffer is first emptied if all of it lies before the offset `keep_from`. Returns false after the footer.
    fn generate_part(&mut self, keep_from: u64) -> bool {
        let buffer_end = self.buffer_offset + self.buffer.len() as u64;
        self.checkpoint_if_due(buffer_end);
        let bytes = match std::mem::replace(&mut self.next, NextPart::Nothing) {
            NextPart::Header => {
                let mut header = Vec::new();
                format::write_head(self.version(), &self.meta, &mut header);
                self.next = NextPart::Records { family: 0, after: None };
                header
            }
            NextPart::Records { family, after } => match self.generate_block(family, after) {
                Some(block) => block,
                None => return true,
            },
            NextPart::Footer => {
                format::write_end(&self.record_counts[..format::counted_families(self.version())], self.digest.clone())
            }
            NextPart::Nothing => return false,
        };

        self.digest.update(&bytes);
        if buffer_end <= keep_from {
            self.buffer.clear();
            self.buffer_offset = buffer_end;
        }
        self.buffer.extend_from_slice(&bytes);
        true
    }

    /// Returns a family's next block, or `None` if it has no more records. Advances `self.next` either way.
    fn generate_block(&mut self, family_index: usize, after: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let family = Family::ALL[family_index];
        let from = match after {
            Some(mut key) => {
                // Appending a zero gives the next possible key.
                key.push(0);
                key
            }
            // Skip the compacted part of the change log.
            None if family == Family::Log && self.compacted.0 > 0 => {
                Key::Log { revision: self.compacted, sub: Sub(0) }.encode()
            }
            None => Vec::new(),
        };

        let mut block = BlockWriter::new(family);
        let mut last_key = None;
        let mut sweep = self.sweep.take().unwrap_or_else(|| Sweep::new(self.view.clone(), family, &from));
        while !block.is_full()
            && let Some((key, value)) = sweep.entry()
        {
            if is_included(family, key, value, self.compacted) {
                block.add(key, value);
                // The family's next block resumes after the key that fills this block, so only that key is copied.
                last_key = block.is_full().then(|| key.to_vec());
            }
            sweep.advance();
        }
        self.record_counts[family_index] += u64::from(block.count());

        self.next = if sweep.entry().is_some() {
            self.sweep = Some(sweep);
            NextPart::Records { family: family_index, after: last_key }
        } else if family_index + 1 < Family::ALL.len() {
            NextPart::Records { family: family_index + 1, after: None }
        } else {
            NextPart::Footer
        };
        (block.count() > 0).then(|| block.finish())
    }

    /// Records a checkpoint if one is due, and thins out the checkpoints if they exceed their limits.
    fn checkpoint_if_due(&mut self, offset: u64) {
        let due = self.checkpoints.last().is_none_or(|last| offset >= last.offset + self.checkpoint_interval);
        if !due || matches!(self.next, NextPart::Nothing) {
            return;
        }

        self.checkpoints.push(Checkpoint {
            offset,
            next: self.next.clone(),
            digest: self.digest.clone(),
            record_counts: self.record_counts,
        });
        self.checkpoint_bytes += self.checkpoints.last().map_or(0, Checkpoint::bytes);

        while self.checkpoints.len() > 2
            && (self.checkpoints.len() > MAX_CHECKPOINTS || self.checkpoint_bytes > MAX_CHECKPOINT_BYTES)
        {
            // Drop every second checkpoint, but never the first, at offset 0.
            let mut keep = false;
            self.checkpoints.retain(|_| {
                keep = !keep;
                keep
            });
            self.checkpoint_bytes = self.checkpoints.iter().map(Checkpoint::bytes).sum();
            self.checkpoint_interval *= 2;
        }
    }
}

impl Checkpoint {
    fn bytes(&self) -> usize {
        match &self.next {
            NextPart::Records { after: Some(after), .. } => after.len(),
            _ => 0,
        }
    }
}

/// Returns whether to include a record. Two kinds are left out, because they differ between members:
///
/// - `MetaKey::Resume`, this member's progress within a log entry that it applies in several batches;
/// - compacted history, which each member drops in its own time.
fn is_included(family: Family, key: &[u8], value: &[u8], compacted: Revision) -> bool {
    match family {
        // Include all other keys, even unknown ones: a member that missed one would diverge permanently.
        Family::Meta => !matches!(Key::decode(family, key), Ok(Key::Meta(MetaKey::Resume))),
        _ => !droppable(family, key, value, compacted),
    }
}
