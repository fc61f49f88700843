//! Encodes segment records. A record holds all or part of a batch, or marks an opening of the log.
//!
//! ```text
//!  0 u32 length of the body        16 u64 index of the first entry     40 u32 chain
//!  4 u32 generation (low half)     24 u64 term of the entry before it  44 body
//!  8 u32 type: 1 entries, 2 opened 32 u64 commit index when written
//! 12 u32 number of entries
//! ```
//!
//! Numbers are little-endian. The *chain* is the CRC32C of the previous chain (derived from the segment header for the
//! first record), bytes 0 to 39, and the body. A record is thus valid only after its original predecessors.
//!
//! Segment files are reused. Each use has a new *generation*, which distinguishes its records from leftover ones. The
//! *epoch* is the number of times that the log has been opened.
//!
//! An entries record's body has `u32 length, u32 kind, u64 term, bytes` per entry, with consecutive indexes. An opened
//! record's body is `u64 epoch`.

use bytes::Bytes;
use conclave_storage::types::{LogIndex, Term};

use super::entry::{EntryKind, LogEntry};

pub(super) const HEADER_LEN: usize = 44;
/// Size of the header before each entry's data.
pub(super) const ENTRY_HEADER_LEN: usize = 16;

// The offsets of the fields in a record's header.
const BODY_LEN_AT: usize = 0;
const GENERATION_AT: usize = 4;
const TYPE_AT: usize = 8;
const COUNT_AT: usize = 12;
const FIRST_INDEX_AT: usize = 16;
const PREV_TERM_AT: usize = 24;
const COMMIT_AT: usize = 32;
const CHAIN_AT: usize = 40;

// The offsets in an entry's header, which starts with the length of the entry's data.
const ENTRY_KIND_AT: usize = 4;
const ENTRY_TERM_AT: usize = 8;

/// The body of an opened record is the epoch.
const OPENED_BODY_LEN: usize = size_of::<u64>();

/// Upper bound on stored indexes, terms, counters and lengths, so that arithmetic cannot overflow. Data beyond it is
/// invalid even if its checksum matches.
pub(super) const NUMBER_END: u64 = 1 << 63;

/// Maximum body size, unless a single entry is larger. Bounds the bytes read to verify one entry.
const BODY_TARGET: usize = 64 * 1024;

const TYPE_ENTRIES: u32 = 1;
const TYPE_OPENED: u32 = 2;

/// A record's header fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) generation: u32,
    pub(super) first: LogIndex,
    pub(super) prev_term: Term,
    pub(super) commit: LogIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Entries { count: u32 },
    Opened { epoch: u64 },
}

/// A validated record.
#[derive(Debug)]
pub(super) struct Record<'a> {
    pub(super) meta: Meta,
    pub(super) content: Content,
    pub(super) chain: u32,
    /// Length of the whole record.
    pub(super) len: usize,
    body: &'a [u8],
}

#[derive(Debug)]
pub(super) enum Parsed<'a> {
    Record(Record<'a>),
    /// The buffer ends inside the record. Parse again with this many bytes: the header's length, then the record's.
    Need(usize),
    /// Not a record of this generation: zeros, or data from an earlier use of the file.
    Blank,
    /// Tagged with this generation, but invalid.
    Broken,
}

/// Appends one record with as many of `entries` as fit into `capacity` bytes and [`BODY_TARGET`]. Returns the
/// number of entries written and the new chain. If no entry fits, nothing is appended.
pub(super) fn write_entries(
    out: &mut Vec<u8>,
    meta: Meta,
    entries: &[LogEntry],
    capacity: usize,
    previous_chain: u32,
) -> (usize, u32) {
    let mut count = 0;
    let mut body_len = 0;
    for entry in entries {
        let len = ENTRY_HEADER_LEN + entry.data.len();
        if HEADER_LEN + body_len + len > capacity || (count > 0 && body_len + len > BODY_TARGET) {
            break;
        }
        body_len += len;
        count += 1;
    }
    if count == 0 {
        return (0, previous_chain);
    }

    let start =
        write_header(out, meta, TYPE_ENTRIES, u32::try_from(count).expect("a record holds few entries"), body_len);
    for entry in &entries[..count] {
        out.extend_from_slice(&u32::try_from(entry.data.len()).expect("fits a segment").to_le_bytes());
        out.extend_from_slice(&kind_code(entry.kind).to_le_bytes());
        out.extend_from_slice(&entry.term.0.to_le_bytes());
        out.extend_from_slice(&entry.data);
    }
    (count, write_chain(out, start, previous_chain))
}

/// Length of the opened record.
pub(super) const OPENED_LEN: usize = HEADER_LEN + OPENED_BODY_LEN;

/// Appends the record that is written each time the log is opened, and returns the new chain.
///
/// Suppose that a crash tears record 5 but leaves record 6 intact. If the member wrote the same record 5 again, the
/// stale record 6 would continue its chain and become valid. The opened record is written first, and its unique epoch
/// makes the chain differ.
pub(super) fn write_opened(out: &mut Vec<u8>, meta: Meta, epoch: u64, previous_chain: u32) -> u32 {
    let start = write_header(out, meta, TYPE_OPENED, 0, OPENED_BODY_LEN);
    out.extend_from_slice(&epoch.to_le_bytes());
    write_chain(out, start, previous_chain)
}

