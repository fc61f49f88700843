//! Tests that scans jump over runs of tombstones, and never over a key.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    thread,
};

use bytes::Bytes;
use conclave_storage::engine::{Batch, Engine, EngineOptions, Family, Key, Read, View};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rocksdb::{PerfContext, PerfMetric};

fn write(engine: &Engine, deletes: Range<u32>, puts: Range<u32>) {
    let mut batch = Batch::new(engine.view());
    deletes.for_each(|n| batch.delete(&Key::Cur(&n.to_be_bytes())));
    puts.for_each(|n| batch.put(&Key::Cur(&n.to_be_bytes()), Bytes::new()));
    engine.write(batch);
}

/// Lists `from..to` after seeking to `seek`.
fn list(view: &View, from: u32, seek: u32, to: Option<u32>) -> Vec<u32> {
    let (to, mut keys) = (to.map(u32::to_be_bytes), Vec::new());
    let mut cursor = view.scan(Family::Cur, &from.to_be_bytes(), to.as_ref().map(|to| &to[..]));
    cursor.seek(&seek.to_be_bytes());
    while cursor.valid() {
        keys.push(u32::from_be_bytes(cursor.key().try_into().unwrap()));
        cursor.next();
    }
    keys
}

#[test]
fn scans_match_the_model_in_old_and_new_views() {
    let temp = tempfile::tempdir().unwrap();
    let rocks = crate::open(&temp.path().join("kv"), &EngineOptions::default()).unwrap();
    for (engine, keys) in [(rocks, 1_500), (Engine::memory(), 24), (Engine::memory(), 200)] {
        let (mut rng, mut model, mut views) = (ChaCha8Rng::seed_from_u64(5), BTreeSet::new(), VecDeque::new());
        for round in 1..1_500 {
            if round % 600 == 0 {
                model = (0..keys).step_by(7).collect();
                let mut replacement = engine.replacement();
                model.iter().for_each(|n: &u32| replacement.add(Family::Cur, &n.to_be_bytes(), &[]));
                engine.replace(replacement);
            } else {
                let [deletes, puts] = [keys / 6, 3].map(|max| {
                    let from = rng.random_range(0..keys);
                    from..from + rng.random_range(0..max)
                });
                model.retain(|n| !deletes.contains(n));
                model.extend(puts.clone());
                write(&engine, deletes, puts);
            }
            views.push_front((engine.view(), model.clone()));
            views.truncate(50);
            for max_age in [1, 3, 50] {
                let (view, model) = &views[rng.random_range(0..views.len().min(max_age))];
                let [from, seek, to] = [keys / 2, keys / 2, keys * 2].map(|max| rng.random_range(0..max));
                let to = Some(to).filter(|to| *to < keys);
                let expected: Vec<_> =
                    model.range(from.max(seek)..).copied().filter(|n| to.is_none_or(|to| *n < to)).collect();
                let bounded = view.with_bounded_scans(|view| list(&view, from, seek, to));
                assert_eq!(
                    bounded.unwrap_or_else(|| list(view, from, seek, to)),
                    expected,
                    "{keys} keys, round {round}"
                );
            }
        }
    }
}

#[test]
fn a_concurrent_writer_never_loses_a_key_to_a_reader() {
    let temp = tempfile::tempdir().unwrap();
    let engine = crate::open(&temp.path().join("kv"), &EngineOptions::default()).unwrap();
    write(&engine, 1..1_000, 0..1);
    thread::scope(|scope| {
        // Each batch moves the only key into a range that was empty.
        let writer = scope.spawn(|| {
            for step in 0..3_000 {
                let (old, new) = (step * 337 % 1_000, (step + 1) * 337 % 1_000);
                write(&engine, old..old + 1, new..new + 1);
                assert_eq!(list(&engine.view(), 0, 0, None), [new]);
            }
        });
        while !writer.is_finished() {
            assert_eq!(list(&engine.view(), 0, 0, None).len(), 1);
        }
    });
}

#[test]
fn reading_the_head_of_a_queue_does_not_slow_down() {
    let ascending: fn(u32) -> u32 = |job| job;
    for (name, key) in [("ascending", ascending), ("scattered", |job| job.wrapping_mul(2_654_435_761))] {
        let temp = tempfile::tempdir().unwrap();
        let engine = crate::open(&temp.path().join("kv"), &EngineOptions::default()).unwrap();
        let mut counters = PerfContext::default();
        let steps = [0, 1, 2, 3].map(|part| {
            counters.reset();
            for job in (part * 2_000..(part + 1) * 2_000).map(key) {
                write(&engine, 0..0, job..job + 1);
                // As under load, the reader's view is not the newest.
                let view = engine.view();
                write(&engine, job..job + 1, 0..0);
                assert_eq!(list(&view, 0, 0, None), [job]);
            }
            counters.metric(PerfMetric::InternalDeleteSkippedCount) / 2_000
        });
        assert!(steps.iter().all(|steps| (1..100).contains(steps)), "{name}: tombstones per read: {steps:?}");
    }
}
