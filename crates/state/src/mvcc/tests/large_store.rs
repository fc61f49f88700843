//! Reads of a store with several count buckets, where heads and hints are used: their results, and their cost in bytes
//! read from the engine.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, MemoryEngine, Read},
    types::{LeaseId, Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    all_keys, key,
    world::{owned, read_in_steps},
};
use crate::mvcc::{
    Backfill, Changes, Effort, KeyRange, Position, Progress, Query, RangeRead, Sort, SortTarget, Summary, VersionRef,
    Visitor, get, range,
};

const KEYS: u32 = 3000;

struct Store {
    engine: Engine,
    at: Position,
    expected: BTreeMap<Bytes, KeyValue>,
}

impl Store {
    fn new(engine: Engine) -> Self {
        let at = Position { revision: Revision::FIRST, compacted: Revision::NEVER };
        Self { engine, at, expected: BTreeMap::new() }
    }

    /// Makes one revision that gives the keys values of this length, or deletes them.
    fn write(&mut self, numbers: impl Iterator<Item = u32>, value_bytes: Option<usize>) {
        let revision = self.at.revision.next();
        let value = value_bytes.map(|bytes| Bytes::from(vec![revision.0 as u8; bytes]));
        let mut batch = Batch::new(self.engine.view());
        let mut changes = Changes::new(&mut batch, revision, Sub(0));
        for key in numbers.map(key) {
            if let Some(value) = &value {
                changes.put(&key, value, LeaseId::NONE);
                self.expected.insert(key.clone(), get(changes.batch(), &key).unwrap());
            } else {
                self.expected.remove(&key);
                changes.delete(&KeyRange::One(key));
            }
        }
        if changes.count() > Sub(0) {
            self.at.revision = revision;
        }
        self.engine.write(batch);
    }

    /// Writes all keys in a scattered order, and returns the revision after them.
    fn write_all(&mut self, value_bytes: usize) -> Revision {
        for first in (0..KEYS).step_by(100) {
            self.write((first..first + 100).map(|number| number * 7919 % KEYS), Some(value_bytes));
        }
        self.at.revision
    }

    fn read(&self, query: &Query) -> (Vec<KeyValue>, Summary) {
        let mut kvs = Vec::new();
        let summary = range(&self.engine.view(), self.at, query, &mut |version| kvs.push(owned(version))).unwrap();
        (kvs, summary)
    }
}

fn descending(target: SortTarget) -> Option<Sort> {
    Some(Sort { target, descending: true, after_limit: false })
}

fn expected_read(keys: &BTreeMap<Bytes, KeyValue>, query: &Query) -> (Vec<KeyValue>, Summary) {
    let mut kvs: Vec<_> = keys.values().filter(|kv| query.range.contains(&kv.key)).cloned().collect();
    let count = kvs.len() as i64;
    kvs.retain(|kv| !query.count_only && kv.mod_revision >= query.min_mod.0);
    match query.sort.map(|sort| sort.target) {
        None => {}
        Some(SortTarget::Key) => kvs.reverse(),
        Some(SortTarget::Create) => kvs.sort_by_key(|kv| -kv.create_revision),
        Some(_) => kvs.sort_by_key(|kv| -kv.mod_revision),
    }

    let more = query.limit > 0 && kvs.len() > query.limit;
    if more {
        kvs.truncate(query.limit);
    }
    if query.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    (kvs, Summary { count, more })
}

fn random_query(rng: &mut ChaCha8Rng, revision: Revision) -> Query {
    // Half of the bounds have the form of a bucket's end, and some are one.
    let mut bound = |numbers: std::ops::Range<u32>| {
        let key = key(rng.random_range(numbers) * 250 + 249);
        Bytes::from([&key[..], &[0][..rng.random_range(0..2)]].concat())
    };
    let ranges = [all_keys(), KeyRange::From(bound(0..12)), KeyRange::parse(&bound(0..6), &bound(4..13))];
    let sorts = [None, None, descending(SortTarget::Key), descending(SortTarget::Create), descending(SortTarget::Mod)];
    Query {
        revision,
        limit: [0, 1, 40, 700][rng.random_range(0..4)],
        sort: sorts[rng.random_range(0..sorts.len())],
        keys_only: rng.random(),
        count_only: rng.random_ratio(1, 6),
        min_mod: Revision(if rng.random_ratio(1, 6) { revision.0 - 3 } else { 0 }),
        ..Query::all(ranges[rng.random_range(0..ranges.len())].clone())
    }
}

