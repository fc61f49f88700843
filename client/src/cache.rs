//! A local copy of a key range, kept current by one watch.
//!
//! Each read sees the range at a single revision, never older than an earlier read unless the cluster was restored.
//! Staleness is unbounded while the cluster is unreachable; [`Cache::refresh`] guarantees freshness.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound::{Excluded, Included},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::RangeRequest,
    mvccpb::{KeyValue, event::EventType},
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use crate::{Changes, Client, Error, Keys, Listing, Watcher, kv::size, locked};

/// Interval between progress requests while a caller waits for a revision. They must be repeated, because a
/// member ignores them while the watcher lags.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before retrying a failed watch or range read.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The most writes whose keys a cache remembers. A reader that is further behind must read all keys.
const MAX_RECENT_WRITES: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub struct CacheOptions {
    /// Limit on the total size of keys and values. Exceeding it stops the cache with [`Error::TooLarge`].
    pub max_bytes: usize,
}

impl Default for CacheOptions {
    fn default() -> Self {
        Self { max_bytes: 64 << 20 }
    }
}

/// A local copy of a key range. Clones share it, and it stops when the last is dropped.
#[derive(Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    _stop_on_drop: Arc<oneshot::Sender<()>>,
}

debug_fields!(Cache { keys: shared.keys });

struct Shared {
    client: Client,
    keys: Keys,
    max_bytes: usize,
    /// The cluster that has answered the first read.
    cluster_id: u64,
    /// Whether the cache stops when its watch is interrupted, instead of resuming it.
    stops_on_disconnect: bool,
    data: Mutex<CachedData>,
    /// Signalled when the revision advances or the cache fails.
    changed: watch::Sender<()>,
    /// The highest revision that a caller is waiting for.
    awaited_revision: watch::Sender<i64>,
}

/// The cached data. Changes are applied in order.
#[derive(Default)]
pub(crate) struct CachedData {
    kvs: BTreeMap<Bytes, KeyValue>,
    bytes: usize,
    revision: i64,
    /// Tells a [`ChangeListener`] that keys may have changed. It rises with each reload and each batch of events. The
    /// revision cannot serve for this: it also advances without events, and a restore can lower it.
    generation: i64,
    /// Counts the events and reloads.
    writes: usize,
    /// The keys of the latest events since the last reload, oldest first. There are never more than in `kvs`.
    recent: VecDeque<Bytes>,
    /// The error that stopped the cache.
    failed: Option<Error>,
}

impl CachedData {
    /// Returns the position to pass to a later call of [`Self::written_since`].
    pub(crate) fn position(&self) -> usize {
        self.writes
    }

    /// Returns the keys that were put or deleted after `position`, or `None` if they are no longer known.
    pub(crate) fn written_since(&self, position: usize) -> Option<impl Iterator<Item = &Bytes>> {
        let first = self.recent.len().checked_sub(self.writes.wrapping_sub(position))?;
        Some(self.recent.range(first..))
    }

    /// Returns the entries from `first` up to, but not including, `end`.
    pub(crate) fn range(&self, first: &[u8], end: &[u8]) -> Vec<KeyValue> {
        self.kvs.range::<[u8], _>((Included(first), Excluded(end))).map(|(_, kv)| kv.clone()).collect()
    }

    pub(crate) fn replace(&mut self, listing: Listing) {
        // Even a lower revision is accepted: listings are linearizable, so it means that the cluster was restored.
        self.bytes = listing.kvs.iter().map(size).sum();
        self.kvs = listing.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        self.revision = listing.revision;
        self.generation = listing.revision.max(self.generation + 1);
        self.writes = self.writes.wrapping_add(1);
        self.recent.clear();
    }

