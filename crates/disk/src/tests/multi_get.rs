//! Tests that a multi-get matches individual gets for any key distribution.

use bytes::Bytes;
use conclave_storage::engine::{Batch, Engine, Key, Read};
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

use super::small;

const KEYS: u32 = 6_000;

/// Stores each key's number, then deletes keys before and after a flush, including a run too long for `View::with_bounded_scans`.
fn fill(engine: &Engine) {
    let mut batch = Batch::new(engine.view());
    (0..KEYS).map(u32::to_be_bytes).for_each(|key| batch.put(&Key::Cur(&key), Bytes::copy_from_slice(&key)));
    engine.write(batch);
    let delete = |keys: &mut dyn Iterator<Item = u32>| {
        let mut batch = Batch::new(engine.view());
        keys.for_each(|n| batch.delete(&Key::Cur(&n.to_be_bytes())));
        engine.write(batch);
    };
    delete(&mut (0..KEYS).step_by(7));
    engine.flush();
    delete(&mut (0..KEYS).step_by(11).chain(2_000..4_000));
}

fn on_both_engines(check: impl Fn(&Engine)) {
    let temp = tempfile::tempdir().unwrap();
    for engine in [crate::open(&temp.path().join("kv"), &small()).unwrap(), Engine::memory()] {
        fill(&engine);
        check(&engine);
    }
}

#[test]
fn multi_get_matches_single_gets() {
    on_both_engines(|engine| {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for _ in 0..1_000 {
            let (mut n, widest) = (rng.random_range(0..KEYS), [1, 3, 6, 50][rng.random_range(0..4)]);
            let mut next = || {
                n += if rng.random_bool(0.02) { 2_100 } else { rng.random_range(0..=widest) };
                n.to_be_bytes()
            };
            let mut names: Vec<_> = (0..70).map(|_| next()).collect();
            names.truncate(rng.random_range(1..=70));
            if rng.random_bool(0.2) {
                names.shuffle(&mut rng);
            }
            let keys: Vec<_> = names.iter().map(|name| Key::Cur(name)).collect();
            let mut batch = Batch::new(engine.view());
            batch.put(&keys[rng.random_range(0..keys.len())], Bytes::from_static(b"own"));
            batch.delete(&keys[rng.random_range(0..keys.len())]);
            let alone: Vec<_> = keys.iter().map(|key| batch.get(key)).collect();
            assert_eq!(batch.get_each(&keys, usize::MAX), alone, "{names:?}");
        }
    });
}

#[test]
fn multi_get_stops_at_the_byte_limit() {
    on_both_engines(|engine| {
        let batch = Batch::new(engine.view());
        for step in [1, 20] {
            let names: Vec<_> = (1..2_000_u32).step_by(step).map(u32::to_be_bytes).collect();
            let keys: Vec<_> = names.iter().map(|name| Key::Cur(name)).collect();
            let found = batch.get_each(&keys, 100);
            assert!(keys.iter().zip(&found).all(|(key, value)| batch.get(key) == *value));
            let bytes: usize = found.iter().flatten().map(Bytes::len).sum();
            assert_eq!(bytes, 100, "every {step}th key");
        }
    });
}