/// Keys move between short, long and large values and are deleted, so buckets gain and lose their complete heads.
pub fn check_reads_of_a_large_store(engine: Engine) {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut store = Store::new(engine);
    store.write(0..KEYS, Some(1500));

    let mut history = vec![(store.at.revision, store.expected.clone())];
    for round in 0..40 {
        let first = rng.random_range(0..KEYS - 300);
        let (keys, value_bytes) = [(900, Some(1500)), (3, Some(10)), (300, None), (50, Some(4000))][round % 4];
        store.write((first..first + keys).step_by(rng.random_range(1..3)), value_bytes);
        history.push((store.at.revision, store.expected.clone()));

        for index in [history.len() - 1, rng.random_range(0..history.len()), 0] {
            let (revision, keys) = &history[index];
            let query = random_query(&mut rng, *revision);
            let found = read_in_steps(&store.engine.view(), store.at, &query, rng.random_range(100..4000));
            assert!(found == expected_read(keys, &query), "round {round}: {query:?}");
        }
    }
}

#[test]
fn reads_of_a_large_store_are_exact() {
    check_reads_of_a_large_store(Engine::memory());
}

/// A store whose keys were all written `rounds` times, and the revision after the first round.
fn filled(value_bytes: usize, rounds: usize) -> (MemoryEngine, Store, Revision) {
    let memory = MemoryEngine::new(0);
    let mut store = Store::new(memory.clone().into());
    let revisions: Vec<_> = (0..rounds).map(|_| store.write_all(value_bytes)).collect();
    (memory, store, revisions[0])
}

fn bytes_per_key<T>(memory: &MemoryEngine, read: impl FnOnce() -> T) -> usize {
    let before = memory.bytes_read();
    read();
    (memory.bytes_read() - before) / KEYS as usize
}

#[test]
fn reads_skip_the_values_that_they_do_not_return() {
    let inner = Query::all(KeyRange::parse(&key(100), &key(KEYS - 100)));
    for value_bytes in [2000, 6000] {
        let (memory, store, first) = filled(value_bytes, 3);
        for query in [
            Query { count_only: true, ..inner.clone() },
            Query { keys_only: true, ..inner.clone() },
            Query { limit: 1, sort: descending(SortTarget::Mod), ..inner.clone() },
            Query { limit: 1, sort: descending(SortTarget::Create), revision: first, ..inner.clone() },
        ] {
            let bytes = bytes_per_key(&memory, || assert_eq!(store.read(&query).1.count, 2800));
            assert!(bytes < 100, "{bytes} bytes per key for {query:?}");
        }

        // This one first samples the change log.
        let bytes =
            bytes_per_key(&memory, || store.read(&Query { count_only: true, revision: first, ..inner.clone() }));
        assert!(bytes < 300, "{bytes} bytes per key for a count at an old revision");
    }
}

#[test]
fn the_last_key_costs_the_same_in_a_longer_range() {
    let costs = [2000, 12_000].map(|keys| {
        let memory = MemoryEngine::new(0);
        let mut store = Store::new(memory.clone().into());
        store.write(0..keys, Some(10));

        let before = memory.bytes_read();
        let (kvs, _) = store.read(&Query { limit: 1, sort: descending(SortTarget::Key), ..Query::all(all_keys()) });
        assert_eq!(kvs[0].key, key(keys - 1));
        memory.bytes_read() - before
    });
    assert!(costs[1] < costs[0] * 5 / 4, "{costs:?}");
}

#[test]
fn a_paged_list_at_an_old_revision_looks_up_one_change_per_key() {
    let (memory, store, revision) = filled(500, 7);
    let mut page = |first: u32| {
        let query = Query { revision, limit: 500, ..Query::all(KeyRange::From(key(first))) };
        assert!(store.read(&query).0.iter().map(|kv| kv.version).eq([1; 500]));
    };
    let first_page = bytes_per_key(&memory, || page(0));
    let other_pages = bytes_per_key(&memory, || (500..KEYS).step_by(500).for_each(&mut page));
    // A current version has 520 bytes, and each of the six changes 1,040.
    assert!(first_page < 2500 && other_pages < 1400, "{first_page} and {other_pages} bytes per key");
}

