//! Reads a prefix of Conclave's keys, and then follows its changes.
//!
//! `Discovery` and `Cache` hide a restore from their readers. The sync must see it, because the instances that a
//! restore loses are probably still healthy.

use conclave_client::{Cache, CacheOptions, Changes, Error, KeyValue, Keys, copied};
use futures::{
    StreamExt,
    stream::{self, BoxStream, ReadyChunks},
};

use super::term::Term;

/// The limit on the keys and values of one listing.
const MAX_LISTING_BYTES: usize = 32 << 20;
/// The most responses that are handled together.
const MAX_RESPONSES: usize = 1_024;

pub(super) struct Feed(ReadyChunks<BoxStream<'static, Result<Changes, Error>>>);

impl Feed {
    /// Returns the keys that exist now, and the feed of all later changes.
    pub(super) async fn open(term: &Term, prefix: &str) -> Result<(Vec<KeyValue>, Self), Error> {
        let _permit = term.listings.acquire().await;
        let keys = Keys::prefix(copied(prefix));
        let options = CacheOptions { max_bytes: MAX_LISTING_BYTES };
        let listing = Cache::fill(&term.conclave, keys.clone(), options).await?.list();

        let watcher = term.conclave.watch(keys, listing.revision + 1).with_progress().start().await?;
        let responses = stream::unfold(Some(watcher), |watcher| async move {
            let mut watcher = watcher?;
            let changes = watcher.next().await;
            let watcher = changes.is_ok().then_some(watcher);
            Some((changes, watcher))
        });
        Ok((listing.kvs, Self(responses.boxed().ready_chunks(MAX_RESPONSES))))
    }

    /// Waits for changes, and returns all that have arrived. It is cancel safe. After an error, open a new feed.
    ///
    /// [`Error::Compacted`] means that Conclave may have been restored or replaced.
    pub(super) async fn next(&mut self) -> Result<Vec<Changes>, Error> {
        self.0.next().await.ok_or(Error::Compacted)?.into_iter().collect()
    }
}
