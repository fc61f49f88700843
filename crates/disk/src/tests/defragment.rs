//! Tests that a full compaction removes garbage and changes no read.

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, EngineOptions, Family, Key, MetaKey, Read},
    types::{Revision, Sub},
};

fn options() -> EngineOptions {
    EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 2 << 20, ..Default::default() }
}

/// Returns incompressible bytes.
pub(super) fn noise(seed: u64, length: usize) -> Bytes {
    use rand::{Rng, SeedableRng};
    let mut bytes = vec![0; length];
    rand_chacha::ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}

fn contents(engine: &Engine) -> Vec<(Family, Vec<u8>, Bytes)> {
    let view = engine.view();
    let mut all = Vec::new();
    for family in Family::ALL {
        let mut cursor = view.scan(family, &[], None);
        while cursor.valid() {
            all.push((family, cursor.key().to_vec(), Bytes::copy_from_slice(cursor.value())));
            cursor.next();
        }
    }
    all
}

#[test]
fn defragmentation_removes_only_garbage() {
    let temp = tempfile::tempdir().unwrap();
    let engine = crate::open(&temp.path().join("kv"), &options()).unwrap();
    let fresh = engine.size().on_disk;
    assert!(fresh < 64 << 10, "a store without anything holds {fresh} bytes");
    for round in 0..6_u64 {
        for part in 0..4_u64 {
            let mut batch = Batch::new(engine.view());
            for number in 0..64_u64 {
                let key = format!("key{:04}", part * 64 + number);
                batch.put(&Key::Cur(key.as_bytes()), noise(round << 32 | part << 16 | number, 4_096));
            }
            let revision = Revision((round * 4 + part + 1).cast_signed());
            batch.put(&Key::Log { revision, sub: Sub(0) }, noise(revision.0.cast_unsigned(), 4_096));
            batch.put(&Key::Meta(MetaKey::Applied), Bytes::copy_from_slice(&revision.0.to_be_bytes()));
            engine.write(batch);
        }
    }
    let mut batch = Batch::new(engine.view());
    for number in 0..192 {
        batch.delete(&Key::Cur(format!("key{number:04}").as_bytes()));
    }
    engine.write(batch);
    let before = contents(&engine);
    let live: usize = before.iter().map(|(_, key, value)| key.len() + value.len()).sum();
    for chunk in engine.compaction_ranges() {
        engine.compact(&chunk);
    }
    assert_eq!(contents(&engine), before);
    let size = engine.size();
    assert!(size.on_disk < live as u64 + live as u64 / 10, "{live} live bytes need {}", size.on_disk);
    assert!(size.in_use <= size.on_disk);
    assert_eq!(engine.persisted(MetaKey::Applied).as_deref(), Some(&24_i64.to_be_bytes()[..]), "all was made durable");
    drop(engine);
    let engine = crate::open(&temp.path().join("kv"), &options()).unwrap();
    assert_eq!(contents(&engine), before);
}
