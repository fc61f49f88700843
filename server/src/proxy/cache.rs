//! A short-lived cache for serializable reads.
//!
//! A serializable read may be stale, and a response reused within [`FRESH`] lags no more than a follower might. A
//! cached response is not used if it is older than the connection's [`Seen`] revision, or than an overlapping write
//! through this proxy.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quick_cache::{Weighter, unsync::Cache};

use super::{caller::Who, calls::Seen};

/// Cache lifetime: as long as a follower may lag unnoticed.
const FRESH: Duration = Duration::from_millis(500);
/// The cache size of etcd's proxy.
const ENTRIES: usize = 2_048;
const BYTES: u64 = 64 << 20;

/// Maximum writes tracked within the cache lifetime. Beyond this, all keys count as written.
const WRITES: usize = 1_024;

/// The caller, and the request with `serializable` set.
type Key = (Who, Bytes);

/// A key range as in requests. An empty end means a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Range(pub(super) Bytes, pub(super) Bytes);

impl Range {
    fn reaches(&self, key: &Bytes) -> bool {
        match &self.1[..] {
            b"" => self.0 == key,
            b"\0" => self.0 <= key,
            end => self.0 <= key && key < end,
        }
    }

    fn meets(&self, other: &Self) -> bool {
        self.reaches(&other.0) || other.reaches(&self.0)
    }
}

struct Write {
    range: Range,
    revision: i64,
    at: Instant,
}

#[derive(Clone)]
struct Answer {
    range: Range,
    message: Bytes,
    revision: i64,
    at: Instant,
}

#[derive(Clone, Copy)]
struct Size;

impl Weighter<Key, Answer> for Size {
    fn weight(&self, key: &Key, answer: &Answer) -> u64 {
        /// Size of an entry, excluding its data.
        const OVERHEAD: usize = 512;
        (key.1.len() + answer.message.len() + OVERHEAD) as u64
    }
}

pub(super) struct Answers {
    cache: RefCell<Cache<Key, Answer, Size>>,
    writes: RefCell<VecDeque<Write>>,
    pub(super) hits: Cell<u64>,
    pub(super) misses: Cell<u64>,
}

impl Default for Answers {
    fn default() -> Self {
        let cache = RefCell::new(Cache::with_weighter(ENTRIES, BYTES, Size));
        Self { cache, writes: RefCell::default(), hits: Cell::new(0), misses: Cell::new(0) }
    }
}

impl Answers {
    pub(super) fn get(&self, key: &Key, seen: &Seen) -> Option<Bytes> {
        let found = self.cache.borrow().get(key).cloned();
        let is_good = |answer: &Answer| answer.at.elapsed() < FRESH && answer.revision >= seen.revision();
        let good = found.filter(|answer| is_good(answer) && !self.is_overwritten(answer));
        let count = if good.is_some() { &self.hits } else { &self.misses };
        count.set(count.get() + 1);
        good.inspect(|answer| seen.see(answer.revision)).map(|answer| answer.message)
    }

    fn is_overwritten(&self, answer: &Answer) -> bool {
        self.writes.borrow().iter().any(|write| write.revision > answer.revision && write.range.meets(&answer.range))
    }

    pub(super) fn put(&self, key: Key, range: Range, message: Bytes, revision: i64) {
        let answer = Answer { range, message, revision, at: Instant::now() };
        // It would outlive the record of the write that replaced it.
        if !self.is_overwritten(&answer) {
            self.cache.borrow_mut().insert(key, answer);
        }
    }

    /// Records a write. `revision` is `None` if the outcome is unknown.
    pub(super) fn written(&self, ranges: Vec<Range>, revision: Option<i64>) {
        let mut writes = self.writes.borrow_mut();
        let (at, revision) = (Instant::now(), revision.unwrap_or(i64::MAX));
        while writes.front().is_some_and(|write| write.at.elapsed() >= FRESH) {
            writes.pop_front();
        }
        if writes.len() + ranges.len() > WRITES {
            let revision = writes.drain(..).map(|write| write.revision).fold(revision, i64::max);
            writes.push_back(Write { range: Range(Bytes::new(), Bytes::from_static(b"\0")), revision, at });
        } else {
            writes.extend(ranges.into_iter().map(|range| Write { range, revision, at }));
        }
    }

    pub(super) fn count(&self) -> usize {
        self.cache.borrow().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(answers: &Answers, name: &'static str, revision: i64) -> Key {
        let key = (Who::default(), Bytes::from(name));
        // A time in the future keeps the entry fresh however slowly the test runs.
        let at = Instant::now() + Duration::from_secs(3_600);
        let answer = Answer { range: Range(name.into(), Bytes::new()), message: name.into(), revision, at };
        answers.cache.borrow_mut().insert(key.clone(), answer);
        key
    }

    #[test]
    fn a_cache_hit_is_not_followed_by_an_older_one() {
        let (answers, seen) = (Answers::default(), Seen::default());
        let (old, new) = (cache(&answers, "old", 5), cache(&answers, "new", 9));
        assert!(answers.get(&old, &seen).is_some() && answers.get(&new, &seen).is_some());
        assert_eq!(answers.get(&old, &seen), None);
    }

    #[test]
    fn a_response_that_a_write_overtook_is_not_cached() {
        let (answers, range) = (Answers::default(), Range("a".into(), Bytes::new()));
        answers.written(vec![range.clone()], Some(8));
        answers.put((Who::default(), Bytes::new()), range, Bytes::new(), 7);
        assert_eq!(answers.count(), 0);
    }

    #[test]
    fn the_cache_never_returns_an_older_revision_to_a_client() {
        let answers = Answers::default();
        let key = || (Who::default(), Bytes::from_static(b"range"));
        let (one, other) = (Seen::default(), Seen::default());
        assert_eq!(answers.get(&key(), &one), None);
        let range = |key: &'static str, end: &'static str| Range(key.into(), end.into());
        answers.put(key(), range("a", "c"), Bytes::from_static(b"as of 7"), 7);
        one.see(8);
        assert_eq!(answers.get(&key(), &one), None, "it has written, or read, at 8");
        assert!(answers.get(&key(), &other).is_some());
        answers.written(vec![range("b", "")], Some(7));
        answers.written(vec![range("c", "\0"), range("", "a")], Some(8));
        assert!(answers.get(&key(), &other).is_some(), "older, or beside it");
        answers.written(vec![range("b", "")], Some(8));
        assert_eq!(answers.get(&key(), &other), None, "somebody has written");
        assert_eq!((answers.hits.get(), answers.misses.get(), answers.count()), (2, 3, 1));
    }
}
