//! The HardState file, which stores the term, the vote and the range of segments in the log.
//!
//! The log is a series of segment files, each with a higher *generation* number than the last. The *log id* is a random
//! number that all files of one log share. The *epoch* counts how often the log was opened.
//!
//! The file holds two copies of its contents, called *slots*. Each has this layout, with little-endian numbers:
//!
//! ```text
//! 8-byte magic, u32 version, u32 0, u64 log id, u64 counter, u64 term, u64 vote, u64 commit,
//! u64 first generation, u64 active generation, u64 epoch, u32 crc32c
//! ```
//!
//! Each change is written and synced to both slots in turn, before any message that depends on it is sent. At least one
//! slot is therefore always intact, and damage to a single slot loses nothing.

use std::sync::Arc;

use conclave_storage::{
    fs::LogIo,
    types::{LogIndex, MemberId, Term},
};

use super::{
    entry::HardState,
    failure::{LogFailed, OpenError},
    record::{NUMBER_END, u32_at, u64_at},
};

pub(super) const FILE: &str = "hard-state";
/// Temporary name during creation. Ignored if left by a crash.
pub(super) const NEW_FILE: &str = "hard-state.new";
const MAGIC: &[u8; 8] = b"CNCLVHST";
const VERSION: u32 = 1;
const SLOT_LEN: usize = 84;
/// A page apart, so that a torn write reaches only one of them.
const SLOT_OFFSETS: [u64; 2] = [0, 4096];

// The offsets of the fields in a slot. The checksum covers all bytes before it.
const VERSION_AT: usize = 8;
const LOG_ID_AT: usize = 16;
const COUNTER_AT: usize = 24;
const TERM_AT: usize = 32;
const VOTE_AT: usize = 40;
const COMMIT_AT: usize = 48;
const FIRST_GENERATION_AT: usize = 56;
const ACTIVE_GENERATION_AT: usize = 64;
const EPOCH_AT: usize = 72;
const CRC_AT: usize = 80;

/// Stored in place of a member ID if this member has not voted. As in etcd, no member has this ID.
const NO_VOTE: u64 = 0;

/// The contents of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) log_id: u64,
    /// Increases with each write of a slot. Of two valid slots, the one with the higher counter is current.
    pub(super) counter: u64,
    pub(super) hard_state: HardState,
    /// Oldest segment of the log. Older files may be reused.
    pub(super) first_generation: u64,
    /// Newest segment of the log. A file with a higher generation was still being prepared, and holds no entries.
    pub(super) active_generation: u64,
    /// Number of times that the log was opened.
    pub(super) epoch: u64,
}

enum SlotRead {
    Valid(Slot),
    /// The slot is intact, but has this unknown format version.
    Newer(u32),
    Damaged,
}

impl Slot {
    pub(super) fn encode(&self) -> [u8; SLOT_LEN] {
        let mut out = [0; SLOT_LEN];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, MAGIC);
        put(VERSION_AT, &VERSION.to_le_bytes());
        put(LOG_ID_AT, &self.log_id.to_le_bytes());
        put(COUNTER_AT, &self.counter.to_le_bytes());
        put(TERM_AT, &self.hard_state.term.0.to_le_bytes());
        put(VOTE_AT, &self.hard_state.vote.map_or(NO_VOTE, |member| member.0).to_le_bytes());
        put(COMMIT_AT, &self.hard_state.commit.0.to_le_bytes());
        put(FIRST_GENERATION_AT, &self.first_generation.to_le_bytes());
        put(ACTIVE_GENERATION_AT, &self.active_generation.to_le_bytes());
        put(EPOCH_AT, &self.epoch.to_le_bytes());

