//! Tests the key space against a model. `conclave-disk` runs the public functions on RocksDB.

#![cfg_attr(not(test), allow(dead_code, unused_imports, reason = "other crates use only the public items"))]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod large_store;
mod model;
mod world;

use std::{collections::BTreeSet, ops::ControlFlow, sync::Arc};

use arc_swap::ArcSwap;
use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, Key, MemoryEngine, Read},
    types::{LeaseId, Sub},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use self::world::{Op, World, dump, owned};
use super::{count::count, *};

fn key(number: u32) -> Bytes {
    format!("key/{number:06}").into()
}

fn all_keys() -> KeyRange {
    KeyRange::parse(&Bytes::from_static(b"\0"), &Bytes::from_static(b"\0"))
}

/// Random puts, deletes, re-creations, wide deletions and compactions; every revision that may be read is read.
fn run(world: &mut World, steps: u32) {
    for step in 0..steps {
        world.step();
        if step % 8 == 0 {
            world.check();
        }
    }
}

#[test]
fn equals_the_model() {
    for seed in 0..8 {
        let mut world = World::new(Engine::memory(), seed);
        run(&mut world, 120);
        assert!(world.at.compacted > Revision(0) && world.at.revision > Revision(60), "little happened");
    }
}

#[test]
fn equals_the_model_across_crashes() {
    let mut dropped = 0;
    for seed in 0..5 {
        let mut memory = MemoryEngine::new(seed);
        let mut world = World::new(memory.clone().into(), seed);
        for _ in 0..6 {
            run(&mut world, 25);
            memory = memory.crash(&mut world.rng);
            world.crashed(memory.clone().into());
            world.check();
        }
        dropped += memory.counts().dropped;
    }
    assert!(dropped > 100, "history must have been dropped: {dropped}");
}

pub fn check_against_the_model(engine: Engine) {
    let mut world = World::new(engine, 1);
    run(&mut world, 120);
    assert!(world.at.compacted > Revision(0), "little happened");
}

/// The engine identifies compacted history from the encoding that this module writes.
pub fn check_compacted_history_is_dropped(engine: Engine) {
    let mut world = World::new(engine, 0);
    for number in 0..200 {
        world.revision(&[Op::Put(format!("{number}").into(), "1".into(), 0)]);
        world.revision(&[Op::Delete(KeyRange::One(format!("{number}").into()))]);
    }
    // Keys that exist keep their last deletion only as long as a read may need it.
    world.revision(&[Op::Put("7".into(), "2".into(), 0)]);
    world.compact(300);
    // The in-memory engine drops history at random, so repeat until all is gone.
    for _ in 0..200 {
        world.engine.drop_history(Revision(300));
        world.engine.rewrite_history(Revision(300));
    }
    let remaining = dump(&world.engine);
    let number = |family| remaining.iter().filter(|entry| entry.0 == family).count();
    assert_eq!((number(Family::Log), number(Family::Idx), number(Family::Gone)), (103, 51, 51));
    world.check();
}

#[test]
fn compacted_history_is_dropped() {
    check_compacted_history_is_dropped(Engine::memory());
}

