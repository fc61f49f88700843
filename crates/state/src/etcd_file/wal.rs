//! Reads etcd's write-ahead log.
//!
//! A segment is a series of frames: eight bytes of length (little-endian; the top byte describes the padding), a
//! protobuf record, and padding to eight bytes. Each record carries a CRC-32C of all record data so far, across
//! segments.
//!
//! A migration of an etcd data directory creates a [`Wal`] with the database's *consistent index*, the index of the
//! last entry that the database reflects. It then passes each segment file to [`Wal::read_segment`], oldest first. The
//! entries after that index, the *tail*, are kept in memory to be replayed.

use std::io::Read;

use bytes::Bytes;
use conclave_storage::types::{ClusterId, MemberId};
use prost::Message;

use super::{InvalidFile, v2};

// The kinds of record.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The size of a frame's length field.
const LENGTH_BYTES: usize = 8;
/// Clears the top byte of that field, which describes the padding.
const LENGTH_MASK: u64 = u64::MAX >> 8;
const FRAME_ALIGNMENT: usize = 8;
const SECTOR_BYTES: usize = 512;
/// Bounds the entries held in memory. etcd commits its database every 100 ms, so a real tail is far smaller.
const MAX_TAIL_BYTES: usize = 1 << 30;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

#[derive(Message)]
pub(super) struct Entry {
    /// 0 for a request; otherwise a membership change.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) data: Bytes,
}

impl Entry {
    pub(super) fn is_membership_change(&self) -> bool {
        self.kind != 0
    }
}

#[derive(Message)]
pub(super) struct HardState {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

#[derive(Message)]
pub(super) struct Snapshot {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// Absent before etcd 3.5, and at index 0.
    #[prost(message, optional, tag = "3")]
    pub(super) conf_state: Option<ConfState>,
}

#[derive(Message)]
pub(super) struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(super) learners: Vec<u64>,
}

/// What a migration needs from the WAL to complete a database.
#[derive(Default)]
pub struct Wal {
    /// The database's consistent index.
    pub(super) applied: u64,
    metadata: Metadata,
    pub(super) hard_state: HardState,
    /// The newest snapshot that the database covers.
    pub(super) snapshot: Option<Snapshot>,
    /// All membership changes, and all entries after `applied`.
    pub(super) entries: Vec<Entry>,
    /// The size of everything that was added to `entries`, including entries that were replaced since.
    entry_bytes: usize,
    /// Term and index of the last entry.
    last: (u64, u64),
    /// The index of the last entry that sets a key in the v2 store, or 0.
    pub(super) last_v2_write: u64,
    /// The running checksum. `None` before the first record.
    crc: Option<u32>,
}

pub(super) fn decode<M: Message + Default>(data: &Bytes) -> Result<M, InvalidFile> {
    M::decode(data.clone()).map_err(|error| InvalidFile::Damaged(format!("a WAL record cannot be decoded: {error}")))
}

impl Wal {
    /// An empty WAL for a database with the consistent index `applied`.
    #[must_use]
    pub fn new(applied: u64) -> Self {
        Self { applied, ..Self::default() }
    }

    #[must_use]
    pub fn ids(&self) -> (ClusterId, MemberId) {
        (ClusterId(self.metadata.cluster), MemberId(self.metadata.member))
    }

    /// Term and index of the end of the log. Raft compares logs by this pair.
    #[must_use]
    pub fn end(&self) -> (u64, u64) {
        self.snapshot.as_ref().map_or(self.last, |snapshot| self.last.max((snapshot.term, snapshot.index)))
    }

