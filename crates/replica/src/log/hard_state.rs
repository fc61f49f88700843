//! The HardState file, which stores the term, the vote and the range of segments in the log.
//!
//! It has two slots, at offsets 0 and 4096:
//!
//! ```text
//! 8 magic, u32 version, u32 0, u64 log id, u64 counter, u64 term, u64 vote, u64 commit,
//! u64 first generation, u64 active generation, u64 epoch, u32 crc32c
//! ```
//!
//! Each change is written and synced to both slots in turn, before any message that depends on it is sent. At least one
//! slot is therefore always intact, and damage to a single slot loses nothing.
//!
//! The log is a series of segment files, each with a higher *generation* number than the last. The *log id* is a random
//! number that all files of one log share. The *epoch* counts how often the log was opened.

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

/// The contents of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) log_id: u64,
    /// Increases with each write of a slot. Of two valid slots, the one with the higher counter is current.
    pub(super) counter: u64,
    pub(super) hard_state: HardState,
    /// Oldest segment of the log. Older files may be reused.
    pub(super) first_generation: u64,
    /// Newest segment of the log; a newer one was being prepared and holds nothing.
    pub(super) active_generation: u64,
    /// Number of times that the log was opened.
    pub(super) epoch: u64,
}

enum SlotRead {
    Slot(Slot),
    /// The slot is intact, but has this unknown format version.
    Newer(u32),
    Bad,
}

impl Slot {
    pub(super) fn encode(&self) -> [u8; SLOT_LEN] {
        let mut out = [0; SLOT_LEN];
        out[..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        let numbers = [
            self.log_id,
            self.counter,
            self.hard_state.term.0,
            // 0 is no member's id: etcd and raft both use it for "none".
            self.hard_state.vote.map_or(0, |member| member.0),
            self.hard_state.commit.0,
            self.first_generation,
            self.active_generation,
            self.epoch,
        ];
        for (field, number) in out[16..80].chunks_exact_mut(8).zip(numbers) {
            field.copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc32c::crc32c(&out[..80]);
        out[80..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(buf: &[u8; SLOT_LEN]) -> SlotRead {
        if &buf[..8] != MAGIC || crc32c::crc32c(&buf[..80]) != u32_at(buf, 80) {
            return SlotRead::Bad;
        }
        let version = u32_at(buf, 8);
        if version != VERSION {
            return SlotRead::Newer(version);
        }

        let vote = u64_at(buf, 40);
        let slot = Self {
            log_id: u64_at(buf, 16),
            counter: u64_at(buf, 24),
            hard_state: HardState {
                term: Term(u64_at(buf, 32)),
                vote: (vote != 0).then_some(MemberId(vote)),
                commit: LogIndex(u64_at(buf, 48)),
            },
            first_generation: u64_at(buf, 56),
            active_generation: u64_at(buf, 64),
            epoch: u64_at(buf, 72),
        };
        if slot.is_possible() { SlotRead::Slot(slot) } else { SlotRead::Bad }
    }

    /// Checks that all numbers except IDs are in range.
    fn is_possible(&self) -> bool {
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
    /// Which of [`SLOT_OFFSETS`] holds the newest slot.
    newest: usize,
    /// One slot was unreadable at open. The next save repairs it.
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
                SlotRead::Slot(slot) => slots.push((number, slot)),
                SlotRead::Newer(found) => {
                    return Err(OpenError::NewerFormat { file: FILE.to_owned(), found, known: VERSION });
                }
                SlotRead::Bad => {}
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
        for offset in [SLOT_OFFSETS[1 - self.newest], SLOT_OFFSETS[self.newest]] {
            self.current.counter += 1;
            let write = self.io.write_at(&self.file, offset, &self.current.encode());
            write.map_err(|source| LogFailed::new("write", FILE, source))?;
            self.io.sync_data(&self.file).map_err(|source| LogFailed::new("sync", FILE, source))?;
        }
        Ok(())
    }
}