/// Expected values come from etcd 3.7.1 for the same requests. It was restarted after each compaction to clear its hash
/// cache.
#[test]
fn hashes_match_etcd() {
    let put = |key: &str, value: &str, lease| Op::Put(key.into(), value.into(), lease);
    let delete = |key: &'static str, end: &'static str| Op::Delete(KeyRange::parse(&key.into(), &end.into()));
    let mut world = World::new(Engine::memory(), 0);
    let check = |world: &World, recorded: &[(i64, u32)]| {
        for (revision, hash) in recorded {
            let expected = HashKv {
                hash: *hash,
                compacted: world.at.compacted,
                revision: if *revision == 0 { world.at.revision } else { Revision(*revision) },
            };
            assert_eq!(hash_kv(&world.engine.view(), world.at, Revision(*revision)), Ok(expected));
        }
    };
    let rejected = |world: &World, revision, error| {
        assert_eq!(hash_kv(&world.engine.view(), world.at, Revision(revision)), Err(error));
    };
    check(&world, &[(0, 1084519789), (1, 1084519789), (-3, 1084519789)]);
    rejected(&world, 2, Error::FutureRev);
    world.revision(&[put("a", "1", 0)]);
    world.revision(&[put("b", "22", 0)]);
    world.revision(&[put("a", "3", 7)]);
    world.revision(&[put("c", "x", 0), put("d", "", 0), delete("b", "")]);
    world.revision(&[delete("a", "")]);
    world.revision(&[put("a", "again", 0)]);
    world.revision(&[delete("c", "e")]);
    world.revision(&[put("e", "tail", 0)]);
    check(&world, &[(0, 1406631458), (-3, 1084519789), (1, 1084519789), (2, 2587454935), (3, 2627027711)]);
    check(&world, &[(4, 1462960116), (5, 34611150), (6, 1254718082), (7, 2014421779), (8, 3921493355)]);
    rejected(&world, 10, Error::FutureRev);
    world.compact(4);
    check(&world, &[(0, 1475168421), (4, 2338497114), (5, 2646269424), (6, 133950923), (7, 1021791566)]);
    check(&world, &[(8, 3024225384), (9, 1475168421)]);
    rejected(&world, 3, Error::Compacted);
    world.compact(6);
    check(&world, &[(0, 1517872454), (6, 1642530360), (7, 3043145648), (8, 3732782493)]);
    world.revision(&[delete("\0", "\0")]);
    world.revision(&[put("z", "1", 0)]);
    // No key exists at revision 10, and etcd treats an empty keep set as "keep all".
    check(&world, &[(0, 2766378419), (9, 1517872454), (10, 1136309608), (11, 2766378419)]);
    // The hash that etcd caches for a compaction is the one before it.
    check(&world, &[(7, 3043145648)]);
    world.compact(7);
    check(&world, &[(0, 2771130574), (7, 3043145648), (8, 3732782493), (9, 1517872454), (10, 1136309608)]);
    world.compact(10);
    check(&world, &[(0, 974378710), (10, 1084519789)]);
    rejected(&world, 9, Error::Compacted);
}

/// Uses thousands of keys, so that count buckets are split and merged constantly.
#[test]
fn counts_match_a_full_scan() {
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let engine = Engine::memory();
    let mut keys: BTreeSet<Bytes> = BTreeSet::new();
    let mut revision = Revision::FIRST;
    let mut max_chunks = 0;
    for round in 0..60 {
        let mut batch = Batch::new(engine.view());
        revision = revision.next();
        let mut changes = Changes::new(&mut batch, revision, Sub(0));
        let start = rng.random_range(0..9000);
        if round % 3 == 2 {
            let range = KeyRange::parse(&key(start), &key(start + rng.random_range(1..4000)));
            let deleted = changes.delete(&range);
            assert_eq!(deleted.rest, None);
            assert_eq!(deleted.kvs.len(), keys.iter().filter(|key| range.contains(key)).count());
            keys.retain(|key| !range.contains(key));
        } else {
            let step = rng.random_range(1..4);
            for number in (start..start + 1500 * step).step_by(step as usize) {
                changes.put(&key(number), &Bytes::new(), LeaseId::NONE);
                keys.insert(key(number));
            }
        }
        engine.write(batch);
        check_counts(&engine, &keys, &mut rng);
        max_chunks = max_chunks.max(buckets(&engine).len());
    }
    assert!(max_chunks > 8, "buckets must be split: {max_chunks}");
    assert!(keys.len() > 2000);
    // Delete keys singly, from both ends and at random. The index must shrink with them.
    let mut rest: Vec<Bytes> = keys.iter().cloned().collect();
    while !rest.is_empty() {
        let mut batch = Batch::new(engine.view());
        revision = revision.next();
        let mut changes = Changes::new(&mut batch, revision, Sub(0));
        for _ in 0..rest.len().min(200) {
            let at = match rng.random_range(0..3) {
                0 => 0,
                1 => rest.len() - 1,
                _ => rng.random_range(0..rest.len()),
            };
            let key = rest.remove(at);
            assert_eq!(changes.delete(&KeyRange::One(key.clone())).kvs.len(), 1);
            keys.remove(&key);
        }
        engine.write(batch);
        check_counts(&engine, &keys, &mut rng);
    }
}

