//! A batch reads the newest record, however prefetches and writes interleave.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::engine::{Batch, Engine, EngineOptions, Key, MemoryEngine, Read};

#[test]
fn a_prefetched_record_is_never_outdated() {
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    let engine = Engine::memory();
    let prefetched = &engine.caches.prefetched;
    let mut model = BTreeMap::new();
    let mut unfinished = Vec::new();
    let mut hits = 0;
    for step in 0..5000 {
        let key = Bytes::from(vec![rng.random_range(1..5_u8)]);
        match rng.random_range(0..30) {
            0 => {
                engine.replace(engine.replacement());
                model.clear();
            }
            1..10 => {
                let reserved_at = prefetched.reserve(std::slice::from_ref(&key));
                unfinished.push((reserved_at, engine.view().get(&Key::Cur(&key)), key.clone()));
            }
            10..20 if !unfinished.is_empty() => {
                let (reserved_at, record, key) = unfinished.swap_remove(rng.random_range(0..unfinished.len()));
                prefetched.fill(&[key], vec![record], reserved_at);
            }
            choice => {
                let mut batch = Batch::new(engine.view());
                if choice % 3 == 0 {
                    batch.delete(&Key::Cur(&key));
                    model.remove(&key);
                } else {
                    batch.put(&Key::Cur(&key), step.to_string().into());
                    model.insert(key.clone(), Bytes::from(step.to_string()));
                }
                engine.write(batch);
            }
        }

        if let Some(record) = prefetched.get(&key, engine.view().included_batches) {
            assert_eq!(record.as_ref(), model.get(&key), "step {step}");
            hits += 1;
        }
        assert_eq!(Batch::new(engine.view()).get(&Key::Cur(&key)).as_ref(), model.get(&key), "step {step}");
    }
    assert!(hits > 100, "{hits} hits");
}

#[test]
fn adjacent_missing_and_scattered_keys_are_all_prefetched() {
    let key = |number: u16| Bytes::from(number.to_be_bytes().to_vec());
    let record = |number: u16| (!number.is_multiple_of(7)).then(|| key(number));
    let engine = Engine::new(Arc::new(MemoryEngine::new(0)), &EngineOptions::default());
    let mut batch = Batch::new(engine.view());
    (0..3_000).filter_map(record).for_each(|key| batch.put(&Key::Cur(&key), key.clone()));
    engine.write(batch);

    let numbers = (0..200).chain((200..3_000).step_by(20));
    engine.prefetch(&numbers.clone().map(key).collect::<Vec<_>>());
    for number in numbers {
        assert_eq!(engine.caches.prefetched.get(&key(number), 1), Some(record(number)), "{number}");
    }
}
