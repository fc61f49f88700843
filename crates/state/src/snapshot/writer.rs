//! Writes a view as a snapshot, in numbered chunks generated on demand.
//!
//! Only the data being split into chunks is buffered, so memory does not depend on the state's size. An earlier chunk
//! is regenerated from the nearest preceding checkpoint.

use bytes::Bytes;
use conclave_storage::{
    engine::{Family, Key, MetaKey, Sweep, View, droppable},
    mutants::{self, Mutant},
    types::{Revision, Sub},
};

use super::{
    ArchiveMeta,
    format::{self, BlockWriter, CHUNK_BYTES, Digest},
};

/// Maximum key bytes in checkpoints. Beyond it, every second checkpoint is dropped and the interval doubles, so a
/// rewind costs at most a few thousandths of the snapshot.
const MAX_NOTE_BYTES: usize = 4 << 20;
/// Maximum number of checkpoints, enforced the same way.
const MAX_NOTES: usize = 1_024;

/// A numbered part of a snapshot. All but the last have the same size, which both ends know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub number: u64,
    pub bytes: Bytes,
    pub last: bool,
}

/// A snapshot of a view.
pub struct Archive {
    view: View,
    meta: ArchiveMeta,
    /// Compacted history is omitted, even if this member still stores it.
    compacted: Revision,
    next: Place,
    /// A cursor at `next`, kept between consecutive blocks.
    sweep: Option<Sweep>,
    digest: Digest,
    counts: [u64; Family::ALL.len()],
    /// Buffered output, starting at offset `ready_from`.
    ready: Vec<u8>,
    ready_from: u64,
    chunk_bytes: usize,
    notes: Vec<Note>,
    note_bytes: usize,
    note_every: u64,
}

/// The next part to generate.
#[derive(Clone)]
enum Place {
    Head,
    /// The records after key `after` in the family with this index.
    Records {
        family: usize,
        after: Option<Vec<u8>>,
    },
    End,
    Nothing,
}

/// A checkpoint: the state needed to resume at an offset.
struct Note {
    offset: u64,
    next: Place,
    digest: Digest,
    counts: [u64; Family::ALL.len()],
}

impl Archive {
    /// `view` must show the state after the complete entry that `meta` names. `compacted` is its compacted revision.
    #[must_use]
    pub fn new(view: View, meta: ArchiveMeta, compacted: Revision) -> Self {
        let counts = [0; Family::ALL.len()];
        let start = Note { offset: 0, next: Place::Head, digest: Digest::new(), counts };
        Self {
            view,
            meta,
            compacted,
            next: Place::Head,
            sweep: None,
            digest: Digest::new(),
            counts,
            ready: Vec::new(),
            ready_from: 0,
            chunk_bytes: CHUNK_BYTES,
            notes: vec![start],
            note_bytes: 0,
            note_every: CHUNK_BYTES as u64,
        }
    }

    /// Overrides [`CHUNK_BYTES`], so that the simulator can split small states into many chunks.
    #[must_use]
    pub fn in_chunks_of(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes;
        self.note_every = bytes as u64;
        self
    }

    #[must_use]
    pub fn meta(&self) -> &ArchiveMeta {
        &self.meta
    }

    /// Returns a chunk, or `None` past the end. Cheap for the current or next chunk.
    #[must_use]
    pub fn chunk(&mut self, number: u64) -> Option<Chunk> {
        let from = number.checked_mul(self.chunk_bytes as u64)?;
        if from < self.ready_from {
            self.go_back(from);
        }
        // Generate at least one extra byte to detect the last chunk.
        while self.ready_from + self.ready.len() as u64 <= from + self.chunk_bytes as u64 {
            if !self.make_more(from) {
                break;
            }
        }
        let start = usize::try_from(from.checked_sub(self.ready_from)?).ok()?;
        if start >= self.ready.len() {
            return None;
        }
        self.ready.drain(..start);
        self.ready_from = from;
        let length = self.ready.len().min(self.chunk_bytes);
        let last = matches!(self.next, Place::Nothing) && length == self.ready.len();
        Some(Chunk { number, bytes: Bytes::copy_from_slice(&self.ready[..length]), last })
    }

