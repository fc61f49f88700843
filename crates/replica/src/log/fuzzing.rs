//! Fuzzes the log directory. A log that opens must be fully readable, and unchanged when reopened.

use conclave_storage::{fs::LogIo, types::LogIndex};

use super::{
    LogEntry, LogOptions, LogStore, Recovered, hard_state, record,
    segment::{self, Header, HeaderRead, RECORDS},
};
use crate::tests::group::MemoryIo;

const OPTIONS: LogOptions = LogOptions { segment_bytes: LogOptions::MIN_SEGMENT_BYTES, log_id: 7, must_exist: true };
/// Segments that an input may fill.
const SEGMENTS: u64 = 3;

/// The first byte selects the checksums to fix up. Writes follow, each with a file, offset, length and data.
pub fn log(input: &[u8]) {
    let Some((&sealed, mut rest)) = input.split_first() else { return };
    let dir = MemoryIo::default();
    while let Some(([file, low, high, length], after)) = rest.split_first_chunk() {
        let (bytes, after) = after.split_at(after.len().min(usize::from(*length)));
        let (slot, at) = (u64::from(*file) % (SEGMENTS + 1), u64::from(u16::from_le_bytes([*low, *high]) >> 2));
        let name = if slot == SEGMENTS { hard_state::FILE.to_owned() } else { segment::file_name(slot) };
        let file = dir.create(&name).expect("memory takes it");
        if slot < SEGMENTS {
            dir.write_at(&file, LogOptions::MIN_SEGMENT_BYTES, &[]).expect("memory takes it");
        }
        dir.write_at(&file, at, bytes).expect("memory takes it");
        rest = after;
    }
    seal(&dir, sealed);
    let Some((found, entries)) = open(&dir) else { return };
    let (again, same) = open(&dir).expect("it opened before");
    assert_eq!(
        Recovered { epoch: found.epoch, torn: None, repaired_hard_state: false, ..again },
        Recovered { torn: None, repaired_hard_state: false, ..found }
    );
    assert_eq!(entries, same);
}

/// Returns the log's contents, if it opens.
fn open(dir: &MemoryIo) -> Option<(Recovered, Vec<LogEntry>)> {
    let (store, found) = LogStore::open(dir.clone(), OPTIONS).ok()?;
    let reader = store.reader();
    let entries = reader.read(found.first, found.last.next(), u64::MAX).expect("it was read when it was opened");
    let indexes = entries.iter().map(|entry| entry.index);
    assert!(indexes.eq((found.first.0..=found.last.0).map(LogIndex)));
    assert!(entries.iter().all(|entry| reader.term(entry.index) == Some(entry.term)));
    Some((found, entries))
}

/// Fixes up checksums. The bits of `which` select the HardState slots, segment headers, watermarks, a watermark
/// covering all records, and the record chain.
fn seal(dir: &MemoryIo, which: u8) {
    let put = |file: &mut [u8], at: usize, length: usize, bit: u8| {
        if which & bit != 0 && file.len() >= at + length + 4 {
            let crc = crc32c::crc32c(&file[at..at + length]);
            file[at + length..at + length + 4].copy_from_slice(&crc.to_le_bytes());
        }
    };
    for (name, file) in dir.0.lock().expect("no other reference exists").iter() {
        let mut file = file.lock().expect("no other reference exists");
        if name == hard_state::FILE {
            [0, 4096].into_iter().for_each(|at| put(&mut file, at, 80, 1));
            continue;
        }
        put(&mut file, 0, 76, 2);
        let HeaderRead::Header(header) = Header::decode(&file) else { continue };
        let (end, chain) = if which & 16 == 0 { (RECORDS, header.seed()) } else { chain(&mut file, &header) };
        if which & 8 != 0 {
            let watermark = segment::SyncWatermark { end, chain, ..header.first_watermark(u64::from(which)) };
            let at = usize::try_from(watermark.offset()).expect("within the head");
            file[at..at + 48].copy_from_slice(&watermark.encode());
        }
        [4096, 8192].into_iter().for_each(|at| put(&mut file, at, 44, 4));
    }
}

/// Rewrites the records' checksums into a valid chain. Returns its end offset and last checksum.
fn chain(file: &mut [u8], header: &Header) -> (u64, u32) {
    let (mut at, mut chain) = (usize::try_from(RECORDS).expect("three pages"), header.seed());
    while at + record::HEADER <= file.len() && record::u32_at(file, at + 4) == header.tag() {
        let length = record::HEADER.saturating_add(record::u32_at(file, at) as usize);
        if length > file.len() - at {
            break;
        }
        let crc = crc32c::crc32c_append(crc32c::crc32c(&chain.to_le_bytes()), &file[at..at + 40]);
        chain = crc32c::crc32c_append(crc, &file[at + record::HEADER..at + length]);
        file[at + 40..at + 44].copy_from_slice(&chain.to_le_bytes());
        at += length;
    }
    (at as u64, chain)
}