    pub(crate) fn apply(&mut self, changes: Changes) {
        let generation = changes.revision.max(self.generation + 1);
        for event in changes.events {
            let is_put = event.r#type() == EventType::Put;
            let Some(kv) = event.kv else { continue };
            // The key and value are slices of the response, and would keep all of it in memory.
            let key = Bytes::copy_from_slice(&kv.key);
            let kv = KeyValue { key: key.clone(), value: Bytes::copy_from_slice(&kv.value), ..kv };
            self.writes = self.writes.wrapping_add(1);
            self.recent.push_back(key.clone());

            let added = if is_put { size(&kv) } else { 0 };
            let former = if is_put { self.kvs.insert(key, kv) } else { self.kvs.remove(&key) };
            self.bytes = self.bytes + added - former.as_ref().map_or(0, size);
            self.generation = generation;
        }
        self.revision = self.revision.max(changes.revision);

        let excess = self.recent.len().saturating_sub(self.kvs.len().min(MAX_RECENT_WRITES));
        self.recent.drain(..excess);
    }
}

impl Cache {
    /// Reads the range and starts watching it.
    ///
    /// # Errors
    /// [`Error::TooLarge`], or any request error.
    pub async fn fill(client: &Client, keys: Keys, options: CacheOptions) -> Result<Self, Error> {
        Self::start(client, keys, options, /* stops_on_disconnect */ false).await
    }

    /// Like [`fill`](Self::fill), but the cache stops at the first interruption of its watch. For `conclavectl follow`,
    /// which reports outages, and must notice even a restore that a resumed watch cannot detect.
    #[doc(hidden)]
    pub async fn fill_until_disconnected(client: &Client, keys: Keys, options: CacheOptions) -> Result<Self, Error> {
        Self::start(client, keys, options, /* stops_on_disconnect */ true).await
    }

    async fn start(
        client: &Client,
        keys: Keys,
        options: CacheOptions,
        stops_on_disconnect: bool,
    ) -> Result<Self, Error> {
        let (listing, cluster_id) = client.list_with_cluster_id(&keys, options.max_bytes).await?;
        let mut data = CachedData::default();
        data.replace(listing);
        let shared = Arc::new(Shared {
            client: client.clone(),
            keys,
            max_bytes: options.max_bytes,
            cluster_id,
            stops_on_disconnect,
            data: Mutex::new(data),
            changed: watch::Sender::new(()),
            awaited_revision: watch::Sender::new(0),
        });

        let (stop, dropped) = oneshot::channel();
        let task = Arc::clone(&shared);
        tokio::spawn(async move {
            tokio::select! {
                error = task.follow() => {
                    tracing::error!(keys = ?task.keys, %error, "cache stopped updating");
                    locked(&task.data).failed = Some(error);
                    task.changed.send_replace(());
                }
                _ = dropped => {}
            }
        });
        Ok(Self { shared, _stop_on_drop: Arc::new(stop) })
    }

    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        locked(&self.shared.data).kvs.get(key).cloned()
    }

    /// Returns all entries in key order, without copying keys or values.
    #[must_use]
    pub fn list(&self) -> Listing {
        let data = locked(&self.shared.data);
        Listing { kvs: data.kvs.values().cloned().collect(), revision: data.revision }
    }

    /// Calls `read` with the data at one revision. The cache cannot advance meanwhile.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&CachedData) -> T) -> T {
        read(&locked(&self.shared.data))
    }

    /// Returns false once the cache has failed and stopped updating.
    pub(crate) fn is_updating(&self) -> bool {
        locked(&self.shared.data).failed.is_none()
    }

    /// Returns the revision of the cached data.
    #[must_use]
    pub fn revision(&self) -> i64 {
        locked(&self.shared.data).revision
    }

    /// Waits until the cache includes every earlier write, making the next read linearizable. Costs one single-key
    /// read.
    ///
    /// # Errors
    /// The error that stopped the cache, or any request error.
    pub async fn refresh(&self) -> Result<(), Error> {
        // The read serves only to learn the store's current revision.
        let request = RangeRequest { key: self.shared.keys.key.clone(), count_only: true, ..Default::default() };
        let response = self.shared.client.range(request).await?;
        self.wait_for_revision(response.header.unwrap_or_default().revision).await
    }

    /// Waits until the cache reaches `revision`, such as that of the caller's own write.
    ///
    /// # Errors
    /// [`Error::Deadline`], or the error that stopped the cache.
    pub async fn wait_for_revision(&self, revision: i64) -> Result<(), Error> {
        let shared = &self.shared;
        let until = Instant::now() + shared.client.options().deadline;
        let mut changes = shared.changed.subscribe();
        // The revision may have changed no key in the range. The watch task then reaches it by requesting progress.
        shared.awaited_revision.send_if_modified(|awaited| {
            let is_raised = *awaited < revision;
            *awaited = revision.max(*awaited);
            is_raised
        });

        loop {
            {
                let data = locked(&shared.data);
                if data.revision >= revision {
                    return Ok(());
                }
                if let Some(error) = &data.failed {
                    return Err(error.clone());
                }
            }
            if tokio::time::timeout_at(until, changes.changed()).await.is_err() {
                return Err(Error::Deadline);
            }
        }
    }

    /// Calls `check` now and after each change until it returns `Some`. Brief states may be missed.
    ///
    /// # Errors
    /// The error that stopped the cache.
    pub async fn until<T>(&self, mut check: impl FnMut(&Listing) -> Option<T>) -> Result<T, Error> {
        let mut changes = self.subscribe();
        loop {
            if let Some(found) = check(&self.list()) {
                return Ok(found);
            }
            changes.next().await?;
        }
    }

    /// Subscribes to future key changes.
    #[must_use]
    pub fn subscribe(&self) -> ChangeListener {
        let mut changed = self.shared.changed.subscribe();
        changed.mark_unchanged();
        ChangeListener { cache: self.clone(), changed, seen: locked(&self.shared.data).generation, position: None }
    }
}