/// Seeking the left neighbour would get ever slower as keys are deleted in order.
#[test]
fn a_small_bucket_merges_with_or_borrows_from_the_next() {
    // In the last case the deletion extends into the next bucket.
    for (keys, deleted, remaining) in [
        (1_510, 500..900, &[500, 610][..]),
        (2_000, 500..900, &[500, 550, 550]),
        (1_510, 1_000..1_500, &[500, 500, 10]),
        (2_000, 600..1_100, &[500, 500, 500]),
    ] {
        let engine = Engine::memory();
        let mut batch = Batch::new(engine.view());
        let mut changes = Changes::new(&mut batch, Revision::FIRST.next(), Sub(0));
        for number in 0..keys {
            changes.put(&key(number), &Bytes::new(), LeaseId::NONE);
        }
        assert_eq!(changes.delete(&KeyRange::parse(&key(deleted.start), &key(deleted.end))).rest, None);
        engine.write(batch);
        assert_eq!(buckets(&engine), remaining, "{keys} keys without {deleted:?}");
        let kept = (0..keys).filter(|number| !deleted.contains(number)).map(key).collect();
        check_counts(&engine, &kept, &mut ChaCha8Rng::seed_from_u64(1));
    }
}

fn check_counts(engine: &Engine, keys: &BTreeSet<Bytes>, rng: &mut ChaCha8Rng) {
    let view = engine.view();
    assert_eq!(count(&view, &all_keys()), keys.len() as u64);
    assert_eq!(buckets(engine).iter().sum::<u64>(), keys.len() as u64);
    assert!(buckets(engine).iter().all(|keys| *keys <= 1000));
    assert!(
        buckets(engine).iter().rev().skip(1).all(|keys| *keys > 192),
        "only the last is small: {:?}",
        buckets(engine)
    );
    for _ in 0..4 {
        let (from, to) = (rng.random_range(0..16000), rng.random_range(0..16000));
        let range = match rng.random_range(0..4) {
            0 => KeyRange::From(key(from)),
            1 => KeyRange::One(key(from)),
            _ => KeyRange::parse(&key(from), &key(to)),
        };
        let expected = keys.iter().filter(|key| range.contains(key)).count();
        assert_eq!(count(&view, &range), expected as u64, "{range:?}");
    }
}

fn buckets(engine: &Engine) -> Vec<u64> {
    let view = engine.view();
    let mut cursor = view.scan(Family::Count, &[], None);
    let mut chunks = Vec::new();
    while cursor.valid() {
        chunks.push(value::decode_count(cursor.value()));
        cursor.next();
    }
    chunks
}

/// Writes a put, a large deletion and a put as one revision in chunks. A crash after any chunk gives the same result.
#[test]
fn a_chunked_revision_resumes_after_any_crash() {
    const KEYS: u32 = 70;
    let filled = || {
        let engine = Engine::memory();
        let mut batch = Batch::new(engine.view());
        let mut changes = Changes::new(&mut batch, Revision(2), Sub(0));
        for number in 0..KEYS {
            changes.put(&key(number), &vec![number as u8; 100 << 10].into(), LeaseId::NONE);
        }
        changes.put(&"first".into(), &"old".into(), LeaseId::NONE);
        engine.write(batch);
        engine
    };
    let whole = filled();
    let (chunks, _) = apply_in_batches(&whole, Sub(0), usize::MAX);
    assert!(chunks > 5, "{chunks} chunks");
    let whole_hash =
        hash_kv(&whole.view(), Position { revision: Revision(3), compacted: Revision::NEVER }, Revision(0));
    for crash_after in 0..chunks {
        let engine = filled();
        let (written, created) = apply_in_batches(&engine, Sub(0), crash_after);
        assert_eq!(written, crash_after);
        apply_in_batches(&engine, created, usize::MAX);
        assert!(dump(&engine) == dump(&whole), "crashed after {crash_after} batches");
        let at = Position { revision: Revision(3), compacted: Revision::NEVER };
        assert_eq!(hash_kv(&engine.view(), at, Revision(0)), whole_hash);
    }
}

/// Applies the entry of the test above from its start, writing after each chunk, and simulates a crash after `max`
/// chunks. Returns the number written and the resume point.
fn apply_in_batches(engine: &Engine, from: Sub, max: usize) -> (usize, Sub) {
    let (mut written, mut created) = (0, from);
    let mut rest = Some(KeyRange::parse(&key(0), &key(1_000_000)));
    loop {
        if written == max {
            return (written, created);
        }
        let mut batch = Batch::new(engine.view());
        let mut changes = Changes::new(&mut batch, Revision(3), created);
        if created == Sub(0) {
            changes.put(&"first".into(), &"new".into(), LeaseId(1));
        }
        match rest.take() {
            Some(range) => rest = changes.delete(&range).rest,
            None => assert_eq!(changes.put(&"last".into(), &"new".into(), LeaseId::NONE), None),
        }
        let done = engine_has(changes.batch(), b"last");
        created = changes.count();
        engine.write(batch);
        written += 1;
        if done {
            return (written, created);
        }
    }
}