    /// The highest index that this member knows to be committed.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.hard_state.commit.max(self.applied)
    }

    /// The entries that the database lacks. Those left over from before a leader's snapshot do not count. For example,
    /// the WAL has entries up to 12 of term 1, and then a snapshot at index 10 of term 2. The snapshot replaced that
    /// log, so the end is 10, and entries 11 and 12 are omitted.
    pub(super) fn tail(&self) -> impl Iterator<Item = &Entry> {
        let (_, end_index) = self.end();
        self.entries.iter().filter(move |entry| entry.index > self.applied && entry.index <= end_index)
    }

    /// Reads the next segment. Only the last one may end in an interrupted write, which etcd never acknowledged.
    ///
    /// # Errors
    /// If the segment is corrupt or does not continue the previous one, or if the complete log does not continue the database.
    pub fn read_segment(&mut self, mut file: impl Read, is_last: bool) -> Result<(), InvalidFile> {
        let mut segment = Vec::new();
        file.read_to_end(&mut segment)?;
        let mut offset = 0;
        while let Some(next) = self.read_frame(&segment, offset)? {
            offset = next;
        }

        // etcd preallocates segments, so zeros follow the last record.
        let is_clean = segment[offset..].chunks(SECTOR_BYTES).all(is_zero);
        let has_valid_end = is_clean || (is_last && is_torn(&segment, offset));
        if !has_valid_end {
            return Err(InvalidFile::Damaged(format!("the WAL record at offset {offset} fails its checksum")));
        }
        if is_last { self.check_complete() } else { Ok(()) }
    }

    /// Returns the offset after the frame, or `None` if no intact frame starts at `offset`.
    fn read_frame(&mut self, segment: &[u8], offset: usize) -> Result<Option<usize>, InvalidFile> {
        let Some((record, end)) = record_at(segment, offset) else { return Ok(None) };
        let expected = match record.kind {
            // This record repeats the checksum so far. In the first segment that is read, it gives the initial value.
            CRC => self.crc.unwrap_or(record.crc),
            _ => crc32c::crc32c_append(self.crc.unwrap_or(0), &record.data),
        };
        if record.crc != expected {
            return Ok(None);
        }
        self.crc = Some(expected);

        match record.kind {
            CRC => {}
            METADATA => self.metadata = decode(&record.data)?,
            HARD_STATE => self.hard_state = decode(&record.data)?,
            ENTRY => self.append(decode(&record.data)?)?,
            SNAPSHOT => {
                let snapshot: Snapshot = decode(&record.data)?;
                let newest_index = self.snapshot.as_ref().map_or(0, |known| known.index);
                if (newest_index..=self.applied).contains(&snapshot.index) {
                    self.snapshot = Some(snapshot);
                }
            }
            other => return Err(InvalidFile::Newer(format!("a WAL record of type {other}"))),
        }
        Ok(Some(end))
    }

    /// Adds an entry. As in Raft, it replaces any entries with the same or a higher index.
    fn append(&mut self, entry: Entry) -> Result<(), InvalidFile> {
        self.entries.truncate(self.entries.partition_point(|kept| kept.index < entry.index));
        self.last = (entry.term, entry.index);
        if !entry.is_membership_change() && v2::is_write(&entry.data) {
            self.last_v2_write = entry.index;
        }
        if entry.is_membership_change() || entry.index > self.applied {
            self.entry_bytes += size_of::<Entry>() + entry.data.len();
            self.entries.push(entry);
        }
        if self.entry_bytes > MAX_TAIL_BYTES {
            return Err(InvalidFile::Damaged("the database lags more than 1 GiB behind the WAL".to_owned()));
        }
        Ok(())
    }

    fn check_complete(&self) -> Result<(), InvalidFile> {
        let applied = self.applied;
        let commit = self.hard_state.commit;
        let (_, end) = self.end();
        if self.metadata.member == 0 {
            return Err(InvalidFile::Damaged("the WAL has no member ID".to_owned()));
        }
        // `append` keeps the indexes strictly ascending, so the right number of entries proves that there is no gap.
        // `committed` is at least `applied`, so the first test also keeps the subtraction from overflowing.
        let is_complete = end >= self.committed() && self.tail().count() as u64 == end - applied;
        if !is_complete {
            return Err(InvalidFile::Damaged(format!(
                "WAL entries are missing: the database is at index {applied}, {commit} is committed, and the WAL ends at {end}"
            )));
        }
        Ok(())
    }
}

/// The end of the record whose frame starts at `offset`.
fn record_end(segment: &[u8], offset: usize) -> Option<usize> {
    let length = u64::from_le_bytes(*segment.get(offset..)?.first_chunk()?) & LENGTH_MASK;
    usize::try_from(length).ok()?.checked_add(offset + LENGTH_BYTES)
}

/// Decodes the frame at `offset`. Returns its record and the offset of the next frame.
fn record_at(segment: &[u8], offset: usize) -> Option<(Record, usize)> {
    let end = record_end(segment, offset)?;
    let record = Record::decode(segment.get(offset + LENGTH_BYTES..end)?).ok()?;
    let padded = end.next_multiple_of(FRAME_ALIGNMENT);
    // Preallocated zeros decode as an empty record of kind 0.
    (record.kind != 0 && padded <= segment.len()).then_some((record, padded))
}

/// `bytes` must be at most a sector long.
fn is_zero(bytes: &[u8]) -> bool {
    *bytes == [0; SECTOR_BYTES][..bytes.len()]
}

