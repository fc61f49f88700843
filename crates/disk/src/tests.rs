//! Tests both engines with the same scripts, as well as crashes and corruption.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bounded_scan;
mod churn;
mod corruption;
mod defragment;
mod empty_ranges;
mod export;
mod heads;
mod large_values;
mod multi_get;
mod reclaim;
mod replace;
mod seek_cache;
mod state_machine;
mod sweep;

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_storage::{
    engine::{
        Batch, Engine, EngineOptions, Family, Key, MemoryEngine, MetaKey, OpenError, Read, Replacement, View,
        testing::{idx, log, random_key},
    },
    types::Revision,
};
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

fn small() -> EngineOptions {
    EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 4 << 20, max_open_files: 64, format_guard: None }
}

type Model = BTreeMap<(Family, Vec<u8>), Bytes>;
const SCRIPTED: [Family; 3] = [Family::Cur, Family::Gone, Family::Count];

fn scripted_key(family: Family, key: &[u8]) -> Key<'_> {
    match family {
        Family::Cur => Key::Cur(key),
        Family::Gone => Key::Gone(key),
        _ => Key::Count(key),
    }
}

fn check(read: &impl Read, model: &Model, rng: &mut impl Rng) {
    let family = SCRIPTED[rng.random_range(0..SCRIPTED.len())];
    let (from, to, at) = (random_key(rng), random_key(rng), random_key(rng));
    let to = rng.random_bool(0.7).then_some(to);
    assert_eq!(read.get(&scripted_key(family, &at)), model.get(&(family, at.clone())).cloned());
    let mut wanted: Vec<_> = model
        .iter()
        .filter(|((f, key), _)| *f == family && *key >= from && to.as_ref().is_none_or(|to| key < to))
        .map(|((_, key), value)| (key.clone(), value.clone()))
        .collect();
    let mut found = Vec::new();
    let mut cursor = read.scan(family, &from, to.as_deref());
    let seek = rng.random_bool(0.3).then(|| random_key(rng));
    if let Some(seek) = &seek {
        cursor.seek(seek);
        wanted.retain(|(key, _)| key >= seek);
    }
    while cursor.valid() {
        found.push((cursor.key().to_vec(), Bytes::copy_from_slice(cursor.value())));
        cursor.next();
    }
    assert_eq!(found, wanted, "{family:?} {from:?}..{to:?} seek {seek:?}");
    let below = model.range((family, Vec::new())..=(family, at.clone())).next_back();
    let below = below.map(|((_, key), value)| (key.clone(), value.clone()));
    assert_eq!(read.last_at_or_below(family, &at), below);
}

/// Random batches, views and flushes; `crash` gives the store that a power loss leaves.
fn script(mut engine: Engine, seed: u64, crash: &mut dyn FnMut(Engine, &mut ChaCha8Rng) -> Engine) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut history = vec![Model::new()];
    let mut durable = 0;
    let mut views: Vec<(View, Model)> = Vec::new();
    for number in 0..400_u32 {
        let mut model = history.last().expect("never empty").clone();
        let mut batch = Batch::new(engine.view());
        for _ in 0..rng.random_range(0..6) {
            let family = SCRIPTED[rng.random_range(0..SCRIPTED.len())];
            let key = random_key(&mut rng);
            if rng.random_bool(0.6) {
                let value = Bytes::from(number.to_string());
                batch.put(&scripted_key(family, &key), value.clone());
                model.insert((family, key), value);
            } else {
                batch.delete(&scripted_key(family, &key));
                model.remove(&(family, key));
            }
            check(&batch, &model, &mut rng);
            let (family, at) = (SCRIPTED[rng.random_range(0..SCRIPTED.len())], random_key(&mut rng));
            let first = model.range((family, at.clone())..).next().filter(|((of, _), _)| *of == family);
            assert_eq!(batch.first_from(family, &at), first.map(|((_, key), value)| (key.clone(), value.clone())));
            let several: Vec<_> = (0..rng.random_range(0..5)).map(|_| random_key(&mut rng)).collect();
            let keys: Vec<_> = several.iter().map(|key| scripted_key(family, key)).collect();
            let held: Vec<_> = several.iter().map(|key| model.get(&(family, key.clone())).cloned()).collect();
            assert_eq!(batch.get_each(&keys, usize::MAX), held, "{family:?} {several:?}");
        }
        engine.write(batch);
        check(&engine.view(), &model, &mut rng);
        history.push(model.clone());
        match rng.random_range(0..12) {
            0 => views.push((engine.view(), model)),
            1 => drop(views.pop()),
            2 => {
                engine.flush();
                durable = history.len() - 1;
            }
            3 => {
                views.clear();
                engine = crash(engine, &mut rng);
                let view = engine.view();
                let kept = history.iter().rposition(|model| same(&view, model));
                let kept = kept.expect("a crash leaves the state after some batch");
                assert!(kept >= durable, "flushed batches were lost");
                history.truncate(kept + 1);
            }
            _ => {}
        }
        for (view, model) in &views {
            check(view, model, &mut rng);
        }
    }
}

fn same(read: &impl Read, model: &Model) -> bool {
    let mut found = Model::new();
    for family in SCRIPTED {
        let mut cursor = read.scan(family, b"", None);
        while cursor.valid() {
            found.insert((family, cursor.key().to_vec()), Bytes::copy_from_slice(cursor.value()));
            cursor.next();
        }
    }
    found == *model
}

#[test]
fn the_memory_engine_keeps_a_prefix_of_writes_after_a_crash() {
    let mut rollbacks = 0;
    for seed in 0..40 {
        let mut memory = MemoryEngine::new(seed);
        script(memory.clone().into(), seed, &mut |_, rng| {
            memory = memory.crash(rng);
            memory.clone().into()
        });
        rollbacks += memory.counts().rollbacks;
    }
    assert!(rollbacks > 100, "crashes must lose batches, or the test shows nothing: {rollbacks}");
}

