//! A near copy of a range: read without a request, followed by one watch.
//!
//! What is read is the range as it was at one revision, never a mix, and never older than what was read before. How old it may be is said
//! by nobody while the cluster is away; [`Cache::refresh`] makes sure.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex as Sync},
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

/// Between questions how far the watch is, while somebody waits for it. Members answer only a watcher that does not lag.
const ASK_AGAIN: Duration = Duration::from_millis(20);
/// Before a range is read again that could not be.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub struct CacheOptions {
    /// Keys and values together. A range that grows beyond it ends the cache with [`Error::TooLarge`].
    pub max_bytes: usize,
}

impl Default for CacheOptions {
    fn default() -> Self {
        Self { max_bytes: 64 << 20 }
    }
}

/// A near copy of a range. Clones share it; with the last one it ends.
#[derive(Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    _held: Arc<oneshot::Sender<()>>,
}

struct Shared {
    client: Client,
    keys: Keys,
    max_bytes: usize,
    copy: Sync<Copied>,
    /// Rises with the copy's revision, and when it fails.
    news: watch::Sender<()>,
    /// The highest revision that somebody waits for.
    wanted: watch::Sender<i64>,
}

/// The copy itself: changes come in, in order.
#[derive(Default)]
struct Copied {
    kvs: BTreeMap<Bytes, KeyValue>,
    bytes: usize,
    /// How far it is.
    revision: i64,
    /// Rises whenever a key changes, even if a restore has lowered the revision.
    changed: i64,
    /// Why it goes no further.
    failed: Option<Error>,
}

impl Copied {
    fn replace(&mut self, listing: Listing) {
        // Listings are linearizable, so a lower revision means that the cluster was restored.
        self.bytes = listing.kvs.iter().map(size).sum();
        self.kvs = listing.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        (self.revision, self.changed) = (listing.revision, listing.revision.max(self.changed + 1));
    }

    fn apply(&mut self, changes: Changes) {
        let changed = changes.revision.max(self.changed + 1);
        for event in changes.events {
            let is_put = event.r#type() == EventType::Put;
            let Some(kv) = event.kv else { continue };
            let (key, added) = (kv.key.clone(), if is_put { size(&kv) } else { 0 });
            let former = if is_put { self.kvs.insert(key, kv) } else { self.kvs.remove(&key) };
            self.bytes = self.bytes + added - former.as_ref().map_or(0, size);
            self.changed = changed;
        }
        self.revision = self.revision.max(changes.revision);
    }
}

impl Cache {
    /// Reads the range, and follows it from there on.
    ///
    /// # Errors
    /// [`Error::TooLarge`]; what any call may come to.
    pub async fn fill(client: &Client, keys: Keys, options: CacheOptions) -> Result<Self, Error> {
        let listing = client.list_within(&keys, options.max_bytes).await?;
        let mut copy = Copied::default();
        copy.replace(listing);
        let shared = Arc::new(Shared {
            client: client.clone(),
            keys,
            max_bytes: options.max_bytes,
            copy: Sync::new(copy),
            news: watch::Sender::new(()),
            wanted: watch::Sender::new(0),
        });
        let (held, dropped) = oneshot::channel();
        let task = Arc::clone(&shared);
        tokio::spawn(async move {
            tokio::select! {
                error = task.follow() => {
                    locked(&task.copy).failed = Some(error);
                    task.news.send_replace(());
                }
                _ = dropped => {}
            }
        });
        Ok(Self { shared, _held: Arc::new(held) })
    }

    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        locked(&self.shared.copy).kvs.get(key).cloned()
    }

    /// All of it, by key. Keys and values are not copied, but shared.
    #[must_use]
    pub fn list(&self) -> Listing {
        let copy = locked(&self.shared.copy);
        Listing { kvs: copy.kvs.values().cloned().collect(), revision: copy.revision }
    }

    /// False when it has failed, and grows old.
    pub(crate) fn follows(&self) -> bool {
        locked(&self.shared.copy).failed.is_none()
    }

    /// The revision that it is a copy of.
    #[must_use]
    pub fn revision(&self) -> i64 {
        locked(&self.shared.copy).revision
    }

    /// Waits until it has seen all that was written before this was called: reads are linearizable then. Costs a read of one key.
    ///
    /// # Errors
    /// Why it goes no further; what any call may come to.
    pub async fn refresh(&self) -> Result<(), Error> {
        let present = RangeRequest { key: self.shared.keys.key.clone(), count_only: true, ..Default::default() };
        let answer = self.shared.client.range(present).await?;
        self.wait_for_revision(answer.header.unwrap_or_default().revision).await
    }

    /// Waits until it is as far as a revision, such as that of one's own write.
    ///
    /// # Errors
    /// [`Error::Deadline`]; why it goes no further.
    pub async fn wait_for_revision(&self, revision: i64) -> Result<(), Error> {
        let shared = &self.shared;
        let until = Instant::now() + shared.client.options().deadline;
        let mut news = shared.news.subscribe();
        shared.wanted.send_if_modified(|wanted| {
            let is_more = *wanted < revision;
            *wanted = revision.max(*wanted);
            is_more
        });
        loop {
            {
                let copy = locked(&shared.copy);
                if copy.revision >= revision {
                    return Ok(());
                }
                if let Some(error) = &copy.failed {
                    return Err(error.clone());
                }
            }
            if tokio::time::timeout_at(until, news.changed()).await.is_err() {
                return Err(Error::Deadline);
            }
        }
    }

    /// Waits until the copy is as somebody wants it: looks at it now, and whenever a key has changed. A state that lasts
    /// for a moment only may be missed.
    ///
    /// # Errors
    /// Why the cache goes no further.
    pub async fn until<T>(&self, mut look: impl FnMut(&Listing) -> Option<T>) -> Result<T, Error> {
        let mut news = self.subscribe();
        loop {
            if let Some(found) = look(&self.list()) {
                return Ok(found);
            }
            news.next().await?;
        }
    }

    /// Tells whenever a key has changed, from now on.
    #[must_use]
    pub fn subscribe(&self) -> ChangeListener {
        let mut news = self.shared.news.subscribe();
        news.mark_unchanged();
        ChangeListener { cache: self.clone(), news, seen: locked(&self.shared.copy).changed }
    }
}