/// Appends a header whose chain is still zero, and returns its offset in `out`.
fn write_header(out: &mut Vec<u8>, meta: Meta, record_type: u32, count: u32, body_len: usize) -> usize {
    let start = out.len();
    out.reserve(HEADER_LEN + body_len);
    out.extend_from_slice(&u32::try_from(body_len).expect("fits a segment").to_le_bytes());
    out.extend_from_slice(&meta.generation.to_le_bytes());
    out.extend_from_slice(&record_type.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&meta.first.0.to_le_bytes());
    out.extend_from_slice(&meta.prev_term.0.to_le_bytes());
    out.extend_from_slice(&meta.commit.0.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    start
}

/// Fills in and returns the chain of the record at `start`, which is the last in `out`.
fn write_chain(out: &mut [u8], start: usize, previous_chain: u32) -> u32 {
    let (header, body) = out[start..].split_at(HEADER_LEN);
    let chain = chained(previous_chain, &header[..CHAIN_AT], body);
    out[start + CHAIN_AT..start + HEADER_LEN].copy_from_slice(&chain.to_le_bytes());
    chain
}

fn chained(previous_chain: u32, header: &[u8], body: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&previous_chain.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc, header), body)
}

/// Parses the record at the start of `buf`. `capacity` is the number of bytes left in the segment.
pub(super) fn parse(buf: &[u8], generation: u32, capacity: usize, previous_chain: u32) -> Parsed<'_> {
    if capacity < HEADER_LEN {
        return Parsed::Blank;
    }
    if buf.len() < HEADER_LEN {
        return Parsed::Need(HEADER_LEN);
    }
    // Zero-filled space has generation 0, and real generations start at 1.
    if u32_at(buf, GENERATION_AT) != generation {
        return Parsed::Blank;
    }
    let len = HEADER_LEN + u32_at(buf, BODY_LEN_AT) as usize;
    if len > capacity {
        return Parsed::Broken;
    }
    if buf.len() < len {
        return Parsed::Need(len);
    }

    let (header, body) = buf[..len].split_at(HEADER_LEN);
    let chain = chained(previous_chain, &header[..CHAIN_AT], body);
    if chain != u32_at(buf, CHAIN_AT) {
        return Parsed::Broken;
    }

    let count = u32_at(buf, COUNT_AT);
    let content = match u32_at(buf, TYPE_AT) {
        TYPE_ENTRIES if count > 0 => Content::Entries { count },
        TYPE_OPENED if body.len() == OPENED_BODY_LEN && count == 0 => Content::Opened { epoch: u64_at(body, 0) },
        _ => return Parsed::Broken,
    };
    let meta = Meta {
        generation,
        first: LogIndex(u64_at(buf, FIRST_INDEX_AT)),
        prev_term: Term(u64_at(buf, PREV_TERM_AT)),
        commit: LogIndex(u64_at(buf, COMMIT_AT)),
    };
    let record = Record { meta, content, chain, len, body };
    if record.is_valid() { Parsed::Record(record) } else { Parsed::Broken }
}

impl Record<'_> {
    /// Checks that the numbers are in range and the entries fill the body exactly. The accessors below rely on this.
    fn is_valid(&self) -> bool {
        let Meta { first, prev_term, commit, .. } = self.meta;
        if [first.0, prev_term.0, commit.0].into_iter().any(|number| number >= NUMBER_END) {
            return false;
        }

        let Content::Entries { count } = self.content else { return true };
        let mut at = 0;
        for _ in 0..count {
            if self.body.len() - at < ENTRY_HEADER_LEN {
                return false;
            }
            let kind = kind_of(u32_at(self.body, at + ENTRY_KIND_AT));
            let term = u64_at(self.body, at + ENTRY_TERM_AT);
            if kind.is_none() || term >= NUMBER_END {
                return false;
            }
            let len = u32_at(self.body, at) as usize;
            at += ENTRY_HEADER_LEN;
            if self.body.len() - at < len {
                return false;
            }
            at += len;
        }
        at == self.body.len() && first.0 > 0
    }

    /// Terms of the entries, in order.
    pub(super) fn terms(&self) -> impl Iterator<Item = Term> + '_ {
        self.positions().map(|(_, term, _)| term)
    }

    /// Returns the entries as slices of `buffer`, in which the record begins at `start`.
    pub(super) fn entries<'b>(&'b self, buffer: &'b Bytes, start: usize) -> impl Iterator<Item = LogEntry> + 'b {
        self.positions().zip(self.meta.first.0..).map(move |((kind, term, range), index)| LogEntry {
            index: LogIndex(index),
            term,
            kind,
            data: buffer.slice(start + HEADER_LEN + range.start..start + HEADER_LEN + range.end),
        })
    }

    /// Returns each entry's kind and term, and the range of its data in the body.
    fn positions(&self) -> impl Iterator<Item = (EntryKind, Term, std::ops::Range<usize>)> + '_ {
        let count = match self.content {
            Content::Entries { count } => count,
            Content::Opened { .. } => 0,
        };
        let mut at = 0;
        (0..count).map(move |_| {
            let len = u32_at(self.body, at) as usize;
            let kind = kind_of(u32_at(self.body, at + ENTRY_KIND_AT)).expect("checked when the record was parsed");
            let term = Term(u64_at(self.body, at + ENTRY_TERM_AT));
            let start = at + ENTRY_HEADER_LEN;
            at = start + len;
            (kind, term, start..at)
        })
    }
}

/// Disk values; never renumber.
fn kind_code(kind: EntryKind) -> u32 {
    match kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    }
}

fn kind_of(code: u32) -> Option<EntryKind> {
    Some(match code {
        0 => EntryKind::Normal,
        1 => EntryKind::ConfChange,
        2 => EntryKind::ConfChangeV2,
        _ => return None,
    })
}

pub(super) fn u32_at(buf: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(buf[at..at + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(buf: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(buf[at..at + 8].try_into().expect("eight bytes"))
}
