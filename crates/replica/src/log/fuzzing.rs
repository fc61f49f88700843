//! Fuzzes the log directory. A log that opens must be fully readable, and unchanged when reopened.

use conclave_storage::{fs::LogIo, types::LogIndex};

use super::{
    LogEntry, LogOptions, LogStore, Recovered, hard_state, record,
    segment::{self, Header, HeaderRead, RECORDS_OFFSET},
};
use crate::tests::group::MemoryIo;

const OPTIONS: LogOptions = LogOptions { segment_bytes: LogOptions::MIN_SEGMENT_BYTES, log_id: 7, must_exist: true };
/// Segments that an input may fill.
const SEGMENTS: u64 = 3;

// The bits of an input's first byte. Each makes one kind of checksum valid, so that the fuzzer gets past it.
const SEAL_HARD_STATE: u8 = 1;
const SEAL_HEADERS: u8 = 2;
const SEAL_WATERMARKS: u8 = 4;
/// Also writes a watermark that covers all records.
const COVER_RECORDS: u8 = 8;
const SEAL_RECORDS: u8 = 16;

// The on-disk format. Each `*_CHECKED_BYTES` is the length of the fields that precede a structure's checksum.
const CRC_BYTES: usize = 4;
const HARD_STATE_OFFSETS: [usize; 2] = [0, 4096];
const HARD_STATE_CHECKED_BYTES: usize = 80;
const SEGMENT_HEADER_CHECKED_BYTES: usize = 76;
/// A segment has two slots for its *watermark*, which says how far its records have been synced.
const WATERMARK_OFFSETS: [usize; 2] = [4096, 8192];
const WATERMARK_CHECKED_BYTES: usize = 44;
const RECORD_HEADER_CHECKED_BYTES: usize = 40;

/// Builds a log directory from `input`, and opens it twice.
///
/// The first byte selects the checksums to fix up. Writes follow, each with a file, offset, length and data.
pub fn log(input: &[u8]) {
    let Some((&seal_bits, mut rest)) = input.split_first() else { return };
    let dir = MemoryIo::default();
    while let Some(([file, low, high, length], after)) = rest.split_first_chunk() {
        let (bytes, after) = after.split_at(after.len().min(usize::from(*length)));
        let number = u64::from(*file) % (SEGMENTS + 1);
        // Offsets stay below 16 KiB, which covers a segment's header, watermarks and first records.
        let at = u64::from(u16::from_le_bytes([*low, *high]) >> 2);
        let name = if number == SEGMENTS { hard_state::FILE.to_owned() } else { segment::file_name(number) };
        let file = dir.create(&name).expect("memory takes it");
        if number < SEGMENTS {
            // An empty write at the end extends the segment to its full size.
            dir.write_at(&file, LogOptions::MIN_SEGMENT_BYTES, &[]).expect("memory takes it");
        }
        dir.write_at(&file, at, bytes).expect("memory takes it");
        rest = after;
    }
    seal(&dir, seal_bits);

    let Some((recovered, entries)) = open(&dir) else { return };
    let (reopened, reread) = open(&dir).expect("it opened before");
    // Three fields may differ: each opening raises the epoch, and only the first has damage to repair.
    assert_eq!(
        Recovered { epoch: recovered.epoch, torn: None, repaired_hard_state: false, ..reopened },
        Recovered { torn: None, repaired_hard_state: false, ..recovered }
    );
    assert_eq!(entries, reread);
}

/// Returns the log's contents, if it opens.
fn open(dir: &MemoryIo) -> Option<(Recovered, Vec<LogEntry>)> {
    let (store, recovered) = LogStore::open(dir.clone(), OPTIONS).ok()?;
    let reader = store.reader();
    let entries =
        reader.read(recovered.first, recovered.last.next(), u64::MAX).expect("it was read when it was opened");
    let indexes = entries.iter().map(|entry| entry.index);
    assert!(indexes.eq((recovered.first.0..=recovered.last.0).map(LogIndex)));
    assert!(entries.iter().all(|entry| reader.term(entry.index) == Some(entry.term)));
    Some((recovered, entries))
}

/// Fixes up the selected checksums.
fn seal(dir: &MemoryIo, seal_bits: u8) {
    let append_crc = |file: &mut [u8], at: usize, length: usize, bit: u8| {
        if seal_bits & bit != 0 && file.len() >= at + length + CRC_BYTES {
            let crc = crc32c::crc32c(&file[at..at + length]);
            file[at + length..at + length + CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
        }
    };

    for (name, file) in dir.0.lock().expect("no other reference exists").iter() {
        let mut file = file.lock().expect("no other reference exists");
        if name == hard_state::FILE {
            for at in HARD_STATE_OFFSETS {
                append_crc(&mut file, at, HARD_STATE_CHECKED_BYTES, SEAL_HARD_STATE);
            }
            continue;
        }

        append_crc(&mut file, 0, SEGMENT_HEADER_CHECKED_BYTES, SEAL_HEADERS);
        let HeaderRead::Header(header) = Header::decode(&file) else { continue };
        let (end, chain) = if seal_bits & SEAL_RECORDS == 0 {
            (RECORDS_OFFSET, header.initial_chain())
        } else {
            seal_records(&mut file, &header)
        };
        if seal_bits & COVER_RECORDS != 0 {
            let watermark = segment::SyncWatermark { end, chain, ..header.first_watermark(u64::from(seal_bits)) };
            let at = usize::try_from(watermark.offset()).expect("within the head");
            file[at..at + WATERMARK_CHECKED_BYTES + CRC_BYTES].copy_from_slice(&watermark.encode());
        }
        for at in WATERMARK_OFFSETS {
            append_crc(&mut file, at, WATERMARK_CHECKED_BYTES, SEAL_WATERMARKS);
        }
    }
}

/// Rewrites the records' checksums into a valid *chain*, in which each checksum also covers the previous one. Returns
/// the end offset and checksum of the last record.
fn seal_records(file: &mut [u8], header: &Header) -> (u64, u32) {
    let mut at = usize::try_from(RECORDS_OFFSET).expect("three pages");
    let mut chain = header.initial_chain();
    // A record starts with two `u32`s: the length of its data, and the tag of its segment.
    while at + record::HEADER_LEN <= file.len() && record::u32_at(file, at + 4) == header.tag() {
        let length = record::HEADER_LEN.saturating_add(record::u32_at(file, at) as usize);
        if length > file.len() - at {
            break;
        }
        let crc_at = at + RECORD_HEADER_CHECKED_BYTES;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&chain.to_le_bytes()), &file[at..crc_at]);
        chain = crc32c::crc32c_append(crc, &file[at + record::HEADER_LEN..at + length]);
        file[crc_at..crc_at + CRC_BYTES].copy_from_slice(&chain.to_le_bytes());
        at += length;
    }
    (at as u64, chain)
}
