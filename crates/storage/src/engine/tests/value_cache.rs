//! Tests that the cache of recent values agrees with the store.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::engine::{Batch, Engine, Key, Read, value_cache::ValueCache};

const BOUND: usize = 4 << 10;

/// Returns a random write to a hot or cold key. Values range from empty to larger than the cache.
fn entry(rng: &mut ChaCha8Rng) -> (String, Option<Bytes>) {
    let key = if rng.random() { rng.random_range(0..6) } else { rng.random_range(0..400) };
    let bytes = if rng.random_ratio(1, 20) { rng.random_range(0..2 * BOUND) } else { rng.random_range(0..300) };
    let value = rng.random_ratio(4, 5).then(|| vec![rng.random(); bytes].into());
    (format!("key-{key}"), value)
}

#[test]
fn the_writer_sees_its_writes_and_views_stay_unchanged() {
    let mut rng = ChaCha8Rng::seed_from_u64(21);
    let engine = Engine::memory();
    let (mut model, mut earlier) = (BTreeMap::new(), (engine.view(), BTreeMap::new()));
    for round in 0..600 {
        if round % 7 == 0 {
            earlier = (engine.view(), model.clone());
        }
        if round % 100 == 99 {
            model.clear();
            engine.replace(engine.replacement());
        }
        let mut batch = Batch::new(engine.view());
        for _ in 0..rng.random_range(1..8) {
            let (key, value) = entry(&mut rng);
            match &value {
                Some(value) => batch.put(&Key::Cur(key.as_bytes()), value.clone()),
                None => batch.delete(&Key::Cur(key.as_bytes())),
            }
            model.insert(key, value);
        }
        engine.write(batch);
        let batch = Batch::new(engine.view());
        for key in 0..400 {
            let key = format!("key-{key}");
            assert_eq!(
                batch.get(&Key::Cur(key.as_bytes())),
                model.get(&key).cloned().flatten(),
                "{key} in round {round}"
            );
            let then = earlier.1.get(&key).cloned().flatten();
            assert_eq!(earlier.0.get(&Key::Cur(key.as_bytes())), then, "{key} before round {round}");
        }
    }
}

#[test]
fn the_cache_is_bounded_and_holds_recent_writes() {
    let mut rng = ChaCha8Rng::seed_from_u64(22);
    let engine = Engine::memory();
    let recent = ValueCache::new(BOUND);
    let mut remembered = 0;
    for _ in 0..5_000 {
        let mut batch = Batch::new(engine.view());
        let (key, value) = entry(&mut rng);
        match &value {
            Some(value) => batch.put(&Key::Cur(key.as_bytes()), value.clone()),
            None => batch.delete(&Key::Cur(key.as_bytes())),
        }
        recent.record(batch, drop);
        assert!(recent.bytes() <= BOUND, "{} bytes", recent.bytes());
        let found = recent.get(crate::engine::Family::Cur, key.as_bytes(), recent.written_batches());
        assert!(found.is_none() || found == value, "{key}");
        remembered += usize::from(found.is_some());
    }
    assert!(remembered > 2_000, "{remembered} of 4,000 values were still cached when read immediately");
}