#[test]
fn an_old_list_needs_no_lookups_for_keys_that_changed_in_order() {
    for value_bytes in [Some(20), None] {
        let (_, mut store, revision) = filled(10, 1);
        let query = Query { revision, ..Query::all(all_keys()) };
        let expected = expected_read(&store.expected, &query);
        (0..KEYS).step_by(100).for_each(|first| store.write(first..first + 100, value_bytes));
        assert!(store.read(&query) == expected);

        let mut effort = Effort::new(KEYS as usize * Effort::LOOKUP_UNITS);
        let mut sink = Visitor(|_: VersionRef<'_>| ControlFlow::Continue(()));
        let end = RangeRead::new(query).step(&store.engine.view(), store.at, &mut sink, &mut effort);
        assert_eq!(end, Ok(Progress::Done(expected.1)));
    }
}

#[test]
fn a_read_that_is_pinned_halfway_leaves_no_wrong_count() {
    let (_, store, revision) = filled(10, 1);
    let mut read = RangeRead::new(Query { limit: 500, ..Query::all(all_keys()) });
    let mut sink = Visitor(|_: VersionRef<'_>| ControlFlow::Continue(()));
    let view = store.engine.view();
    assert_eq!(read.step(&view, store.at, &mut sink, &mut Effort::new(100)), Ok(Progress::Paused));

    read.pin(revision);
    let end = read.step(&view, store.at, &mut sink, &mut Effort::new(100_000));
    assert_eq!(end, Ok(Progress::Done(Summary { count: KEYS.into(), more: true })));

    let from_the_pause = Query { revision, limit: 500, ..Query::all(KeyRange::From(key(100))) };
    assert_eq!(store.read(&from_the_pause).1.count, i64::from(KEYS - 100));
}

#[test]
fn wrong_hints_change_no_result() {
    let (_, store, revision) = filled(10, 3);
    let query = Query { revision, ..Query::all(all_keys()) };
    let expected = store.read(&query);
    // These name a later change of the same key, a change of another key, and no change at all.
    for (number, latest) in store.expected.values().enumerate() {
        let sub = (0..KEYS).position(|written| written * 7919 % KEYS == number as u32).unwrap() as u32 % 100;
        let wrong = [(latest.mod_revision, sub), (latest.mod_revision - 30, sub ^ 1), (1000, 0)][number % 3];
        store.engine.view().hints().insert(&latest.key, revision, (Revision(wrong.0), Sub(wrong.1)));
    }
    assert!(store.read(&query) == expected);
}

#[test]
fn missing_heads_are_added_once_a_reader_needs_them() {
    let (memory, mut store, _) = filled(2000, 1);
    let mut batch = Batch::new(store.engine.view());
    (0..KEYS).for_each(|number| batch.set_head(&key(number), None));
    let mut backfill = Backfill::default();
    backfill.step(&store.engine, &mut batch);
    store.engine.write(batch);
    assert!(!store.engine.view().scan(Family::Heads, &[], None).valid());

    let query = Query { keys_only: true, ..Query::all(all_keys()) };
    let check = |store: &Store| assert!(store.read(&query) == expected_read(&store.expected, &query));
    assert!(bytes_per_key(&memory, || check(&store)) > 2000);
    for round in 0..60 {
        let mut batch = Batch::new(store.engine.view());
        backfill.step(&store.engine, &mut batch);
        store.engine.write(batch);
        store.write([round * 37].into_iter(), (round % 2 == 0).then_some(600));
        if round % 15 == 0 {
            check(&store);
        }
    }
    assert!(matches!(backfill, Backfill::Done) && bytes_per_key(&memory, || check(&store)) < 100);
}

#[test]
fn no_step_reads_much_more_than_its_effort() {
    let (memory, mut store, revision) = filled(500, 3);
    store.write(1000..2000, None);
    for query in [
        Query { revision, ..Query::all(all_keys()) },
        Query { revision, count_only: true, ..Query::all(all_keys()) },
        Query { revision, limit: 1, sort: descending(SortTarget::Version), ..Query::all(all_keys()) },
        Query { sort: descending(SortTarget::Value), ..Query::all(all_keys()) },
        Query { min_mod: store.at.revision, ..Query::all(all_keys()) },
    ] {
        let mut read = RangeRead::new(query.clone());
        let mut sink = Visitor(|_: VersionRef<'_>| ControlFlow::Continue(()));
        let mut progress = Progress::Paused;
        while progress == Progress::Paused {
            let before = memory.bytes_read();
            progress = read.step(&store.engine.view(), store.at, &mut sink, &mut Effort::new(100)).unwrap();
            // A search for hints reads 512 KiB without a pause.
            assert!(memory.bytes_read() - before < 640 << 10, "{query:?}");
        }
    }
}
