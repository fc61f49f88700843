//! A short-lived cache for serializable reads.
//!
//! A serializable read may be stale, and a response reused within [`MAX_AGE`] lags no more than a follower might. A
//! cached response is not used if it is older than the connection's [`HighestRevision`], or than an overlapping write
//! through this proxy.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quick_cache::{Weighter, unsync::Cache};

use super::{caller::CallerKey, calls::HighestRevision};

/// Cache lifetime: as long as a follower may lag unnoticed.
const MAX_AGE: Duration = Duration::from_millis(500);
const MAX_BYTES: u64 = 64 << 20;

/// Maximum writes tracked within the cache lifetime. Beyond this, all keys count as written.
const MAX_WRITES: usize = 1_024;

/// The caller, and the encoded request. `serializable` is always set in it, so that the response to a linearizable read
/// can serve later serializable ones.
type Key = (CallerKey, Bytes);

/// The start and end of a key range, as in requests. An empty end means a single key, and `\0` means no end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Range(pub(super) Bytes, pub(super) Bytes);

impl Range {
    fn contains(&self, key: &Bytes) -> bool {
        let Self(start, end) = self;
        match &end[..] {
            b"" => start == key,
            b"\0" => start <= key,
            end => start <= key && key < end,
        }
    }

    fn intersects(&self, other: &Self) -> bool {
        self.contains(&other.0) || other.contains(&self.0)
    }
}

struct Write {
    range: Range,
    revision: i64,
    at: Instant,
}

#[derive(Clone)]
struct CachedResponse {
    range: Range,
    message: Bytes,
    revision: i64,
    at: Instant,
}

#[derive(Clone, Copy)]
struct Size;

impl Weighter<Key, CachedResponse> for Size {
    fn weight(&self, (_, request): &Key, response: &CachedResponse) -> u64 {
        /// Size of an entry, excluding its data.
        const OVERHEAD: usize = 512;
        (request.len() + response.message.len() + OVERHEAD) as u64
    }
}

pub(super) struct ResponseCache {
    cache: RefCell<Cache<Key, CachedResponse, Size>>,
    /// Recent writes through this proxy, oldest first. They evict nothing: each lookup is checked against them.
    writes: RefCell<VecDeque<Write>>,
    pub(super) hits: Cell<u64>,
    pub(super) misses: Cell<u64>,
}

impl Default for ResponseCache {
    fn default() -> Self {
        let cache = RefCell::new(Cache::with_weighter(MAX_BYTES, Size));
        Self { cache, writes: RefCell::default(), hits: Cell::new(0), misses: Cell::new(0) }
    }
}

impl ResponseCache {
    /// Returns a usable response, and raises `seen`, the highest revision that the connection has seen, to its revision.
    pub(super) fn get(&self, key: &Key, seen: &HighestRevision) -> Option<Bytes> {
        let cached = self.cache.borrow().get(key).cloned();
        let is_fresh =
            |response: &CachedResponse| response.at.elapsed() < MAX_AGE && response.revision >= seen.revision();
        let hit = cached.filter(|response| is_fresh(response) && !self.is_overwritten(response));
        let Some(response) = hit else {
            self.misses.set(self.misses.get() + 1);
            return None;
        };

        self.hits.set(self.hits.get() + 1);
        seen.observe(response.revision);
        Some(response.message)
    }

    fn is_overwritten(&self, response: &CachedResponse) -> bool {
        self.writes
            .borrow()
            .iter()
            .any(|write| write.revision > response.revision && write.range.intersects(&response.range))
    }

    pub(super) fn put(&self, key: Key, range: Range, message: Bytes, revision: i64) {
        let response = CachedResponse { range, message, revision, at: Instant::now() };
        // A write through this proxy may have completed while the read was in flight. That write would leave `writes`
        // before this response expires, and lookups in between would return the overwritten value.
        if !self.is_overwritten(&response) {
            self.cache.borrow_mut().insert(key, response);
        }
    }

    /// Records a write. `revision` is `None` if the outcome is unknown.
    pub(super) fn record_write(&self, ranges: Vec<Range>, revision: Option<i64>) {
        let mut writes = self.writes.borrow_mut();
        let at = Instant::now();
        // A write with an unknown outcome counts as newer than every response.
        let revision = revision.unwrap_or(i64::MAX);
        while writes.front().is_some_and(|write| write.at.elapsed() >= MAX_AGE) {
            writes.pop_front();
        }

        if writes.len() + ranges.len() > MAX_WRITES {
            // Replace the list with one write to all keys, at the highest of its revisions.
            let revision = writes.drain(..).map(|write| write.revision).fold(revision, i64::max);
            let all_keys = Range(Bytes::new(), Bytes::from_static(b"\0"));
            writes.push_back(Write { range: all_keys, revision, at });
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

    fn cache(responses: &ResponseCache, name: &'static str, revision: i64) -> Key {
        let key = (CallerKey::default(), Bytes::from(name));
        // A time in the future keeps the entry fresh however slowly the test runs.
        let at = Instant::now() + Duration::from_secs(3_600);
        let response = CachedResponse { range: Range(name.into(), Bytes::new()), message: name.into(), revision, at };
        responses.cache.borrow_mut().insert(key.clone(), response);
        key
    }

    #[test]
    fn a_cache_hit_is_not_followed_by_an_older_one() {
        let (responses, seen) = (ResponseCache::default(), HighestRevision::default());
        let (old, new) = (cache(&responses, "old", 5), cache(&responses, "new", 9));
        assert!(responses.get(&old, &seen).is_some() && responses.get(&new, &seen).is_some());
        assert_eq!(responses.get(&old, &seen), None);
    }

    #[test]
    fn a_response_that_a_write_overtook_is_not_cached() {
        let (responses, range) = (ResponseCache::default(), Range("a".into(), Bytes::new()));
        responses.record_write(vec![range.clone()], Some(8));
        responses.put((CallerKey::default(), Bytes::new()), range, Bytes::new(), 7);
        assert_eq!(responses.count(), 0);
    }

    #[test]
    fn the_cache_never_returns_an_older_revision_to_a_client() {
        let responses = ResponseCache::default();
        let key = || (CallerKey::default(), Bytes::from_static(b"range"));
        let (one, other) = (HighestRevision::default(), HighestRevision::default());
        assert_eq!(responses.get(&key(), &one), None);
        let range = |key: &'static str, end: &'static str| Range(key.into(), end.into());
        responses.put(key(), range("a", "c"), Bytes::from_static(b"as of 7"), 7);
        one.observe(8);
        assert_eq!(responses.get(&key(), &one), None, "it has written, or read, at 8");
        assert!(responses.get(&key(), &other).is_some());
        responses.record_write(vec![range("b", "")], Some(7));
        responses.record_write(vec![range("c", "\0"), range("", "a")], Some(8));
        assert!(responses.get(&key(), &other).is_some(), "older, or beside it");
        responses.record_write(vec![range("b", "")], Some(8));
        assert_eq!(responses.get(&key(), &other), None, "a write invalidates the cache");
        assert_eq!((responses.hits.get(), responses.misses.get(), responses.count()), (2, 3, 1));
    }
}
