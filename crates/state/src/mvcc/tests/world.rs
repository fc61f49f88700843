//! Applies each operation to both a real key space and the model.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, Key, Read},
    types::{LeaseId, LogIndex, Revision, Sub},
};
use conclave_wire::mvccpb::KeyValue;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::model::{ExpectedRead, Model};
use crate::mvcc::{
    Change, Changes, Effort, KeyRange, Kind, Position, Progress, Query, RangeRead, ReadView, Sort, SortTarget, Summary,
    VersionRef, Visitor, compact, count::count, feed, first_change, hash::hash_in_passes, range,
};

const LENGTHS: [usize; 7] = [0, 0, 1, 1, 2, 2, crate::mvcc::LARGE_VALUE_BYTES];

/// One operation of a revision.
#[derive(Clone, Debug)]
pub(super) enum Op {
    Put(Vec<u8>, Vec<u8>, i64),
    Delete(KeyRange),
}

pub(super) struct World {
    pub(super) engine: Engine,
    pub(super) at: Position,
    pub(super) model: Model,
    pub(super) rng: ChaCha8Rng,
}

impl World {
    pub(super) fn new(engine: Engine, seed: u64) -> Self {
        let model = Model::new();
        Self { engine, at: model.position(), model, rng: ChaCha8Rng::seed_from_u64(seed) }
    }

    /// Keys that are prefixes of each other, hold zero and 0xFF bytes, and collide often.
    pub(super) fn key(&mut self) -> Vec<u8> {
        const LETTERS: [u8; 4] = [0, b'a', b'b', 0xff];
        let len = self.rng.random_range(1..=2);
        (0..len).map(|_| LETTERS[self.rng.random_range(0..LETTERS.len())]).collect()
    }

    pub(super) fn key_range(&mut self) -> KeyRange {
        let key = Bytes::from(self.key());
        let end = match self.rng.random_range(0..5) {
            0 => Bytes::new(),
            1 => Bytes::from_static(b"\0"),
            _ => self.key().into(),
        };
        KeyRange::parse(&key, &end)
    }

    /// Generates the operations of one revision. A key may be changed more than once.
    fn ops(&mut self) -> Vec<Op> {
        let number = self.rng.random_range(1..=3);
        let mut op = || match self.rng.random_bool(0.7) {
            true => Op::Put(
                self.key(),
                vec![b'v'; LENGTHS[self.rng.random_range(0..LENGTHS.len())]],
                self.rng.random_range(-1..2),
            ),
            false => Op::Delete(self.key_range()),
        };
        (0..number).map(|_| op()).collect()
    }

    pub(super) fn step(&mut self) {
        if self.rng.random_bool(0.05) && self.at.revision > self.at.compacted {
            let revision = self.rng.random_range(self.at.compacted.0 + 1..=self.at.revision.0);
            self.compact(revision);
        } else {
            let ops = self.ops();
            self.revision(&ops);
        }
    }

    pub(super) fn compact(&mut self, revision: i64) {
        self.at = compact(self.at, Revision(revision)).expect("between the compacted and the current one");
        self.model.compact(revision);
        self.engine.flush();
        self.engine.drop_history(Revision(revision));
        if self.rng.random_bool(0.3) {
            self.engine.rewrite_history(Revision(revision));
        }
    }

    /// Checks every kind of read at every readable revision.
    pub(super) fn check(&mut self) {
        let oldest = self.at.compacted.0.max(1);
        for revision in oldest..=self.at.revision.0 {
            self.check_feed(revision);
            self.check_hash(revision);
            for _ in 0..3 {
                let query = self.query(revision..revision + 1);
                self.check_range(&query);
                self.check_first_change(&query.range, revision);
            }
        }
        let query = self.query(-1..1);
        self.check_range(&query);
        let range = self.key_range();
        let expected = self.model.list(&range, self.at.revision.0).len() as u64;
        assert_eq!(count(&self.engine.view(), &range), expected);
    }

    /// Continues with the prefix of revisions that survived a crash.
    pub(super) fn crashed(&mut self, engine: Engine) {
        let last = engine.view().last_at_or_below(Family::Log, &[0xff; 12]);
        let revision = last.map_or(Revision::FIRST, |(key, _)| match Key::decode(Family::Log, &key) {
            Ok(Key::Log { revision, .. }) => revision,
            other => panic!("{other:?}"),
        });
        assert!(revision >= self.at.compacted && revision <= self.at.revision);
        self.engine = engine;
        self.at.revision = revision;
        self.model.roll_back(revision.0);
    }

    /// Creates one revision, unless nothing changed, and compares its changes with the model.
    pub(super) fn revision(&mut self, ops: &[Op]) {
        let mut batch = Batch::new(self.engine.view());
        let mut changes = Changes::new(&mut batch, self.at.revision.next(), Sub(0));
        let mut sub = 0;
        for op in ops {
            match op {
                Op::Put(key, value, lease) => {
                    let prev = changes.put(&key.clone().into(), &value.clone().into(), LeaseId(*lease));
                    assert_eq!(prev, self.model.at(key, self.at.revision.0 + 1));
                    self.model.change(sub, key, Some((value.clone(), *lease)));
                    sub += 1;
                }
                Op::Delete(range) => {
                    let deleted = changes.delete(range);
                    assert_eq!(deleted.rest, None, "small keys fit in one chunk");
                    assert_eq!(deleted.kvs, self.model.list(range, self.at.revision.0 + 1));
                    for kv in &deleted.kvs {
                        self.model.change(sub, &kv.key, None);
                        sub += 1;
                    }
                }
            }
        }
        assert_eq!(changes.count(), Sub(sub));
        let changes = changes.take();
        self.engine.write(batch);
        if sub > 0 {
            self.at.revision = self.at.revision.next();
            self.model.commit();
        }
        let reported: Vec<_> = flat(self.model.revision, &changes).collect();
        let from = if sub > 0 { self.model.revision } else { self.model.revision + 1 };
        assert_eq!(reported, self.model.feed(from));
    }