/// Tells of changes of a [`Cache`]. Who is slow misses none, but hears of many at once.
pub struct ChangeListener {
    cache: Cache,
    news: watch::Receiver<()>,
    seen: i64,
}

impl ChangeListener {
    /// Comes back when a key has changed since this did last.
    ///
    /// # Errors
    /// Why the cache goes no further.
    pub async fn next(&mut self) -> Result<(), Error> {
        loop {
            {
                let copy = locked(&self.cache.shared.copy);
                if copy.changed > self.seen {
                    self.seen = copy.changed;
                    return Ok(());
                }
                if let Some(error) = &copy.failed {
                    return Err(error.clone());
                }
            }
            // The sender lives as long as the cache, of which this has a clone.
            let _ = self.news.changed().await;
        }
    }
}

impl Shared {
    /// Until something is wrong that waiting does not mend.
    async fn follow(&self) -> Error {
        loop {
            let mut watcher = self.client.watch(self.keys.clone(), locked(&self.copy).revision + 1).after_listing();
            loop {
                match self.next(&mut watcher).await {
                    Ok(changes) => {
                        let mut copy = locked(&self.copy);
                        copy.apply(changes);
                        if copy.bytes > self.max_bytes {
                            return Error::TooLarge { max_bytes: self.max_bytes };
                        }
                    }
                    Err(Error::Compacted) => match self.read_again().await {
                        Ok(()) => break,
                        Err(error) => return error,
                    },
                    Err(error) if is_final(&error) => return error,
                    Err(error) => tracing::warn!(%error, "a cache is not told of changes, and goes on trying"),
                }
                self.news.send_replace(());
            }
        }
    }

    /// The next changes; while somebody waits for a revision, the watch is asked how far it is.
    async fn next(&self, watcher: &mut Watcher) -> Result<Changes, Error> {
        let mut wanted = self.wanted.subscribe();
        loop {
            let is_behind = *wanted.borrow_and_update() > locked(&self.copy).revision;
            if is_behind {
                watcher.ask();
            }
            tokio::select! {
                biased;
                changes = watcher.next() => return changes,
                () = tokio::time::sleep(ASK_AGAIN), if is_behind => {}
                // The sender is this one's.
                _ = wanted.changed() => {}
            }
        }
    }

    /// It was away for longer than history is kept.
    async fn read_again(&self) -> Result<(), Error> {
        loop {
            match self.client.list_within(&self.keys, self.max_bytes).await {
                Ok(listing) => {
                    if listing.revision < locked(&self.copy).revision {
                        self.wanted.send_replace(0);
                    }
                    locked(&self.copy).replace(listing);
                    self.news.send_replace(());
                    return Ok(());
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(error) => tracing::warn!(%error, "a cache cannot read its range, and goes on trying"),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Whether another attempt would end the same.
fn is_final(error: &Error) -> bool {
    matches!(error, Error::Refused { .. } | Error::Login(_) | Error::TooLarge { .. })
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
        let mut copy = Copied::default();
        copy.replace(Listing { kvs: vec![kv("a", "1"), kv("b", "22")], revision: 5 });
        let put = Event { r#type: EventType::Put.into(), kv: Some(kv("a", "333")), prev_kv: None };
        let delete = Event { r#type: EventType::Delete.into(), kv: Some(kv("b", "")), prev_kv: None };
        copy.apply(Changes { events: vec![put, delete], revision: 7 });
        assert_eq!((copy.kvs.len(), copy.bytes, copy.revision, copy.changed), (1, 4, 7, 7));
        copy.apply(Changes { events: Vec::new(), revision: 9 });
        assert_eq!((copy.revision, copy.changed), (9, 7), "nothing changed, and that is known");
        copy.replace(Listing { kvs: Vec::new(), revision: 8 });
        assert_eq!((copy.kvs.len(), copy.revision), (0, 8), "the copy follows a restored cluster");
    }
}