/// Returns whether a crash explains the bad frame at `offset`: part of it never reached the disk, and etcd wrote no
/// records after it. Any other bad frame is corruption.
fn is_torn(segment: &[u8], offset: usize) -> bool {
    // The segment may end within the length field.
    let Some(end) = record_end(segment, offset) else { return true };
    let record_start = offset + LENGTH_BYTES;
    let frame_end = end.next_multiple_of(FRAME_ALIGNMENT);
    let is_cut_off = frame_end > segment.len();

    // Split the frame at the sector boundaries. A sector that was not written still holds zeros.
    let frame = &segment[record_start..frame_end.min(segment.len())];
    let bytes_to_boundary = SECTOR_BYTES - record_start % SECTOR_BYTES;
    let (first, rest) = frame.split_at(frame.len().min(bytes_to_boundary));
    let has_unwritten_sector = is_zero(first) || rest.chunks(SECTOR_BYTES).any(is_zero);

    (is_cut_off || has_unwritten_sector) && !has_intact_records(segment, record_start)
}

/// Returns whether two consecutive, intact records start anywhere from offset `from` on.
///
/// A single record after a bad frame cannot be verified, because its checksum continues that of the bad frame. Of two
/// records, the second can be verified against the first.
fn has_intact_records(segment: &[u8], from: usize) -> bool {
    let last_written_sector = segment.chunks(SECTOR_BYTES).rposition(|sector| !is_zero(sector));
    let written_bytes = last_written_sector.map_or(0, |last| (last + 1) * SECTOR_BYTES);

    (from..written_bytes).step_by(FRAME_ALIGNMENT).any(|offset| {
        let Some((record, next)) = record_at(segment, offset) else { return false };
        let Some((successor, _)) = record_at(segment, next) else { return false };
        successor.crc == crc32c::crc32c_append(record.crc, &successor.data)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    /// A segment with entries of these terms and indexes. Each entry is a little longer than a sector.
    fn segment(entries: &[(u64, u64)]) -> Vec<u8> {
        let entry = |&(term, index)| (ENTRY, Entry { kind: 0, term, index, data: vec![7; 600].into() }.encode_to_vec());
        let mut out = Vec::new();
        let mut crc = 0;
        let metadata = (METADATA, Metadata { member: 1, cluster: 2 }.encode_to_vec());
        for (kind, data) in [metadata].into_iter().chain(entries.iter().map(entry)) {
            crc = crc32c::crc32c_append(crc, &data);
            let record = Record { kind, crc, data: data.into() }.encode_to_vec();
            out.extend((record.len() as u64).to_le_bytes());
            out.extend(record);
            out.resize(out.len().next_multiple_of(FRAME_ALIGNMENT), 0);
        }
        out
    }

    fn tail(applied: u64, segment: &[u8]) -> Result<Vec<(u64, u64)>, InvalidFile> {
        let mut wal = Wal::new(applied);
        wal.read_segment(segment, true)?;
        Ok(wal.tail().map(|entry| (entry.term, entry.index)).collect())
    }

    #[test]
    fn a_new_leader_replaces_the_tail() {
        assert_eq!(tail(1, &segment(&[(1, 1), (1, 2), (1, 3), (1, 4), (2, 3)])).unwrap(), [(1, 2), (2, 3)]);
    }

    #[test]
    fn missing_entries_are_an_error() {
        assert!(tail(1, &segment(&[(1, 3)])).is_err(), "entry 2 is missing");
        assert!(tail(4, &segment(&[(1, 3)])).is_err(), "the WAL ends before the database");
    }

    #[test]
    fn only_the_last_segment_may_be_torn() {
        let mut torn = segment(&[(1, 1), (1, 2)]);
        // The second entry spans the second and third sectors. First cut it off, then leave its end unwritten.
        assert_eq!(tail(0, &torn[..1000]).unwrap(), [(1, 1)]);
        torn[2 * SECTOR_BYTES..].fill(0);
        assert_eq!(tail(0, &torn).unwrap(), [(1, 1)]);
        assert!(Wal::new(0).read_segment(&torn[..], false).is_err());
    }

    #[test]
    fn corruption_in_the_middle_never_shortens_the_log() {
        let entries = [(1, 1), (1, 2), (1, 3)];
        for bit in 0..segment(&entries[..1]).len() * 8 {
            let mut damaged = segment(&entries);
            damaged[bit / 8] ^= 1 << (bit % 8);
            // A flip may go unnoticed, for example in padding, but must then lose no entry.
            if let Ok(tail) = tail(0, &damaged) {
                assert_eq!(tail, entries, "bit {bit}");
            }
        }
    }
}
