//! Fuzzes snapshot parsing, for data from a peer, the disk or a backup file.

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, Key},
    types::Revision,
};

use super::{
    Checker, InvalidSnapshot, Records, SAVED_TAIL_BYTES, SavedValidator, SnapshotMeta, SnapshotWriter, StreamValidator,
    TrailerBuilder, format,
};

type CheckedSnapshot = (Vec<Records>, Result<Option<SnapshotMeta>, InvalidSnapshot>);

/// The first byte selects the chunk size and whether to fix the checksums.
pub fn snapshot(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    let mut bytes = bytes.to_vec();
    if mode % 2 == 0 {
        seal(&mut bytes);
    }
    let found = read(&bytes, bytes.len().max(1));
    assert_eq!(read(&bytes, 1 + usize::from(mode)), found, "in chunks");
    let whole = match &found.1 {
        Ok(Some(meta)) => {
            copy(meta, &found.0);
            Some(meta.clone())
        }
        _ => None,
    };
    let mut saving = TrailerBuilder::new();
    saving.pass(&bytes);
    let file = [bytes, saving.end()].concat();
    assert_eq!(saved(&file), whole);
    assert_eq!(validate_stream(&file, 1 + usize::from(mode)), whole);
}

/// Returns the records, and the metadata if the snapshot is complete.
fn read(bytes: &[u8], chunk_size: usize) -> CheckedSnapshot {
    let (mut checker, mut records) = (Checker::new(), Vec::new());
    let checked = bytes.chunks(chunk_size).try_for_each(|chunk| checker.push(chunk, &mut |block| records.push(block)));
    let meta = checker.meta().cloned().filter(|_| checker.is_complete());
    (records, checked.map(|()| meta))
}

/// Checks that a store loaded from the snapshot exports the same records.
fn copy(meta: &SnapshotMeta, records: &[Records]) {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let all = |blocks: &[Records]| -> Vec<(Family, Bytes, Bytes)> {
        let records = |block: &Records| {
            let family = block.family;
            block.records.clone().into_iter().map(move |(key, value)| (family, key, value))
        };
        blocks.iter().flat_map(records).collect()
    };
    for (family, key, value) in all(records) {
        batch.put(&Key::decode(family, &key).expect("the checker has read it"), value);
    }
    engine.write(batch);
    let mut writer = SnapshotWriter::new(engine.view(), meta.clone(), Revision::NEVER);
    let chunks = (0..).map_while(|number| writer.chunk(number));
    let (again, checked) = read(&chunks.flat_map(|chunk| chunk.bytes).collect::<Vec<_>>(), format::CHUNK_BYTES);
    assert_eq!((all(&again), checked), (all(records), Ok(Some(meta.clone()))));
}

fn saved(file: &[u8]) -> Option<SnapshotMeta> {
    let tail: &[u8; SAVED_TAIL_BYTES] = file.last_chunk()?;
    let mut saved = SavedValidator::new(file.len() as u64, tail).ok()?;
    saved.push(file, &mut |_| {}).ok()?;
    saved.finish().ok()
}

fn validate_stream(file: &[u8], chunk_size: usize) -> Option<SnapshotMeta> {
    let mut validator = StreamValidator::new();
    file.chunks(chunk_size).try_for_each(|chunk_size| validator.push(chunk_size, &mut |_| {})).ok()?;
    validator.finish(&mut |_| {}).ok()
}

/// Fixes the checksums, counts and digest, so that fuzzing reaches the data they cover.
fn seal(bytes: &mut [u8]) {
    let put = |bytes: &mut [u8], at: usize, crc: u32| bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    if bytes.len() < format::HEAD_FIXED {
        return;
    }
    let mut at = format::HEAD_FIXED.saturating_add(format::u32_at(bytes, 12) as usize);
    if at + 4 > bytes.len() {
        return;
    }
    let crc = crc32c::crc32c(&bytes[..at]);
    put(bytes, at, crc);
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
        } else if length as usize == 8 * counted + 20 {
            let mut digest = format::Digest::of_head(bytes);
            digest.update(&bytes[..at]);
            let body = counts[..counted].iter().flat_map(|count| count.to_le_bytes()).chain(digest.finish());
            bytes[at + format::BLOCK_HEAD..end].iter_mut().zip(body).for_each(|(slot, byte)| *slot = byte);
        }
        let crc = crc32c::crc32c(&bytes[at..at + 12]);
        let crc = crc32c::crc32c_append(crc, &bytes[at + format::BLOCK_HEAD..end]);
        put(bytes, at + 12, crc);
        at = end;
    }
}
