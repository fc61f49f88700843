//! The head of a segment file: its header and two sync watermarks.
//!
//! The Raft log is a series of segments. Their files are reused, and each use has a new *generation* number. A *chain*
//! is a record's checksum, which also covers the previous record's chain.
//!
//! ```text
//!     0 header: 8 magic, u32 version, u32 0, u64 log id, u64 generation, u64 size, u64 previous generation,
//!               u64 index before the first record, u64 its term, u64 end of the previous segment, u32 its chain, u32
//!               crc32c
//!  4096 watermark A: u64 generation, u64 counter, u64 end, u64 last index, u64 commit, u32 chain, u32 crc32c
//!  8192 watermark B
//! 12288 records
//! ```
//!
//! Each part has its own page, so that a torn write cannot damage another part, even on a device with 4 KiB sectors.
//! The header is written once per generation.
//!
//! A watermark records how far the segment was synced. At start-up, an invalid record before that point is corruption,
//! and one after it is an interrupted write. The two watermarks are written in turn, so a crash can tear only the
//! newer one.

use bytes::{Buf, BufMut};
use conclave_storage::types::{LogIndex, Term};

use super::record::{NUMBER_END, u32_at};

pub(super) const MAGIC: &[u8; 8] = b"CNCLVLOG";
pub(super) const VERSION: u32 = 1;
pub(super) const PAGE: usize = 4096;
/// The file offset of the first record, and so the length of the head.
pub(super) const RECORDS_OFFSET: u64 = 3 * PAGE as u64;
const HEADER_LEN: usize = 80;
const WATERMARK_LEN: usize = 48;
/// The header and each watermark end with a CRC-32C of their other bytes.
const CRC_LEN: usize = size_of::<u32>();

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
        let mut fields = &mut out[..];
        fields.put_slice(MAGIC);
        fields.put_u32_le(VERSION);
        fields.put_u32_le(/* padding */ 0);
        fields.put_u64_le(self.log_id);
        fields.put_u64_le(self.generation);
        fields.put_u64_le(self.size);
        fields.put_u64_le(self.prev_generation);
        fields.put_u64_le(self.prev_index.0);
        fields.put_u64_le(self.prev_term.0);
        fields.put_u64_le(self.prev_end);
        fields.put_u32_le(self.prev_chain);
        write_crc(&mut out);
        out
    }

    pub(super) fn decode(buf: &[u8]) -> HeaderRead {
        if buf.len() < HEADER_LEN || !buf.starts_with(MAGIC) || !has_valid_crc(&buf[..HEADER_LEN]) {
            return HeaderRead::None;
        }
        let mut fields = &buf[MAGIC.len()..];
        let version = fields.get_u32_le();
        if version != VERSION {
            return HeaderRead::Newer(version);
        }

        let _padding = fields.get_u32_le();
        let header = Self {
            log_id: fields.get_u64_le(),
            generation: fields.get_u64_le(),
            size: fields.get_u64_le(),
            prev_generation: fields.get_u64_le(),
            prev_index: LogIndex(fields.get_u64_le()),
            prev_term: Term(fields.get_u64_le()),
            prev_end: fields.get_u64_le(),
            prev_chain: fields.get_u32_le(),
        };
        // The log ID is random, so it may have any value.
        let Self { generation, size, prev_generation, prev_index, prev_term, prev_end, .. } = header;
        if !are_in_range(&[generation, size, prev_generation, prev_index.0, prev_term.0, prev_end]) {
            return HeaderRead::None;
        }
        HeaderRead::Header(header)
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
        let watermarks =
            [PAGE, 2 * PAGE].map(|at| SyncWatermark::decode(&head[at..at + WATERMARK_LEN], self.generation));
        watermarks.into_iter().flatten().max_by_key(|watermark| watermark.counter)
    }
}

/// Returns the low half of a generation. It avoids 0, so that zero-filled space is never taken for a record.
pub(super) fn tag(generation: u64) -> u32 {
    let low = u32::try_from(generation & 0xffff_ffff).expect("masked");
    if low == 0 { u32::MAX } else { low }
}

impl SyncWatermark {
    /// Returns the watermark's offset in the file: that of A for an even counter, and that of B for an odd one.
    pub(super) fn offset(&self) -> u64 {
        PAGE as u64 * (1 + self.counter % 2)
    }

    pub(super) fn encode(&self) -> [u8; WATERMARK_LEN] {
        let mut out = [0; WATERMARK_LEN];
        let mut fields = &mut out[..];
        fields.put_u64_le(self.generation);
        fields.put_u64_le(self.counter);
        fields.put_u64_le(self.end);
        fields.put_u64_le(self.last.0);
        fields.put_u64_le(self.commit.0);
        fields.put_u32_le(self.chain);
        write_crc(&mut out);
        out
    }

    /// Returns `None` if the watermark is damaged, or is left from another generation of the file.
    fn decode(buf: &[u8], generation: u64) -> Option<Self> {
        let mut fields = buf;
        let watermark = Self {
            generation: fields.get_u64_le(),
            counter: fields.get_u64_le(),
            end: fields.get_u64_le(),
            last: LogIndex(fields.get_u64_le()),
            commit: LogIndex(fields.get_u64_le()),
            chain: fields.get_u32_le(),
        };
        let is_valid = has_valid_crc(buf)
            && watermark.generation == generation
            && are_in_range(&[watermark.counter, watermark.end, watermark.last.0, watermark.commit.0]);
        is_valid.then_some(watermark)
    }
}

/// Fills in the checksum at the end of an encoded header or watermark.
fn write_crc(encoded: &mut [u8]) {
    let crc_offset = encoded.len() - CRC_LEN;
    let crc = crc32c::crc32c(&encoded[..crc_offset]);
    encoded[crc_offset..].copy_from_slice(&crc.to_le_bytes());
}

fn has_valid_crc(encoded: &[u8]) -> bool {
    let crc_offset = encoded.len() - CRC_LEN;
    crc32c::crc32c(&encoded[..crc_offset]) == u32_at(encoded, crc_offset)
}

/// Returns false if a decoded number is so large that arithmetic on it could overflow.
fn are_in_range(numbers: &[u64]) -> bool {
    numbers.iter().all(|number| *number < NUMBER_END)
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