        let crc = crc32c::crc32c(&out[..CRC_AT]);
        out[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(buf: &[u8; SLOT_LEN]) -> SlotRead {
        if !buf.starts_with(MAGIC) || crc32c::crc32c(&buf[..CRC_AT]) != u32_at(buf, CRC_AT) {
            return SlotRead::Damaged;
        }
        let version = u32_at(buf, VERSION_AT);
        if version != VERSION {
            return SlotRead::Newer(version);
        }

        let vote = u64_at(buf, VOTE_AT);
        let slot = Self {
            log_id: u64_at(buf, LOG_ID_AT),
            counter: u64_at(buf, COUNTER_AT),
            hard_state: HardState {
                term: Term(u64_at(buf, TERM_AT)),
                vote: (vote != NO_VOTE).then_some(MemberId(vote)),
                commit: LogIndex(u64_at(buf, COMMIT_AT)),
            },
            first_generation: u64_at(buf, FIRST_GENERATION_AT),
            active_generation: u64_at(buf, ACTIVE_GENERATION_AT),
            epoch: u64_at(buf, EPOCH_AT),
        };
        if slot.is_in_range() { SlotRead::Valid(slot) } else { SlotRead::Damaged }
    }

    /// Whether the generations are in order, and all numbers except IDs are small enough for arithmetic.
    fn is_in_range(&self) -> bool {
        let HardState { term, commit, .. } = self.hard_state;
        let numbers = [self.counter, term.0, commit.0, self.active_generation, self.epoch];
        numbers.into_iter().all(|number| number < NUMBER_END) && self.first_generation <= self.active_generation
    }
}

/// The open file and its current contents.
pub(super) struct HardStateFile<I: LogIo> {
    io: Arc<I>,
    file: I::File,
    current: Slot,
    /// The index in [`SLOT_OFFSETS`] of the current slot. It never changes, because a save writes that slot last.
    newest: usize,
    /// One slot was unreadable at open. The next save repairs the slot, but this stays set.
    damaged: bool,
}

impl<I: LogIo> HardStateFile<I> {
    /// Creates the file atomically, by renaming a complete temporary file.
    pub(super) fn create(io: &I, slot: Slot) -> Result<(), LogFailed> {
        let fail = |action| move |source| LogFailed::new(action, NEW_FILE, source);
        let file = io.create(NEW_FILE).map_err(fail("create"))?;
        for (offset, counter) in SLOT_OFFSETS.into_iter().zip(slot.counter..) {
            io.write_at(&file, offset, &Slot { counter, ..slot }.encode()).map_err(fail("write"))?;
        }
        io.sync_data(&file).map_err(fail("sync"))?;
        io.rename(NEW_FILE, FILE).map_err(fail("rename"))?;
        io.sync_dir().map_err(fail("sync the directory of"))
    }

    pub(super) fn open(io: Arc<I>, log_id: u64) -> Result<Self, OpenError> {
        let fail = |action| move |source| LogFailed::new(action, FILE, source);
        let file = io.open(FILE).map_err(fail("open"))?;
        let len = io.len(&file).map_err(fail("measure"))?;

        let mut slots = Vec::new();
        for (number, offset) in SLOT_OFFSETS.into_iter().enumerate() {
            let mut buf = [0; SLOT_LEN];
            // A slot past the end of the file stays zero, and so counts as damaged.
            if offset + SLOT_LEN as u64 <= len {
                io.read_at(&file, offset, &mut buf).map_err(fail("read"))?;
            }
            match Slot::decode(&buf) {
                SlotRead::Valid(slot) => slots.push((number, slot)),
                SlotRead::Newer(found) => {
                    return Err(OpenError::NewerFormat { file: FILE.to_owned(), found, known: VERSION });
                }
                SlotRead::Damaged => {}
            }
        }

        let damaged = slots.len() < SLOT_OFFSETS.len();
        let Some((newest, current)) = slots.into_iter().max_by_key(|(_, slot)| slot.counter) else {
            return Err(OpenError::HardStateLost { file: FILE, detail: "both of its copies are damaged".to_owned() });
        };
        if current.log_id != log_id {
            return Err(OpenError::Foreign { file: FILE.to_owned() });
        }
        Ok(Self { io, file, current, newest, damaged })
    }

    pub(super) fn was_damaged(&self) -> bool {
        self.damaged
    }

    pub(super) fn current(&self) -> &Slot {
        &self.current
    }

    /// Writes a change to both slots. A crash in between leaves one old and one new slot. Either is valid, since the
    /// change was not yet acknowledged.
    pub(super) fn save(&mut self, change: impl FnOnce(&mut Slot)) -> Result<(), LogFailed> {
        let before = self.current;
        change(&mut self.current);
        assert!(self.current.hard_state.term >= before.hard_state.term, "the term never decreases");
        assert!(self.current.first_generation <= self.current.active_generation, "the log has at least one segment");

        // Write the older or damaged slot first, so that the other stays valid meanwhile.
        let older = 1 - self.newest;
        for offset in [SLOT_OFFSETS[older], SLOT_OFFSETS[self.newest]] {
            self.current.counter += 1;
            let write = self.io.write_at(&self.file, offset, &self.current.encode());
            write.map_err(|source| LogFailed::new("write", FILE, source))?;
            self.io.sync_data(&self.file).map_err(|source| LogFailed::new("sync", FILE, source))?;
        }
        Ok(())
    }
}