#[test]
fn rocksdb_loses_only_an_unflushed_suffix_after_a_crash() {
    for seed in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let mut current = path.join("0");
        script(crate::open(&current, &small()).unwrap(), seed, &mut |engine, rng| {
            let copy = path.join(rng.random::<u64>().to_string());
            let killed = killed_copy(&current, &copy);
            drop(engine);
            current = copy;
            killed
        });
    }
}

/// Simulates a kill by copying an open store's files, because closing it would flush. Retries until the copy is
/// consistent, since a compaction may delete files meanwhile.
fn killed_copy(from: &std::path::Path, to: &std::path::Path) -> Engine {
    for _ in 0..100 {
        std::fs::create_dir(to).unwrap();
        let files = std::fs::read_dir(from).unwrap().map(|file| file.unwrap().file_name());
        let mut files: Vec<_> = files.filter(|name| name != "LOCK").collect();
        // Copy the manifest first, so that the files it lists are complete when they are copied.
        files.sort_by_key(|name| !name.to_string_lossy().starts_with("MANIFEST"));
        if files.iter().all(|name| std::fs::copy(from.join(name), to.join(name)).is_ok())
            && let Ok(engine) = crate::open(to, &small())
        {
            return engine;
        }
        std::fs::remove_dir_all(to).unwrap();
    }
    panic!("no copy of a hundred held together");
}

/// Writes revisions 1 to 100 of one key: log, idx (superseded at each) and a deleted key at each.
fn write_history(engine: &Engine) {
    for revision in 1..=100 {
        let mut batch = Batch::new(engine.view());
        batch.put(&log(revision, 0), Bytes::from_static(b"change"));
        batch.put(&idx(b"k", revision, 0), Bytes::new());
        batch.put(&Key::Gone(revision.to_string().as_bytes()), gone_value(revision));
        engine.write(batch);
    }
    engine.flush();
}

fn survivors(engine: &Engine) -> (Vec<i64>, Vec<i64>, Vec<i64>) {
    let view = engine.view();
    let all = |family: Family, revision: &dyn Fn(&[u8], &[u8]) -> i64| {
        let mut found = Vec::new();
        let mut cursor = view.scan(family, b"", None);
        while cursor.valid() {
            found.push(revision(cursor.key(), cursor.value()));
            cursor.next();
        }
        found.sort_unstable();
        found
    };
    let of_key = |family| {
        move |key: &[u8], _: &[u8]| match Key::decode(family, key).unwrap() {
            Key::Log { revision, .. } | Key::Idx { revision, .. } => revision.0,
            other => panic!("{other:?}"),
        }
    };
    let of_gone = |_: &[u8], value: &[u8]| read_gone(value);
    (all(Family::Log, &of_key(Family::Log)), all(Family::Idx, &of_key(Family::Idx)), all(Family::Gone, &of_gone))
}

#[test]
fn history_is_dropped_only_up_to_the_floor() {
    let dir = tempfile::tempdir().unwrap();
    for engine in [Engine::memory(), crate::open(dir.path(), &small()).unwrap()] {
        write_history(&engine);
        engine.drop_history(Revision(40));
        let (log, idx, gone) = survivors(&engine);
        for (kept, first) in [(&log, 40), (&idx, 41), (&gone, 41)] {
            assert!((first..=100).all(|revision| kept.contains(&revision)), "{kept:?}");
        }
        engine.rewrite_history(Revision(40));
        let wanted = ((40..=100).collect(), (41..=100).collect(), (41..=100).collect());
        assert_eq!(survivors(&engine), wanted, "a rewrite leaves nothing that may go");
    }
}

#[test]
fn dropped_history_stays_dropped_in_a_crash() {
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    let memory = MemoryEngine::new(5);
    write_history(&memory.clone().into());
    let engine = Engine::from(memory.clone());
    engine.rewrite_history(Revision(90));
    assert_eq!(survivors(&memory.crash(&mut rng).into()).0, (90..=100).collect::<Vec<_>>());
}

#[test]
fn flushed_values_are_reported_as_persisted() {
    let dir = tempfile::tempdir().unwrap();
    for engine in [Engine::from(MemoryEngine::new(3)), crate::open(dir.path(), &small()).unwrap()] {
        let put = |value: &'static [u8]| {
            let mut batch = Batch::new(engine.view());
            batch.put(&Key::Meta(MetaKey::Applied), Bytes::from_static(value));
            engine.write(batch);
        };
        assert_eq!(engine.persisted(MetaKey::Applied), None);
        put(b"one");
        engine.flush();
        assert_eq!(engine.persisted(MetaKey::Applied).as_deref(), Some(&b"one"[..]));
        put(b"two");
        assert_ne!(engine.persisted(MetaKey::Applied), None);
    }
}

#[test]
fn opening_a_store_in_use_fails() {
    let dir = tempfile::tempdir().unwrap();
    let _held = crate::open(dir.path(), &small()).unwrap();
    let error = crate::open(dir.path(), &small()).err().expect("two processes must not share a store");
    assert!(matches!(&error, OpenError::Locked(text) if text.contains("in use")), "{error}");
}

/// The layout of `gone` values, written out: `mvcc` writes them, the filters read them.
fn gone_value(deleted: i64) -> Bytes {
    assert!(deleted < 128, "one byte of varint");
    vec![1, u8::try_from(deleted).unwrap()].into()
}

fn read_gone(value: &[u8]) -> i64 {
    i64::from(value[1])
}
