//! Tests that dropping history from real files keeps all needed data and reclaims space.

use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};

use super::*;

/// One change of `keys` keys in turn at each revision, with values that do not compress.
fn write_revisions(engine: &Engine, revisions: std::ops::RangeInclusive<i64>, keys: i64, value_bytes: usize) {
    let mut rng = ChaCha8Rng::seed_from_u64(21);
    let mut noise = vec![0; value_bytes + 4096];
    rng.fill(&mut noise[..]);
    let noise = Bytes::from(noise);
    let mut batch = Batch::new(engine.view());
    for revision in revisions {
        let at = rng.random_range(0..4096);
        let value = noise.slice(at..at + value_bytes);
        let key = format!("/registry/things/{:08}", revision % keys);
        batch.put(&Key::Cur(key.as_bytes()), value.clone());
        batch.put(&log(revision, 0), value);
        batch.put(&idx(key.as_bytes(), revision, 0), Bytes::new());
        if revision % 64 == 0 {
            engine.write(std::mem::replace(&mut batch, Batch::new(engine.view())));
            batch = Batch::new(engine.view());
        }
    }
    engine.write(batch);
}

fn first_and_count(engine: &Engine, family: Family) -> (i64, i64) {
    let view = engine.view();
    let mut cursor = view.scan(family, b"", None);
    let (mut first, mut count) = (i64::MAX, 0);
    while cursor.valid() {
        let (Key::Log { revision, .. } | Key::Idx { revision, .. }) = Key::decode(family, cursor.key()).unwrap() else {
            panic!("only history is read here");
        };
        first = first.min(revision.0);
        count += 1;
        cursor.next();
    }
    (first, count)
}

#[test]
fn file_deletion_and_rewriting_reclaim_history() {
    const NEWEST: i64 = 30_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    write_revisions(&engine, 1..=NEWEST, 1_000, 400);
    engine.flush();
    let full = engine.size().on_disk;
    for floor in [10_000, 10_001, 20_000, 29_000] {
        engine.drop_history(Revision(floor));
        let (first, count) = first_and_count(&engine, Family::Log);
        assert!(first <= floor && count > NEWEST - floor, "nothing from {floor} on is gone: {first} {count}");
        let (_, count) = first_and_count(&engine, Family::Idx);
        assert!(count >= NEWEST - floor, "nothing above {floor} is gone: {count}");
    }
    engine.rewrite_history(Revision(29_000));
    assert_eq!(first_and_count(&engine, Family::Log), (29_000, NEWEST - 29_000 + 1));
    assert_eq!(first_and_count(&engine, Family::Idx), (29_001, NEWEST - 29_000));
    let remaining = engine.size().on_disk;
    assert!(remaining * 4 < full, "the space came back: {remaining} of {full}");
}

#[test]
fn small_floor_increases_do_not_trigger_a_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    write_revisions(&engine, 1..=1_000, 10, 10);
    engine.flush();
    engine.drop_history(Revision(100));
    engine.rewrite_history(Revision(100));
    assert_eq!(first_and_count(&engine, Family::Idx).0, 1, "a tenth is not worth it");
    engine.drop_history(Revision(300));
    engine.rewrite_history(Revision(300));
    assert_eq!(first_and_count(&engine, Family::Idx).0, 301);
    engine.drop_history(Revision(400));
    engine.rewrite_history(Revision(400));
    assert_eq!(
        first_and_count(&engine, Family::Idx).0,
        301,
        "a seventh of the remaining data does not justify a rewrite"
    );
}

/// History that is in memtables when the floor rises is dropped after it is flushed.
#[test]
fn unflushed_history_is_dropped_after_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &small()).unwrap();
    write_revisions(&engine, 1..=1_000, 10, 10);
    engine.drop_history(Revision(900));
    assert_eq!(first_and_count(&engine, Family::Log), (1, 1_000), "nothing was in files yet");
    engine.rewrite_history(Revision(900));
    assert_eq!(first_and_count(&engine, Family::Log), (900, 101));
}

fn resident_mb() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

/// Returns this thread's CPU time. Wall time would include other tests.
fn on_cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(text.split_whitespace().next().unwrap().parse().unwrap())
}

/// A million keys need less than 400 MB, and compacting a million revisions frees their space.
#[test]
#[ignore = "a minute of work; run it alone, since it measures the process"]
fn a_million_keys_meet_the_memory_and_reclaim_targets() {
    const MILLION: i64 = 1_000_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = crate::open(dir.path(), &EngineOptions::default()).unwrap();
    let started = on_cpu();
    write_revisions(&engine, 1..=2 * MILLION, MILLION, 256);
    engine.flush();
    println!("2 M puts in {:?} of CPU, {} MB resident, {:?}", on_cpu() - started, resident_mb(), engine.size());
    let view = engine.view();
    let started = on_cpu();
    let mut rng = ChaCha8Rng::seed_from_u64(22);
    for _ in 0..200_000 {
        let key = format!("/registry/things/{:08}", rng.random_range(0..MILLION));
        assert!(view.get(&Key::Cur(key.as_bytes())).is_some());
    }
    println!("{:?} of CPU a random get, {} MB resident", (on_cpu() - started) / 200_000, resident_mb());
    let started = Instant::now();
    let (_, count) = first_and_count(&engine, Family::Log);
    assert_eq!(count, 2 * MILLION);
    println!("2 M changes scanned in {:?}, {} MB resident", started.elapsed(), resident_mb());
    drop(view);
    let before = engine.size().on_disk;
    let started = Instant::now();
    engine.drop_history(Revision(MILLION));
    println!("dropped in {:?}, {:?}", started.elapsed(), engine.size());
    engine.rewrite_history(Revision(MILLION));
    println!("rewritten in {:?}, {} MB resident, {:?}", started.elapsed(), resident_mb(), engine.size());
    assert_eq!(first_and_count(&engine, Family::Log).0, MILLION);
    // Half of the history is gone, and the history is at least half of the store.
    assert!(engine.size().on_disk < before * 4 / 5, "{:?} remain of {before} bytes", engine.size());
    assert!(resident_mb() < 400, "{} MB resident", resident_mb());
}
