//! Corrupts synced log data, in the format of `docs/internals/disk-format.md`. Only data below the sync watermark is
//! damaged: above it, corruption is by design indistinguishable from an interrupted write.

use rand::{Rng, RngExt};

use super::{
    disk::{SECTOR, SimDisk},
    member::DIR,
};

const MAGIC: &[u8] = b"CNCLVLOG";
/// Offsets of a segment's generation, two sync watermarks and records; then the record header size.
const GENERATION: usize = 24;
const MARKS: [usize; 2] = [4096, 8192];
const RECORDS: usize = 12288;
const RECORD_HEAD: usize = 44;

/// Returns whether a segment offset is in a sync watermark.
pub(super) fn is_watermark(index: usize) -> bool {
    (MARKS[0]..RECORDS).contains(&index)
}

fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Corrupts the newest segment below its watermark with a bit flip, a zeroed tail or a misdirected sector. Returns
/// false if it has too few records.
pub fn damage(disk: &SimDisk, rng: &mut impl Rng) -> bool {
    let files = disk.files(DIR);
    let is_segment =
        |name: &str, bytes: &[u8]| name.ends_with(".seg") && bytes.len() > RECORDS && bytes.starts_with(MAGIC);
    let segments = files.iter().filter(|(name, bytes)| is_segment(name, bytes));
    let Some((name, bytes)) = segments.max_by_key(|(_, bytes)| number(bytes, GENERATION)) else { return false };
    let generation = number(bytes, GENERATION);
    let marks = MARKS.iter().filter(|index| number(bytes, **index) == generation);
    let Some(mark) = marks.max_by_key(|index| number(bytes, **index + 8)) else { return false };
    let end = usize::try_from(number(bytes, mark + 16)).expect("within a file");
    let mut records = Vec::new();
    let mut at = RECORDS;
    while at + RECORD_HEAD < end.min(bytes.len()) {
        records.push(at);
        let body = u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        at += RECORD_HEAD + body as usize;
    }
    if records.len() < 2 {
        return false;
    }
    let record = records[rng.random_range(1..records.len())];
    let (sector, stray) = (record / SECTOR * SECTOR, &bytes[rng.random_range(0..end / SECTOR) * SECTOR..][..SECTOR]);
    if rng.random_ratio(1, 3) && stray[record - sector] != bytes[record] {
        disk.misdirect(DIR, name, sector, stray);
    } else if rng.random() {
        disk.flip(DIR, name, record + RECORD_HEAD, 3);
    } else {
        disk.erase(DIR, name, record);
    }
    true
}