fn engine_has(read: &impl Read, key: &[u8]) -> bool {
    read.get(&Key::Cur(key)).is_some()
}

#[test]
fn a_deletion_chunk_has_a_key_limit() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let mut changes = Changes::new(&mut batch, Revision(2), Sub(0));
    for number in 0..20_000 {
        changes.put(&key(number), &Bytes::new(), LeaseId::NONE);
    }
    engine.write(batch);
    let mut batch = Batch::new(engine.view());
    let deleted = Changes::new(&mut batch, Revision(3), Sub(0)).delete(&all_keys());
    assert!((5_000..10_000).contains(&deleted.kvs.len()), "{}", deleted.kvs.len());
    assert_eq!(deleted.rest, Some(KeyRange::From(key(deleted.kvs.len() as u32))));
}

#[test]
fn compaction_errors_match_etcd() {
    let fresh = Position { revision: Revision::FIRST, compacted: Revision::NEVER };
    let once = compact(fresh, Revision(0)).expect("accepted once");
    assert_eq!(once.compacted, Revision(0));
    assert_eq!(compact(once, Revision(0)), Err(Error::Compacted));
    assert_eq!(compact(once, Revision(2)), Err(Error::FutureRev));
    assert_eq!(compact(once, Revision(1)).map(|at| at.compacted), Ok(Revision(1)));
    assert_eq!(compact(fresh, Revision(-1)), Err(Error::Compacted));
}

#[test]
fn revisions_outside_of_history_are_refused() {
    let mut world = World::new(Engine::memory(), 0);
    for value in ["1", "2", "3"] {
        world.revision(&[Op::Put("a".into(), value.into(), 0)]);
    }
    world.compact(3);
    let send = |revision| {
        let query = Query { revision: Revision(revision), ..Query::all(all_keys()) };
        range(&world.engine.view(), world.at, &query, &mut |_| {}).map(|summary| summary.count)
    };
    assert_eq!(send(2), Err(Error::Compacted));
    assert_eq!(send(3), Ok(1));
    assert_eq!(send(4), Ok(1));
    assert_eq!(send(5), Err(Error::FutureRev));
    assert_eq!(feed(&world.engine.view(), world.at, Revision(2), 1).map(|chunk| chunk.next), Err(Error::Compacted));
    let ahead = feed(&world.engine.view(), world.at, Revision(9), 1).expect("nothing is there yet");
    assert_eq!((ahead.changes.len(), ahead.next), (0, Revision(9)));
}

/// A view that was taken before a compaction, read after its history is gone.
#[test]
fn a_read_overtaken_by_compaction_returns_compacted() {
    let mut world = World::new(Engine::memory(), 0);
    for value in ["1", "2", "3"] {
        world.revision(&[Op::Put("a".into(), value.into(), 0), Op::Put("b".into(), value.into(), 0)]);
    }
    let view = |world: &World| ReadView {
        applied: LogIndex(1),
        position: world.at,
        is_auth_enabled: false,
        view: world.engine.view(),
    };
    let old = view(&world);
    let published: Published = Arc::new(ArcSwap::from_pointee(old.clone()));
    let read_at_2 = |view: &ReadView| {
        let query = Query { revision: Revision(2), ..Query::all(all_keys()) };
        let mut values = Vec::new();
        let summary = range(&view.view, view.position, &query, &mut |version| values.push(owned(version).value))?;
        assert_eq!(summary.count, 2);
        Ok(values)
    };
    assert_eq!(
        read_unless_compacted(&published, &old, Revision(2), read_at_2),
        Ok(vec![Bytes::from("1"), Bytes::from("1")])
    );
    world.compact(3);
    published.store(Arc::new(view(&world)));
    let late = read_unless_compacted(&published, &old, Revision(2), |view| {
        let query = Query { revision: Revision(2), ..Query::all(all_keys()) };
        range(&view.view, view.position, &query, &mut |_| {})
    });
    assert_eq!(late, Err(Error::Compacted));
    let late = read_unless_compacted(&published, &old, Revision(2), |view| {
        feed(&view.view, view.position, Revision(2), 1).map(drop)
    });
    assert_eq!(late, Err(Error::Compacted));
    let (hash, current) = hash_published(&published, Revision(0)).expect("the newer view is read");
    assert_eq!((hash.compacted, current), (Revision(3), Revision(4)));
}