    fn go_back(&mut self, to: u64) {
        let place = self.notes.partition_point(|note| note.offset <= to);
        let note = &self.notes[place - 1];
        self.next = note.next.clone();
        self.sweep = None;
        self.digest = note.digest.clone();
        self.counts = note.counts;
        self.ready_from = note.offset;
        self.ready.clear();
    }

    /// Generates the header, a block or the footer, and drops data before `wanted`. Returns false at the end.
    fn make_more(&mut self, wanted: u64) -> bool {
        let made_to = self.ready_from + self.ready.len() as u64;
        self.note(made_to);
        let bytes = match std::mem::replace(&mut self.next, Place::Nothing) {
            Place::Head => {
                let mut head = Vec::new();
                format::write_head(&self.meta, &mut head);
                self.next = Place::Records { family: 0, after: None };
                head
            }
            Place::Records { family, after } => match self.block(family, after) {
                Some(block) => block,
                None => return true,
            },
            Place::End => format::write_end(&self.counts, self.digest.clone()),
            Place::Nothing => return false,
        };
        self.digest.update(&bytes);
        if made_to <= wanted {
            self.ready.clear();
            self.ready_from = made_to;
        }
        self.ready.extend_from_slice(&bytes);
        true
    }

    /// Returns a family's next block, or `None` if it has no more records.
    fn block(&mut self, place: usize, after: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let family = Family::ALL[place];
        // Resume after `after`, or at the start of the family. Skip the compacted part of the change log.
        let begin = || match family {
            Family::Log if self.compacted.0 > 0 => Key::Log { revision: self.compacted, sub: Sub(0) }.encode(),
            _ => Vec::new(),
        };
        let from = after.map_or_else(begin, |mut after| {
            after.push(0);
            after
        });
        let mut block = BlockWriter::new(family);
        let mut last = None;
        let mut sweep = self.sweep.take().unwrap_or_else(|| Sweep::new(self.view.clone(), family, &from));
        while let Some((key, value)) = sweep.entry().filter(|_| !block.is_full()) {
            if belongs(family, key, value, self.compacted) {
                block.add(key, value);
                last = block.is_full().then(|| key.to_vec());
            }
            sweep.advance();
        }
        self.counts[place] += u64::from(block.count());
        self.next = if sweep.entry().is_some() {
            self.sweep = Some(sweep);
            Place::Records { family: place, after: last }
        } else if place + 1 < Family::ALL.len() {
            Place::Records { family: place + 1, after: None }
        } else {
            Place::End
        };
        (block.count() > 0).then(|| block.finish())
    }

    fn note(&mut self, offset: u64) {
        let due = self.notes.last().is_none_or(|last| offset >= last.offset + self.note_every);
        if !due || matches!(self.next, Place::Nothing) {
            return;
        }
        self.notes.push(Note { offset, next: self.next.clone(), digest: self.digest.clone(), counts: self.counts });
        self.note_bytes += self.notes.last().map_or(0, Note::bytes);
        while self.notes.len() > 2 && (self.notes.len() > MAX_NOTES || self.note_bytes > MAX_NOTE_BYTES) {
            // Always keep the first checkpoint, at offset 0.
            let mut keep = false;
            self.notes.retain(|_| {
                keep = !keep;
                keep
            });
            self.note_bytes = self.notes.iter().map(Note::bytes).sum();
            self.note_every *= 2;
        }
    }
}

impl Note {
    fn bytes(&self) -> usize {
        match &self.next {
            Place::Records { after: Some(after), .. } => after.len(),
            _ => 0,
        }
    }
}

/// Returns whether to include a record. Resume points are local, and members drop compacted history at different times.
fn belongs(family: Family, key: &[u8], value: &[u8], compacted: Revision) -> bool {
    match family {
        // Include all other keys, even future ones: a member that missed one would diverge permanently.
        Family::Meta => !matches!(Key::decode(family, key), Ok(Key::Meta(MetaKey::Resume))),
        // The flag of a removed member (`members::table`).
        Family::Members if mutants::is(Mutant::ArchiveForgetsRemoved) => value.get(1) != Some(&2),
        _ => !droppable(family, key, value, compacted),
    }
}
