//! The head of a segment file: its header and two sync watermarks (marks).
//!
//! ```text
//!     0 header: 8 magic, u32 version, u32 0, u64 log id, u64 generation, u64 size, u64 previous generation,
//!               u64 index before the first record, u64 its term, u64 end of the previous segment, u32 its chain, u32
//!               crc32c
//!  4096 mark A: u64 generation, u64 counter, u64 end, u64 last index, u64 commit, u32 chain, u32 crc32c
//!  8192 mark B
//! 12288 records
//! ```
//!
//! Each part has its own page, so that a torn write cannot damage another part, even on a device with 4 KiB sectors.
//! The header is written once per generation.
//!
//! The Raft log is a series of segments. Their files are reused, and each use has a new *generation* number. A *chain*
//! is a record's checksum, which also covers the previous record's chain.
//!
//! A watermark records how far the segment was synced. At start-up, an invalid record before that point is corruption,
//! and one after it is an interrupted write. The two marks are written in turn, so a crash can tear only the newer one.

use conclave_storage::types::{LogIndex, Term};

use super::record::{NUMBER_END, u32_at, u64_at};

pub(super) const MAGIC: &[u8; 8] = b"CNCLVLOG";
pub(super) const VERSION: u32 = 1;
pub(super) const PAGE: usize = 4096;
/// The file offset of the first record, and so the length of the head.
pub(super) const RECORDS_OFFSET: u64 = 3 * PAGE as u64;
const HEADER_LEN: usize = 80;
const WATERMARK_LEN: usize = 48;

/// A segment's header. It also describes the previous segment, which was complete and synced before this was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) log_id: u64,
    /// Increases with each use of any file, so that stale contents are never parsed as records.
    pub(super) generation: u64,
    pub(super) size: u64,
    /// 0 where the log begins.
    pub(super) prev_generation: u64,
    pub(super) prev_index: LogIndex,
    pub(super) prev_term: Term,
    pub(super) prev_end: u64,
    pub(super) prev_chain: u32,
}

/// A sync watermark: everything before `end` was synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncWatermark {
    pub(super) generation: u64,
    /// Of two valid watermarks, the one with the higher counter is current.
    pub(super) counter: u64,
    pub(super) end: u64,
    /// The log's last index at `end`.
    pub(super) last: LogIndex,
    pub(super) commit: LogIndex,
    /// The chain checksum of the record that ends at `end` (see `record`).
    pub(super) chain: u32,
}

/// The result of decoding a segment header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeaderRead {
    Header(Header),
    /// The header is intact, but has this unknown format version.
    Newer(u32),
    /// Never used, or its head is damaged.
    None,
}

