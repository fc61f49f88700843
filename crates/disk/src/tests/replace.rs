//! Tests that replacing a store is atomic, preserves open views and survives crashes.

use super::*;

fn filled(engine: &Engine, rng: &mut ChaCha8Rng) -> Model {
    let mut model = Model::new();
    for number in 0..200_u32 {
        let mut batch = Batch::new(engine.view());
        let family = SCRIPTED[rng.random_range(0..SCRIPTED.len())];
        let (key, value) = ([random_key(rng), vec![0xff; 3]].concat(), Bytes::from(number.to_string()));
        batch.put(&scripted_key(family, &key), value.clone());
        model.insert((family, key), value);
        engine.write(batch);
        if rng.random_range(0..50) == 0 {
            engine.flush();
        }
    }
    model
}

/// Builds a replacement in which half of the keys existed before.
fn fresh(engine: &Engine, before: &Model) -> (Replacement, Model) {
    let mut model = Model::new();
    for (family, key) in before.keys().step_by(2) {
        model.insert((*family, key.clone()), Bytes::from_static(b"anew"));
        model.insert((*family, [key.as_slice(), b"new"].concat()), Bytes::from(vec![7; 1 << 10]));
    }
    let mut replacement = engine.replacement();
    for ((family, key), value) in &model {
        replacement.add(*family, &scripted_key(*family, key).bytes(), value);
    }
    (replacement, model)
}

#[test]
fn replacement_is_atomic_and_preserves_open_views() {
    let dir = tempfile::tempdir().unwrap();
    for (seed, engine) in [Engine::memory(), crate::open(dir.path(), &small()).unwrap()].into_iter().enumerate() {
        let mut rng = ChaCha8Rng::seed_from_u64(seed as u64);
        let mut expected = filled(&engine, &mut rng);
        for _ in 0..3 {
            let (view, before) = (engine.view(), expected);
            let (replacement, after) = fresh(&engine, &before);
            assert!(same(&engine.view(), &before), "nothing changes before");
            engine.replace(replacement);
            assert!(same(&view, &before), "an open view is unchanged");
            assert!(same(&engine.view(), &after));
            // The new store accepts writes.
            let mut batch = Batch::new(engine.view());
            batch.put(&Key::Cur(b""), Bytes::from_static(b"lowest"));
            engine.write(batch);
            engine.flush();
            engine.rewrite_history(Revision(1));
            assert!(same(&view, &before), "a flush and a compaction later too");
            expected = after;
            expected.insert((Family::Cur, Vec::new()), Bytes::from_static(b"lowest"));
            assert!(same(&engine.view(), &expected));
        }
    }
}

#[test]
fn a_crash_leaves_the_old_or_the_new_store() {
    for seed in 0..60 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let memory = MemoryEngine::new(seed);
        let engine = Engine::from(memory.clone());
        let before = filled(&engine, &mut rng);
        engine.flush();
        let (replacement, after) = fresh(&engine, &before);
        assert!(same(&Engine::from(memory.crash(&mut rng)).view(), &before), "seed {seed}");
        engine.replace(replacement);
        assert!(same(&Engine::from(memory.crash(&mut rng)).view(), &after), "seed {seed}");
    }
}

/// Reopens the directory as a crash at each step of the replacement would leave it.
#[test]
fn rocksdb_reopens_after_a_crash_at_each_step() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let mut rng = ChaCha8Rng::seed_from_u64(9);
    let engine = crate::open(&path, &small()).unwrap();
    let before = filled(&engine, &mut rng);
    engine.flush();
    let names = || {
        let mut names: Vec<_> =
            std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.retain(|name| name == "CURRENT" || path.join(name).is_dir());
        names.sort();
        names
    };

    let (replacement, after) = fresh(&engine, &before);
    drop((engine, replacement));
    assert_eq!(names(), ["CURRENT", "tables"]);
    std::fs::write(path.join("tables/0.sst"), "a part").unwrap();
    // Crash while the next store is being built from its tables.
    std::fs::create_dir(path.join("next")).unwrap();
    std::fs::write(path.join("next/000009.sst"), "a part").unwrap();
    let engine = crate::open(&path, &small()).unwrap();
    assert!(same(&engine.view(), &before));
    assert_eq!(names(), ["CURRENT"]);

    // Crash after the new store is renamed, before the old one is deleted.
    let view = engine.view();
    engine.replace(fresh(&engine, &before).0);
    assert_eq!(names(), ["1", "CURRENT", "tables"]);
    assert!(same(&view, &before));
    drop(engine);
    // The view keeps the old store until the test ends.
    let engine = crate::open(&path, &small()).unwrap();
    assert_eq!(names(), ["1"]);
    assert!(same(&engine.view(), &after));
    assert_eq!(engine.persisted(MetaKey::Applied), None);
}

/// A connection of an old leader can outlive the transfer from a new one.
#[test]
fn an_abandoned_replacement_frees_its_tables_and_affects_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    let before = filled(&engine, &mut ChaCha8Rng::seed_from_u64(3));
    let mut abandoned = engine.replacement();
    // More than the queue holds, so a table exists afterwards.
    (0..12).for_each(|number| abandoned.add(Family::Cur, &[number], &vec![number; 1 << 20]));
    let (replacement, after) = fresh(&engine, &before);
    engine.replace(replacement);
    let tables = || std::fs::read_dir(dir.path().join("tables")).unwrap().count();
    assert_eq!(tables(), 1);
    drop(abandoned);
    assert_eq!(tables(), 0);
    assert!(same(&engine.view(), &after));
}

/// The table's bloom filter, 250 KB in all, is larger than the whole cache.
#[test]
fn a_get_reads_only_a_part_of_a_large_filter() {
    let bytes_read = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &EngineOptions { block_cache_bytes: 200_000, ..small() }).unwrap();
    let mut replacement = engine.replacement();
    for number in 0..200_000_u32 {
        replacement.add(Family::Cur, &number.to_be_bytes(), b"v");
    }
    engine.replace(replacement);
    let (view, before) = (engine.view(), bytes_read());
    for number in 0..100_u32 {
        assert!(view.get(&Key::Cur(&(number * 1_999).to_be_bytes())).is_some());
    }
    let per_get = (bytes_read() - before) / 100;
    assert!(per_get < 60_000, "a get read {per_get} bytes");
}

#[test]
fn markers_last_as_long_as_their_store() {
    let dir = tempfile::tempdir().unwrap();
    let markers: Vec<_> = conclave_storage::engine::MARKER_FILES.iter().map(|name| dir.path().join(name)).collect();
    let mark = || markers.iter().for_each(|marker| std::fs::write(marker, "").unwrap());
    mark();
    for store in 0..3 {
        let engine = crate::open(dir.path(), &small()).unwrap();
        assert!(markers.iter().all(|marker| marker.exists()), "store {store} lost a marker");

        let old_reader = engine.view();
        engine.replace(engine.replacement());
        assert!(!markers.iter().any(|marker| marker.exists()), "store {store} passed a marker on");
        mark();
        // This starts the deletion of the old store's files.
        drop(old_reader);
    }
}
