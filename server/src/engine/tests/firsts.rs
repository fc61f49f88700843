//! Tests that the seek cache agrees with the store.

use std::{cell::Cell, collections::BTreeMap};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{random_key, small};
use crate::engine::{Batch, Engine, Family, Key, recent::Recent};

type Model = BTreeMap<Vec<u8>, Bytes>;

fn first(model: &Model, at: &[u8]) -> Option<(Vec<u8>, Bytes)> {
    model.range(at.to_vec()..).next().map(|(key, value)| (key.clone(), value.clone()))
}

/// A few puts and deletes.
fn change(batch: &mut Batch, model: &mut Model, rng: &mut ChaCha8Rng) {
    for _ in 0..rng.random_range(1..4) {
        let key = random_key(rng);
        if rng.random_ratio(1, 3) {
            let value = Bytes::from(vec![rng.random(); rng.random_range(0..9)]);
            batch.put(&Key::Count(&key), value.clone());
            model.insert(key, value);
        } else {
            batch.delete(&Key::Count(&key));
            model.remove(&key);
        }
    }
}

#[test]
fn seeks_match_the_model_in_old_and_new_views() {
    let temp = tempfile::tempdir().unwrap();
    for engine in [Engine::open(&temp.path().join("kv"), &small()).unwrap(), Engine::memory()] {
        let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(23), Model::new());
        for round in 1..2_000 {
            let (before, held) = (Batch::new(engine.view()), model.clone());
            if round % 400 == 0 {
                model.clear();
                engine.replace(engine.replacement());
            } else {
                let mut batch = Batch::new(engine.view());
                change(&mut batch, &mut model, &mut rng);
                engine.write(batch);
            }
            for _ in 0..5 {
                let at = random_key(&mut rng);
                assert_eq!(before.first_from(Family::Count, &at), first(&held, &at), "{at:?} before round {round}");
                let now = Batch::new(engine.view()).first_from(Family::Count, &at);
                assert_eq!(now, first(&model, &at), "{at:?} in round {round}");
            }
        }
    }
}

#[test]
fn a_larger_seek_cache_saves_store_reads() {
    let asked_with = |bound: usize| {
        let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(24), Model::new());
        let (engine, recent, asked) = (Engine::memory(), Recent::new(bound), Cell::new(0));
        for _ in 0..2_000 {
            let mut batch = Batch::new(engine.view());
            change(&mut batch, &mut model, &mut rng);
            recent.note(batch, drop);
            for _ in 0..5 {
                let at = random_key(&mut rng);
                let seek = || first(&model, &at).inspect(|_| asked.set(asked.get() + 1));
                assert_eq!(recent.first_from(Family::Count, &at, recent.written(), seek), first(&model, &at));
                assert!(recent.bytes() <= bound / 8, "{} bytes", recent.bytes());
            }
        }
        asked.get()
    };
    let (roomy, tight) = (asked_with(1 << 20), asked_with(4 << 10));
    assert!(roomy < 2_000 && tight > 5_000, "of 10,000 times the store was asked {roomy} and {tight}");
}
