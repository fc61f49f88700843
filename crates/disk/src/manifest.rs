//! Validates RocksDB's manifest (its list of files) before RocksDB reads it.
//!
//! RocksDB treats an unreadable record as an interrupted final write, so a corrupt length in the middle silently rolls
//! the store back to an earlier flush. A type byte corrupted into a recycled-log type makes its reader loop forever
//! (11.8.1, `db/log_reader.cc`). This module therefore rejects an invalid record that is followed by valid ones, or
//! that no interrupted write could produce.
//!
//! The format is LevelDB's log format: 32 KiB blocks of records, which never cross a block. A record header holds a
//! masked CRC-32C of type and data, a two-byte length and a one-byte type, little-endian.

use std::{fs::File, io::Read, path::Path};

use conclave_storage::engine::OpenError;

const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 7;
/// The constant that RocksDB adds to a rotated checksum (`util/crc32c.h`).
const MASK: u32 = 0xa282_ead8;
/// A manifest uses only the types full, first, middle and last. Type 0 is preallocated space.
const LAST_TYPE: u8 = 4;

/// Rejects a store with a corrupt manifest. A missing manifest is left for RocksDB to report.
pub(crate) fn check(dir: &Path) -> Result<(), OpenError> {
    let Ok(current) = std::fs::read_to_string(dir.join("CURRENT")) else { return Ok(()) };
    let path = dir.join(current.trim_end());
    // An empty `CURRENT` resolves to the directory itself.
    if !path.is_file() {
        return Ok(());
    }
    let Ok(mut file) = File::open(&path) else { return Ok(()) };

    // The file offset of the first record that looks like an interrupted write. Such a record is acceptable only at the
    // end of the manifest, so the blocks after it are still read.
    let mut first_torn_offset = None;
    for block_number in 0.. {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let read = file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block);
        read.map_err(|error| OpenError::Io(format!("{}: {error}", path.display())))?;
        if block.is_empty() {
            break;
        }

        let state = inspect(&block);
        let corrupt = match state {
            BlockState::Corrupt(at) => Some(block_number * BLOCK_BYTES + at),
            // A later valid record proves that the invalid one was once complete.
            _ if first_torn_offset.is_some() && valid_record_len(&block, 0).is_some() => first_torn_offset,
            _ => None,
        };
        if let Some(at) = corrupt {
            return Err(OpenError::corrupt(&path, format!("the record at byte {at} is damaged")));
        }
        if let (BlockState::Torn(at), None) = (state, first_torn_offset) {
            first_torn_offset = Some(block_number * BLOCK_BYTES + at);
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum BlockState {
    Intact,
    /// Unreadable from this offset in the block, possibly because of an interrupted write.
    Torn(usize),
    /// Unreadable from this offset in the block, in a way that no interrupted write explains.
    Corrupt(usize),
}

fn inspect(block: &[u8]) -> BlockState {
    let mut at = 0;
    while block.len() - at >= HEADER_BYTES {
        let Some(length) = valid_record_len(block, at) else {
            let has_unknown_type = block[at + 6] > LAST_TYPE;
            // The record's length cannot be trusted, so look for a later record at every byte.
            let has_later_record = || (at + 1..block.len()).any(|later| valid_record_len(block, later).is_some());
            return if has_unknown_type || has_later_record() { BlockState::Corrupt(at) } else { BlockState::Torn(at) };
        };
        at += length;
    }
    // The remainder is padding or, in the last block, an incomplete header.
    BlockState::Intact
}

/// Returns the record's length including its header, if it is valid.
fn valid_record_len(block: &[u8], at: usize) -> Option<usize> {
    let head = block.get(at..)?.first_chunk::<HEADER_BYTES>()?;
    let masked_checksum = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
    let length = HEADER_BYTES + usize::from(u16::from_le_bytes([head[4], head[5]]));
    // The checksum covers the type, which is the header's last byte, and the data.
    let covered = block.get(at + HEADER_BYTES - 1..at + length)?;
    let is_known_type = (1..=LAST_TYPE).contains(&head[6]);
    (is_known_type && masked_checksum.wrapping_sub(MASK).rotate_left(15) == crc32c::crc32c(covered)).then_some(length)
}