/// A read must never ignore history that is missing without a compaction.
#[test]
fn history_that_is_missing_without_a_compaction_stops_the_member() {
    let mut world = World::new(Engine::memory(), 0);
    for value in ["1", "2", "3"] {
        world.revision(&[Op::Put("a".into(), value.into(), 0)]);
    }
    let mut batch = Batch::new(world.engine.view());
    batch.delete(&Key::Log { revision: Revision(3), sub: Sub(0) });
    world.engine.write(batch);
    let view = ReadView { applied: LogIndex(1), position: world.at, is_auth_enabled: false, view: world.engine.view() };
    let published: Published = Arc::new(ArcSwap::from_pointee(view.clone()));
    let stops = |read: &dyn Fn()| conclave_storage::engine::error::catch_stop(read).is_none();
    assert!(stops(&|| {
        let _ = read_unless_compacted(&published, &view, Revision(2), |view| {
            let query = Query { revision: Revision(2), ..Query::all(all_keys()) };
            range(&view.view, view.position, &query, &mut |_| {})
        });
    }));
    assert!(stops(&|| {
        let _ = read_unless_compacted(&published, &view, Revision(2), |view| {
            feed(&view.view, view.position, Revision(2), 9).map(drop)
        });
    }));
    assert!(stops(&|| {
        let _ = hash_published(&published, Revision(0));
    }));
}

/// The feed notices every change that is missing before the last one that it reads.
#[test]
fn the_feed_notices_gaps() {
    for (revision, sub) in [(2, 0), (3, 0), (3, 1), (4, 0)] {
        let mut world = World::new(Engine::memory(), 0);
        world.revision(&[Op::Put("a".into(), "1".into(), 0)]);
        world.revision(&[
            Op::Put("a".into(), "2".into(), 0),
            Op::Put("b".into(), "2".into(), 0),
            Op::Put("c".into(), "2".into(), 0),
        ]);
        world.revision(&[Op::Put("a".into(), "3".into(), 0)]);
        let mut batch = Batch::new(world.engine.view());
        batch.delete(&Key::Log { revision: Revision(revision), sub: Sub(sub) });
        world.engine.write(batch);
        let fed = feed(&world.engine.view(), world.at, Revision(2), usize::MAX);
        assert_eq!(fed.map(drop), Err(Error::Compacted), "without {revision}, {sub}");
    }
}

/// A small limit buffers few rows but still gives the correct result.
#[test]
fn a_sorted_range_with_a_limit_considers_all_keys() {
    let engine = Engine::memory();
    let mut at = Position { revision: Revision::FIRST, compacted: Revision::NEVER };
    let mut numbers: Vec<u32> = (0..400).collect();
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    for index in (1..numbers.len()).rev() {
        numbers.swap(index, rng.random_range(0..=index));
    }
    for number in &numbers {
        let mut batch = Batch::new(engine.view());
        at.revision = at.revision.next();
        Changes::new(&mut batch, at.revision, Sub(0)).put(&key(*number), &Bytes::new(), LeaseId::NONE);
        engine.write(batch);
    }
    for descending in [false, true] {
        let sort = Some(Sort { target: SortTarget::Create, descending, after_limit: false });
        let query = Query { limit: 3, sort, ..Query::all(all_keys()) };
        let mut found = Vec::new();
        let summary =
            range(&engine.view(), at, &query, &mut |version| found.push(owned(version).key)).expect("current");
        assert_eq!(summary, Summary { count: 400, more: true });
        let ends: Vec<Bytes> = if descending {
            numbers.iter().rev().take(3).map(|number| key(*number)).collect()
        } else {
            numbers.iter().take(3).map(|number| key(*number)).collect()
        };
        assert_eq!(found, ends);
    }
}

#[test]
fn a_walk_stops_on_break() {
    let mut world = World::new(Engine::memory(), 0);
    for key in ["a", "b", "c"] {
        world.revision(&[Op::Put(key.into(), "1".into(), 0)]);
    }
    world.revision(&[Op::Delete(KeyRange::One("b".into()))]);
    for read_revision in [walk::ReadRevision::Current, walk::ReadRevision::Past(Revision(4))] {
        let mut seen = 0;
        read_revision
            .walk(&world.engine.view(), &all_keys(), &mut |_, _| {
                seen += 1;
                if seen == 2 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })
            .expect("nothing was dropped");
        assert_eq!(seen, 2);
    }
}

