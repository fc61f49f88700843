//! Fuzzes snapshot parsing, for data from a peer, the disk or a backup file.
//!
//! Three properties must hold for any input. The result does not depend on how the bytes are split into chunks. A valid
//! snapshot survives being loaded into a store and exported again. And once the trailer of a saved file is appended,
//! both validators of such files accept exactly the snapshots that the [`Checker`] accepts.

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, Key},
    types::Revision,
};

use super::{
    Checker, InvalidSnapshot, Records, SAVED_TAIL_BYTES, SavedValidator, SnapshotMeta, SnapshotWriter, StreamValidator,
    TrailerBuilder, format,
};

/// The offset of the ConfState's length in the snapshot's header. `format` describes the layout.
const CONF_STATE_LENGTH_OFFSET: usize = 12;
/// The offset of the checksum in a block's header.
const BLOCK_CRC_OFFSET: usize = 12;
/// The size of the digest in the end block.
const DIGEST_BYTES: usize = 20;

/// The blocks that were read, and the verdict. `Ok(None)` means that the snapshot is valid so far, but incomplete.
type CheckedSnapshot = (Vec<Records>, Result<Option<SnapshotMeta>, InvalidSnapshot>);

/// The first byte selects the chunk size and whether to fix the checksums.
pub fn snapshot(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    let chunk_size = 1 + usize::from(mode);
    let mut bytes = bytes.to_vec();
    if mode % 2 == 0 {
        fix_checksums(&mut bytes);
    }

    let found = read(&bytes, bytes.len().max(1));
    assert_eq!(read(&bytes, chunk_size), found, "in chunks");

    let (blocks, verdict) = &found;
    let accepted_meta = match verdict {
        Ok(Some(meta)) => {
            check_round_trip(meta, blocks);
            Some(meta.clone())
        }
        _ => None,
    };

    let mut trailer = TrailerBuilder::new();
    trailer.pass(&bytes);
    let file = [bytes, trailer.end()].concat();
    assert_eq!(validate_saved(&file), accepted_meta);
    assert_eq!(validate_stream(&file, chunk_size), accepted_meta);
}

/// Returns the records, and the metadata if the snapshot is complete.
fn read(bytes: &[u8], chunk_size: usize) -> CheckedSnapshot {
    let (mut checker, mut records) = (Checker::new(), Vec::new());
    let checked = bytes.chunks(chunk_size).try_for_each(|chunk| checker.push(chunk, &mut |block| records.push(block)));
    let meta = checker.meta().cloned().filter(|_| checker.is_complete());
    (records, checked.map(|()| meta))
}

/// Checks that a store loaded from the snapshot exports the same records.
fn check_round_trip(meta: &SnapshotMeta, records: &[Records]) {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let flatten = |blocks: &[Records]| -> Vec<(Family, Bytes, Bytes)> {
        let records = |block: &Records| {
            let family = block.family;
            block.records.clone().into_iter().map(move |(key, value)| (family, key, value))
        };
        blocks.iter().flat_map(records).collect()
    };
    for (family, key, value) in flatten(records) {
        batch.put(&Key::decode(family, &key).expect("the checker has read it"), value);
    }
    engine.write(batch);

    let mut writer = SnapshotWriter::new(engine.view(), meta.clone(), Revision::NEVER);
    let chunks = (0..).map_while(|number| writer.chunk(number));
    let (again, checked) = read(&chunks.flat_map(|chunk| chunk.bytes).collect::<Vec<_>>(), format::CHUNK_BYTES);
    assert_eq!((flatten(&again), checked), (flatten(records), Ok(Some(meta.clone()))));
}

/// Validates a file whose length and last bytes are known in advance, as on a disk.
fn validate_saved(file: &[u8]) -> Option<SnapshotMeta> {
    let tail: &[u8; SAVED_TAIL_BYTES] = file.last_chunk()?;
    let mut saved = SavedValidator::new(file.len() as u64, tail).ok()?;
    saved.push(file, &mut |_| {}).ok()?;
    saved.finish().ok()
}

/// Validates a file that arrives in chunks, with no length known in advance.
fn validate_stream(file: &[u8], chunk_size: usize) -> Option<SnapshotMeta> {
    let mut validator = StreamValidator::new();
    file.chunks(chunk_size).try_for_each(|chunk| validator.push(chunk, &mut |_| {})).ok()?;
    validator.finish(&mut |_| {}).ok().map(|(meta, _)| meta)
}

/// Fixes the checksums, counts and digest, so that fuzzing reaches the data they cover.
fn fix_checksums(bytes: &mut [u8]) {
    let put_crc = |bytes: &mut [u8], at: usize, crc: u32| bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    if bytes.len() < format::HEAD_FIXED {
        return;
    }
    let mut at = format::HEAD_FIXED.saturating_add(format::u32_at(bytes, CONF_STATE_LENGTH_OFFSET) as usize);
    if at + 4 > bytes.len() {
        return;
    }
    let crc = crc32c::crc32c(&bytes[..at]);
    put_crc(bytes, at, crc);
    at += 4;

    let counted = format::counted_families(format::version_of(bytes));
    let mut counts = [0_u64; Family::ALL.len()];
    while at + format::BLOCK_HEAD <= bytes.len() {
        let [length, code, count] = [0, 4, 8].map(|field| format::u32_at(bytes, at + field));
        let end = at + format::BLOCK_HEAD + length as usize;
        if end > bytes.len() {
            return;
        }
        if let Some(family) = Family::ALL.into_iter().find(|family| format::family_code(*family) == code) {
            counts[family as usize] += u64::from(count);
        } else if length as usize == 8 * counted + DIGEST_BYTES {
            // Treat this as the end block, which holds a u64 record count for each family and then the digest.
            let mut digest = format::Digest::of_head(bytes);
            digest.update(&bytes[..at]);
            let body = counts[..counted].iter().flat_map(|count| count.to_le_bytes()).chain(digest.finish());
            bytes[at + format::BLOCK_HEAD..end].iter_mut().zip(body).for_each(|(slot, byte)| *slot = byte);
        }
        let crc = crc32c::crc32c(&bytes[at..at + BLOCK_CRC_OFFSET]);
        let crc = crc32c::crc32c_append(crc, &bytes[at + format::BLOCK_HEAD..end]);
        put_crc(bytes, at + BLOCK_CRC_OFFSET, crc);
        at = end;
    }
}