/// Notifies of changes to a [`Cache`]. For a slow listener, notifications are coalesced but not lost.
pub struct ChangeListener {
    cache: Cache,
    changed: watch::Receiver<()>,
    /// The generation that was last reported.
    seen: i64,
    /// The cache's position at the last call of `take_update`.
    position: Option<usize>,
}

/// Brings a copy of a [`Cache`] to the cache's revision.
#[doc(hidden)]
#[derive(Debug)]
pub struct CacheUpdate {
    /// Keys with their current values. A deleted key has none.
    pub entries: BTreeMap<Bytes, Option<Bytes>>,
    /// Whether `entries` has all keys, so that every other key is deleted.
    pub is_complete: bool,
    pub revision: i64,
    /// The lowest create revision in `entries`, or `i64::MAX` if they have no value.
    pub oldest_creation: i64,
    /// The cluster that the cache was filled from.
    pub cluster_id: u64,
}

debug_fields!(ChangeListener { cache: cache });

impl ChangeListener {
    /// Returns the keys that were written since the previous call, or all keys if those are not known.
    #[doc(hidden)]
    pub fn take_update(&mut self) -> CacheUpdate {
        let data = locked(&self.cache.shared.data);
        self.seen = data.generation;
        let written = self.position.replace(data.position()).and_then(|position| data.written_since(position));

        let is_complete = written.is_none();
        let mut oldest_creation = i64::MAX;
        let entry = |key: &Bytes| {
            let kv = data.kvs.get(key).inspect(|kv| oldest_creation = oldest_creation.min(kv.create_revision));
            (key.clone(), kv.map(|kv| kv.value.clone()))
        };
        let entries = match written {
            Some(keys) => keys.map(entry).collect(),
            None => data.kvs.keys().map(entry).collect(),
        };
        let cluster_id = self.cache.shared.cluster_id;
        CacheUpdate { entries, is_complete, revision: data.revision, oldest_creation, cluster_id }
    }

    /// Waits until a key has changed since the previous call.
    ///
    /// # Errors
    /// The error that stopped the cache.
    pub async fn next(&mut self) -> Result<(), Error> {
        loop {
            {
                let data = locked(&self.cache.shared.data);
                if data.generation > self.seen {
                    self.seen = data.generation;
                    return Ok(());
                }
                if let Some(error) = &data.failed {
                    return Err(error.clone());
                }
            }
            // Cannot fail: `self.cache` keeps the sender alive.
            let _ = self.changed.changed().await;
        }
    }
}