#[test]
fn ranges_parse_as_in_etcd() {
    let parse = |key: &'static [u8], end: &'static [u8]| KeyRange::parse(&key.into(), &end.into());
    assert_eq!(parse(b"a", b""), KeyRange::One("a".into()));
    assert_eq!(parse(b"a", b"\0"), KeyRange::From("a".into()));
    assert_eq!(parse(b"a", b"\0\0"), KeyRange::Between { from: "a".into(), to: Bytes::from_static(b"\0\0") });
    assert!(parse(b"a", b"b").contains(b"a") && !parse(b"a", b"b").contains(b"b"));
    assert!(!parse(b"b", b"a").contains(b"b") && !parse(b"b", b"a").contains(b"a"));
    assert!(parse(b"\0", b"\0").contains(b"\0") && parse(b"b", b"\0").contains(b"\xff\xff"));
    assert!(parse(b"a", b"").contains(b"a") && !parse(b"a", b"").contains(b"a\0"));
}

#[test]
fn a_missing_revision_is_not_treated_as_empty() {
    let mut visit = |_, _, _: &[u8]| std::ops::ControlFlow::Continue(());
    assert!(super::feed::walk(&Engine::memory().view(), Revision(2), Revision(2), &mut visit).is_err());
}

#[test]
fn a_number_of_65_bits_is_refused() {
    let with_lease = |last| [&[1, 2, 2, 0, 1][..], &[0xff; 9], &[last]].concat();
    let read = [1, 3].map(|last| super::value::Stored::try_decode(&with_lease(last)).map(|stored| stored.lease.0));
    assert_eq!(read, [Some(-1), None]);
}

/// After any history, an exported and reimported key space returns the same results.
#[test]
fn equals_the_model_after_export_and_import() {
    for seed in 0..40 {
        let mut world = World::new(Engine::memory(), seed);
        (0..60).for_each(|_| world.step());
        world.revision(&[Op::Put(b"b".to_vec(), Vec::new(), 0)]);
        // If the compacted revision changed a key twice, etcd's list has only the final version.
        world.revision(&[if seed % 2 == 0 {
            Op::Put(b"a".to_vec(), Vec::new(), 0)
        } else {
            Op::Delete(KeyRange::From("b".into()))
        }]);
        let compacted = world.at.revision;
        world.revision(&[Op::Put(b"b".to_vec(), Vec::new(), 0), Op::Delete(KeyRange::From("ab".into()))]);
        world.compact(compacted.0.max(world.at.compacted.0 + 1));
        let (view, mut changes) = (world.engine.view(), Vec::new());
        export_compacted(&view, world.at, &mut |record| changes.push(decode_exported(&view, record)));
        changes.sort_by_key(|change| (change.kv.mod_revision, change.sub));
        export_history(&view, world.at, &mut |record| {
            changes.push(decode_exported(&view, record));
            ControlFlow::Continue(())
        });
        assert!(changes.is_sorted_by(|a, b| (a.kv.mod_revision, a.sub) < (b.kv.mod_revision, b.sub)));

        let Position { revision, compacted } = world.at;
        let (index, term) = (conclave_storage::types::LogIndex(1), conclave_storage::types::Term(1));
        let point = crate::state::Point { index, term, revision, compacted, conf_state: Bytes::new() };
        let mut file = Vec::new();
        crate::etcd_file::Measurement::new(view, point, "".as_ref()).finish().write(&mut file).unwrap();
        world.engine = crate::etcd_file::fuzzing::import(&file, false).unwrap();
        world.check();
        run(&mut world, 16);
    }
}

/// Also checks that the record is encoded exactly as prost would.
#[cfg(test)]
fn decode_exported(view: &impl Read, record: Exported<'_>) -> Change {
    use prost::Message as _;
    let mut bytes = Vec::new();
    record.encode(view, &mut bytes);
    let kv = Version::decode(&bytes[..]).expect("a key-value");
    assert_eq!((record.encoded_len(), kv.encode_to_vec()), (bytes.len(), bytes));
    Change { kind: record.kind(), sub: record.sub, kv: Version { mod_revision: record.revision.0, ..kv }, prev: None }
}