impl Header {
    fn encode(&self) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        let numbers =
            [self.log_id, self.generation, self.size, self.prev_generation, self.prev_index.0, self.prev_term.0];
        for (field, number) in out[16..64].chunks_exact_mut(8).zip(numbers) {
            field.copy_from_slice(&number.to_le_bytes());
        }
        out[64..72].copy_from_slice(&self.prev_end.to_le_bytes());
        out[72..76].copy_from_slice(&self.prev_chain.to_le_bytes());
        let crc = crc32c::crc32c(&out[..76]);
        out[76..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(buf: &[u8]) -> HeaderRead {
        if buf.len() < HEADER_LEN || &buf[..8] != MAGIC || crc32c::crc32c(&buf[..76]) != u32_at(buf, 76) {
            return HeaderRead::None;
        }
        let version = u32_at(buf, 8);
        if version != VERSION {
            return HeaderRead::Newer(version);
        }
        // Reject numbers so large that arithmetic on them could overflow. The log ID is random, so it is exempt.
        if (24..72).step_by(8).any(|at| u64_at(buf, at) >= NUMBER_END) {
            return HeaderRead::None;
        }
        HeaderRead::Header(Self {
            log_id: u64_at(buf, 16),
            generation: u64_at(buf, 24),
            size: u64_at(buf, 32),
            prev_generation: u64_at(buf, 40),
            prev_index: LogIndex(u64_at(buf, 48)),
            prev_term: Term(u64_at(buf, 56)),
            prev_end: u64_at(buf, 64),
            prev_chain: u32_at(buf, 72),
        })
    }

    /// Returns the initial chain value. It covers the random log ID, so a client cannot craft a value that would parse
    /// as a record after a torn write.
    pub(super) fn initial_chain(&self) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(b"seed"), &self.encode())
    }

    /// Returns the low half of the generation, as stored in records.
    pub(super) fn tag(&self) -> u32 {
        tag(self.generation)
    }

    /// Encodes the header and both watermarks of an empty segment.
    pub(super) fn encode_head(&self) -> Vec<u8> {
        let mut out = vec![0; 3 * PAGE];
        out[..HEADER_LEN].copy_from_slice(&self.encode());
        for counter in 1..=2 {
            let watermark = self.first_watermark(counter);
            let at = usize::try_from(watermark.offset()).expect("the offset is within the header");
            out[at..at + WATERMARK_LEN].copy_from_slice(&watermark.encode());
        }
        out
    }

    /// Returns a watermark that covers no records.
    pub(super) fn first_watermark(&self, counter: u64) -> SyncWatermark {
        SyncWatermark {
            generation: self.generation,
            counter,
            end: RECORDS_OFFSET,
            last: self.prev_index,
            commit: LogIndex(0),
            chain: self.initial_chain(),
        }
    }

    /// Returns the latest valid watermark, or `None` if both are unreadable.
    pub(super) fn latest_watermark(&self, head: &[u8]) -> Option<SyncWatermark> {
        let marks = [PAGE, 2 * PAGE].map(|at| SyncWatermark::decode(&head[at..at + WATERMARK_LEN], self.generation));
        marks.into_iter().flatten().max_by_key(|watermark| watermark.counter)
    }
}

/// The low half of a generation, never 0: blank space carries 0.
pub(super) fn tag(generation: u64) -> u32 {
    let low = u32::try_from(generation & 0xffff_ffff).expect("masked");
    if low == 0 { u32::MAX } else { low }
}

impl SyncWatermark {
    /// Returns the watermark's offset, which alternates between the two slots.
    pub(super) fn offset(&self) -> u64 {
        PAGE as u64 * (1 + self.counter % 2)
    }

    pub(super) fn encode(&self) -> [u8; WATERMARK_LEN] {
        let mut out = [0; WATERMARK_LEN];
        let numbers = [self.generation, self.counter, self.end, self.last.0, self.commit.0];
        for (field, number) in out[..40].chunks_exact_mut(8).zip(numbers) {
            field.copy_from_slice(&number.to_le_bytes());
        }
        out[40..44].copy_from_slice(&self.chain.to_le_bytes());
        let crc = crc32c::crc32c(&out[..44]);
        out[44..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(buf: &[u8], generation: u64) -> Option<Self> {
        let intact = crc32c::crc32c(&buf[..44]) == u32_at(buf, 44)
            && u64_at(buf, 0) == generation
            && (8..40).step_by(8).all(|at| u64_at(buf, at) < NUMBER_END);
        intact.then(|| Self {
            generation,
            counter: u64_at(buf, 8),
            end: u64_at(buf, 16),
            last: LogIndex(u64_at(buf, 24)),
            commit: LogIndex(u64_at(buf, 32)),
            chain: u32_at(buf, 40),
        })
    }
}

/// Returns a segment file's name. Only the header identifies its position in the log, so a file can be reused without
/// renaming.
pub(super) fn file_name(number: u64) -> String {
    format!("{number:08x}.seg")
}

/// The inverse of [`file_name`]. Returns `None` for a file that is not a segment.
pub(super) fn file_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".seg")?;
    (digits.len() == 8).then(|| u64::from_str_radix(digits, 16).ok()).flatten()
}