impl Shared {
    /// Applies changes until a permanent error occurs.
    async fn follow(&self) -> Error {
        loop {
            let next_revision = locked(&self.data).revision + 1;
            let mut watcher = self.client.watch(self.keys.clone(), next_revision).detect_restore_since_listing();
            if self.stops_on_disconnect {
                watcher = watcher.fail_on_disconnect();
            }
            loop {
                match self.next_changes(&mut watcher).await {
                    Ok(changes) => {
                        let mut data = locked(&self.data);
                        data.apply(changes);
                        if data.bytes > self.max_bytes {
                            return Error::TooLarge { max_bytes: self.max_bytes };
                        }
                    }
                    Err(error) if self.stops_on_disconnect => return error,
                    // After the reload, the outer loop starts a watch at the new revision.
                    Err(Error::Compacted) => match self.reload().await {
                        Ok(()) => break,
                        Err(error) => return error,
                    },
                    Err(error) if self.is_permanent(&error) => return error,
                    Err(error) => {
                        tracing::warn!(%error, "cache watch failed; retrying");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
                self.changed.send_replace(());
            }
        }
    }

    /// Returns the next changes, requesting watch progress while a caller waits for a revision.
    async fn next_changes(&self, watcher: &mut Watcher) -> Result<Changes, Error> {
        let mut awaited = self.awaited_revision.subscribe();
        loop {
            // Connect before the `select!`. Its timer would cancel any attempt that outlasts `PROGRESS_INTERVAL`.
            watcher.connect().await?;
            let is_behind = *awaited.borrow_and_update() > locked(&self.data).revision;
            if is_behind {
                watcher.request_progress();
            }
            tokio::select! {
                biased;
                changes = watcher.next() => return changes,
                () = tokio::time::sleep(PROGRESS_INTERVAL), if is_behind => {}
                // Cannot fail: `self` owns the sender.
                _ = awaited.changed() => {}
            }
        }
    }

    /// Reloads the range after the watch's revision was compacted, or the cluster was restored.
    async fn reload(&self) -> Result<(), Error> {
        loop {
            match self.client.list_within(&self.keys, self.max_bytes).await {
                Ok(listing) => {
                    if listing.revision < locked(&self.data).revision {
                        // The cluster was restored, so stop requesting progress towards a revision of its old history.
                        self.awaited_revision.send_replace(0);
                    }
                    locked(&self.data).replace(listing);
                    self.changed.send_replace(());
                    return Ok(());
                }
                Err(error) if self.is_permanent(&error) => return Err(error),
                Err(error) => tracing::warn!(%error, "cache cannot read its range; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether a retry would fail the same way.
    fn is_permanent(&self, error: &Error) -> bool {
        matches!(error, Error::Refused { .. } | Error::Login(_) | Error::TooLarge { .. })
            && !self.client.should_retry(error)
    }
}

#[cfg(test)]
mod tests {
    use conclave_proto::mvccpb::Event;

    use super::*;

    fn kv(key: &'static str, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), ..Default::default() }
    }

    #[test]
    fn a_copy_follows_changes() {
        let mut data = CachedData::default();
        data.replace(Listing { kvs: vec![kv("a", "1"), kv("b", "22")], revision: 5 });
        let put = Event { r#type: EventType::Put.into(), kv: Some(kv("a", "333")), prev_kv: None };
        let delete = Event { r#type: EventType::Delete.into(), kv: Some(kv("b", "")), prev_kv: None };
        data.apply(Changes { events: vec![put, delete], revision: 7 });
        assert_eq!((data.kvs.len(), data.bytes, data.revision, data.generation), (1, 4, 7, 7));
        data.apply(Changes { events: Vec::new(), revision: 9 });
        assert_eq!((data.revision, data.generation), (9, 7), "progress alone keeps the generation");
        data.replace(Listing { kvs: Vec::new(), revision: 8 });
        assert_eq!((data.kvs.len(), data.revision), (0, 8), "the copy follows a restored cluster");
    }

    #[test]
    fn an_entry_does_not_keep_its_response_in_memory() {
        let response = Bytes::from(b"key, value and other events".to_vec());
        let kv = KeyValue { key: response.slice(..3), value: response.slice(5..10), ..Default::default() };
        let mut data = CachedData::default();
        data.apply(Changes { events: vec![Event { kv: Some(kv), ..Default::default() }], revision: 2 });
        assert_eq!(data.kvs[&b"key"[..]].value, "value");
        assert!(response.is_unique());
    }
}