    pub(super) fn query(&mut self, revisions: Range<i64>) -> Query {
        let target = match self.rng.random_range(0..5) {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            _ => SortTarget::Value,
        };
        let sort = match self.rng.random_range(0..4) {
            0 | 1 => None,
            2 if target != SortTarget::Key => Some(Sort { target, descending: false, after_limit: true }),
            _ => Some(Sort { target, descending: self.rng.random_bool(0.5), after_limit: false }),
        };
        let top = self.at.revision.0;
        let bound = |rng: &mut ChaCha8Rng| Revision(if rng.random_bool(0.1) { rng.random_range(1..=top) } else { 0 });
        let [min_mod, max_mod, min_create, max_create] = std::array::from_fn(|_| bound(&mut self.rng));
        Query {
            range: self.key_range(),
            revision: Revision(self.rng.random_range(revisions)),
            limit: if self.rng.random_bool(0.5) { 0 } else { self.rng.random_range(1..6) },
            sort,
            keys_only: self.rng.random_bool(0.3),
            count_only: self.rng.random_bool(0.1),
            min_mod,
            max_mod,
            min_create,
            max_create,
        }
    }

    pub(super) fn check_range(&self, query: &Query) {
        let in_steps = read_in_steps(&self.engine.view(), self.at, query, 1);
        let mut kvs = Vec::new();
        let summary = range(&self.engine.view(), self.at, query, &mut |version| kvs.push(owned(version)));
        let summary = summary.unwrap_or_else(|error| panic!("{error} for {query:?} at {:?}", self.at));
        assert_eq!((&in_steps.0, in_steps.1), (&kvs, summary), "{query:?} at {:?}", self.at);
        let response = ExpectedRead { kvs, count: summary.count, more: summary.more };
        assert_eq!(response, self.model.range(query), "{query:?} at {:?}", self.at);
    }

    fn check_first_change(&self, range: &KeyRange, from: i64) {
        let view =
            ReadView { applied: LogIndex(0), position: self.at, is_auth_enabled: false, view: self.engine.view() };
        let Some(found) = first_change(&view, &[range], Revision(from)) else {
            return assert!(from == self.at.compacted.0 || !matches!(range, KeyRange::One(_)));
        };
        let first = self.model.feed(from).into_iter().find(|(.., kv, _)| range.contains(&kv.key));
        let expected = first.map_or(self.at.revision.0 + 1, |(revision, ..)| revision);
        assert_eq!(found.0, expected, "{range:?} from {from} at {:?}", self.at);
    }

    pub(super) fn check_feed(&mut self, from: i64) {
        let max_bytes = self.rng.random_range(0..200);
        let mut next = Revision(from);
        let mut reported = Vec::new();
        while next <= self.at.revision {
            let chunk = feed(&self.engine.view(), self.at, next, max_bytes).expect("not compacted");
            assert!(chunk.next > next, "at least one revision");
            for (revision, changes) in &chunk.changes {
                reported.extend(flat(revision.0, changes));
            }
            next = chunk.next;
        }
        assert_eq!(reported, self.model.feed(from), "from {from} at {:?}", self.at);
    }

    pub(super) fn check_hash(&mut self, revision: i64) {
        let pass = self.rng.random_range(1..5);
        let hash = hash_in_passes(&self.engine.view(), self.at, Revision(revision), pass).expect("not compacted");
        assert_eq!(hash.hash, self.model.hash(revision), "hash of {revision} at {:?}", self.at);
        assert_eq!((hash.revision, hash.compacted), (Revision(revision), self.at.compacted));
    }
}

/// Reads a range with a pause after every `units` of effort.
pub(super) fn read_in_steps(read: &impl Read, at: Position, query: &Query, units: usize) -> (Vec<KeyValue>, Summary) {
    let mut kvs = Vec::new();
    let mut sink = Visitor(|version: VersionRef<'_>| {
        kvs.push(owned(version));
        ControlFlow::Continue(())
    });
    let mut range = RangeRead::new(query.clone());
    for _ in 0..100_000 {
        if let Progress::Done(summary) = range.step(read, at, &mut sink, &mut Effort::new(units)).expect("readable") {
            return (kvs, summary);
        }
    }
    panic!("{query:?} makes no progress");
}

fn flat(revision: i64, changes: &[Change]) -> impl Iterator<Item = (i64, u32, Kind, KeyValue, Option<KeyValue>)> + '_ {
    changes.iter().map(move |change| (revision, change.sub.0, change.kind, change.kv.clone(), change.prev.clone()))
}

pub(super) fn owned(version: VersionRef<'_>) -> KeyValue {
    KeyValue {
        key: version.key.to_vec().into(),
        create_revision: version.create.0,
        mod_revision: version.modified.0,
        version: version.version,
        value: version.value.to_vec().into(),
        lease: version.lease.0,
    }
}

/// Returns the raw contents of all MVCC column families.
pub(super) fn dump(engine: &Engine) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
    let view = engine.view();
    let mut all = Vec::new();
    for family in [Family::Cur, Family::Log, Family::Idx, Family::Gone, Family::Count] {
        let mut cursor = view.scan(family, &[], None);
        while cursor.valid() {
            all.push((family, cursor.key().to_vec(), cursor.value().to_vec()));
            cursor.next();
        }
    }
    all
}
