//! Configuration that updates at run time.
//!
//! *Invariants*
//!
//! - A write replaces only the state that the writer last read.
//! - One transaction saves the old value, trims the history and writes the new value.
//! - Rollout depends only on instance names: an instance included at 10% is included at 20%.

mod choice;
mod history;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use conclave_proto::{
    etcdserverpb::{RangeRequest, RequestOp, TxnRequest},
    mvccpb::KeyValue,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;

use crate::{Cache, CacheOptions, Client, Error, Keys, Listing, store::Layout, txn};
use choice::{Chosen, Reader};

/// Options for reading and validating a configuration.
pub struct ConfigOptions<T> {
    default: T,
    instance: Option<String>,
    versions: usize,
    check: Check<T>,
}

debug_fields!(ConfigOptions<T> { instance: instance, versions: versions });

type Check<T> = Arc<dyn Fn(&T) -> Result<(), String> + Send + Sync>;

impl<T> ConfigOptions<T> {
    /// Creates options with the value to use when no valid value is stored.
    pub fn new(default: T) -> Self {
        Self { default, instance: None, versions: 10, check: Arc::new(|_| Ok(())) }
    }

    /// Sets the instance name, which determines its position in a staged rollout. Unnamed instances come last.
    #[must_use]
    pub fn instance(mut self, name: impl Into<String>) -> Self {
        self.instance = Some(name.into());
        self
    }

    /// Sets a validator for parsed values.
    #[must_use]
    pub fn check(mut self, check: impl Fn(&T) -> Result<(), String> + Send + Sync + 'static) -> Self {
        self.check = Arc::new(check);
        self
    }

    /// Sets how many old versions this instance keeps when it writes. Defaults to 10.
    #[must_use]
    pub fn versions(mut self, versions: usize) -> Self {
        self.versions = versions;
        self
    }
}

/// One version of a configuration.
#[derive(Debug)]
pub struct Version<T> {
    pub value: Arc<T>,
    /// The revision at which the value was written, or 0 for the default.
    pub revision: i64,
    /// The revision of the latest write to the configuration when this version was read. A write that is based on this
    /// version fails if there is a later one.
    seen: i64,
}

impl<T> Clone for Version<T> {
    fn clone(&self) -> Self {
        Self { value: Arc::clone(&self.value), revision: self.revision, seen: self.seen }
    }
}

/// A typed value, cached in memory and updated when any client writes it.
///
/// ```no_run
/// # async fn run(client: &conclave_client::Client) -> Result<(), conclave_client::Error> {
/// use conclave_client::{Config, ConfigOptions};
///
/// let options = ConfigOptions::new(100).instance("web-17").check(|calls| match calls {
///     0 => Err("nobody could call".to_owned()),
///     _ => Ok(()),
/// });
/// let mut calls = Config::<u32>::open(client, "config/web/calls", options).await?;
/// calls.write(&200, &calls.current()).await?;
/// println!("{} since revision {}", calls.current().value, calls.current().revision);
/// calls.changed().await?;
/// # Ok(()) }
/// ```
///
/// These keys under the name hold JSON:
///
/// | Key | Contents |
/// |---|---|
/// | `value` | The main value. Other tools may write it |
/// | `last` | The last value written by a [`Config`]. Equals `value` unless another tool has written since |
/// | `next`, `percent` | The staged value, and the percentage of instances that use it |
/// | `history/REVISION` | A replaced value, written at that revision |
///
/// *Guarantees.* [`current`](Self::current) never returns an invalid value: the last valid one is kept, and
/// [`rejection`](Self::rejection) gives the reason. Writes are compare-and-swap.
///
/// *Costs.* One initial read and one watch per instance. A write is one small read and one transaction that contains
/// the value up to four times, so etcd's request limit allows about 300 KB.
///
/// *Failures.* The value may be stale during an outage or after a process pause. It is reloaded if history was
/// compacted. Requests with lost responses are retried. [`changed`](Self::changed) fails if updates stop permanently
/// because read permission was revoked, or a fixed password was changed.
pub struct Config<T> {
    shared: Arc<Shared<T>>,
    /// The version that this instance uses. `Reader::choose` picks it from the cached keys after each change.
    chosen: watch::Receiver<Chosen<T>>,
}

debug_fields!(Config<T> { name: shared.name });

struct Shared<T> {
    client: Client,
    name: String,
    versions: usize,
    reader: Reader<T>,
    cache: Cache,
    chosen: watch::Sender<Chosen<T>>,
}

impl<T> Clone for Config<T> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), chosen: self.chosen.clone() }
    }
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Config<T> {
    /// Reads the configuration under `name` and starts watching it.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the default fails validation, or any request error.
    pub async fn open(client: &Client, name: impl Into<String>, options: ConfigOptions<T>) -> Result<Self, Error> {
        let name = name.into();
        (options.check)(&options.default).map_err(Error::Invalid)?;
        let cache = Cache::fill(client, choice::keys(&name), CacheOptions::default()).await?;
        let reader = Reader::new(name.clone(), options.instance.as_deref(), options.check);
        let first = reader.choose(&cache.list(), &Chosen::default(options.default));
        let (sender, chosen) = watch::channel(first);

        let shared = Arc::new(Shared {
            client: client.clone(),
            name,
            versions: options.versions,
            reader,
            cache,
            chosen: sender,
        });
        let followed = Arc::clone(&shared);
        tokio::spawn(async move { followed.follow().await });
        Ok(Self { shared, chosen })
    }

    /// Returns this instance's current value from memory.
    #[must_use]
    pub fn current(&self) -> Version<T> {
        self.chosen.borrow().current.clone()
    }

    /// Waits until the value has changed since the previous call.
    ///
    /// # Errors
    /// The error that stopped the watch.
    pub async fn changed(&mut self) -> Result<Version<T>, Error> {
        if self.chosen.borrow().ended.is_none() {
            // Cannot fail: `self.shared` holds the sender.
            let _ = self.chosen.changed().await;
        }
        let chosen = self.chosen.borrow_and_update();
        chosen.ended.clone().map_or_else(|| Ok(chosen.current.clone()), Err)
    }

    /// Returns [`Error::Rejected`] if this instance rejected the latest value.
    #[must_use]
    pub fn rejection(&self) -> Option<Error> {
        self.chosen.borrow().rejection.clone()
    }

    /// Returns the rollout percentage, if a value is staged.
    #[must_use]
    pub fn staged(&self) -> Option<u8> {
        self.chosen.borrow().staged
    }

    /// Writes a value for all instances, discarding any staged value. Returns its revision.
    ///
    /// # Errors
    /// [`Error::Invalid`]; [`Error::Conflict`] if another client wrote after `seen` was read, or after this write; or
    /// any request error.
    pub async fn write(&self, value: &T, seen: &Version<T>) -> Result<i64, Error> {
        self.replace(self.encode_checked(value)?, seen).await
    }

    /// Stages a value for `percent` of the instances, or changes the percentage. Returns its revision.
    ///
    /// # Errors
    /// Same as [`Config::write`].
    pub async fn stage(&self, value: &T, percent: u8, seen: &Version<T>) -> Result<i64, Error> {
        let text = self.encode_checked(value)?;
        let percent = Bytes::from(percent.min(100).to_string());
        self.change(Vec::new(), [("next", Some(text)), ("percent", Some(percent))], seen).await
    }

    /// Promotes the staged value to all instances.
    ///
    /// # Errors
    /// [`Error::NoVersion`] if no value is staged; otherwise the same as [`Config::write`].
    pub async fn finish(&self, seen: &Version<T>) -> Result<i64, Error> {
        let next = self.shared.cache.get(format!("{}/next", self.shared.name).as_bytes()).ok_or(Error::NoVersion)?;
        // Fails if the value is invalid.
        self.shared.reader.read(&next)?;
        self.replace(next.value, seen).await
    }

    /// Discards the staged value, returning all instances to the main value.
    ///
    /// # Errors
    /// Same as [`Config::write`].
    pub async fn abandon(&self, seen: &Version<T>) -> Result<(), Error> {
        // The check for conflicts does not notice deletions. Writing `percent` keeps a client that saw the staged value
        // from promoting it.
        self.change(Vec::new(), [("next", None), ("percent", Some("0".into()))], seen).await.map(drop)
    }

    /// Returns previous versions, newest first, in one read. Versions that are now invalid appear as
    /// [`Error::Rejected`].
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn history(&self) -> Result<Vec<Result<Version<T>, Error>>, Error> {
        Ok(self.stored_versions().await?.iter().map(|kv| self.shared.reader.read(kv)).collect())
    }

    /// Restores a previous version for all instances. Returns its new revision.
    ///
    /// # Errors
    /// [`Error::NoVersion`] if it is no longer kept, [`Error::Rejected`] if it is now invalid; otherwise the same as
    /// [`Config::write`].
    pub async fn rollback(&self, revision: i64, seen: &Version<T>) -> Result<i64, Error> {
        let kept = self.stored_versions().await?;
        let version = kept.into_iter().find(|kv| kv.mod_revision == revision).ok_or(Error::NoVersion)?;
        // Fails if the value is invalid.
        self.shared.reader.read(&version)?;
        self.replace(version.value, seen).await
    }

    async fn stored_versions(&self) -> Result<Vec<KeyValue>, Error> {
        let Shared { client, name, .. } = &*self.shared;
        Ok(history::versions(name, &client.list(&Keys::prefix(format!("{name}/"))).await?))
    }

    /// Serializes a value and checks that readers would accept it.
    fn encode_checked(&self, value: &T) -> Result<Bytes, Error> {
        let text = Bytes::from(serde_json::to_vec(value).map_err(|error| Error::Invalid(error.to_string()))?);
        self.shared.reader.parse(&text, Error::Invalid)?;
        Ok(text)
    }

    /// Makes `text` the main value, moves the old one to the history, and ends any rollout.
    async fn replace(&self, text: Bytes, seen: &Version<T>) -> Result<i64, Error> {
        let Shared { client, name, versions, cache, .. } = &*self.shared;
        let Keys { key, end: range_end } = history::keys(name);
        let saved = client.range(RangeRequest { key, range_end, keys_only: true, ..Default::default() }).await?;
        // The old value is taken from the cache. If the cache is stale, the comparison in `change` fails.
        let history_writes = history::save_and_trim(name, &saved.kvs, &cache.list(), *versions);
        let keys = [("value", Some(text.clone())), ("last", Some(text)), ("next", None), ("percent", None)];
        self.change(history_writes, keys, seen).await
    }

    /// Applies `operations` and sets `keys`, where `None` deletes, if nothing was written since `seen`. Then waits for
    /// the local cache to catch up.
    async fn change<const N: usize>(
        &self,
        mut operations: Vec<RequestOp>,
        keys: [(&str, Option<Bytes>); N],
        seen: &Version<T>,
    ) -> Result<i64, Error> {
        let Shared { client, name, cache, .. } = &*self.shared;
        // Rejects a new name whose keys would overlap those of a declared recipe, such as a queue.
        client.check_recipe_name(name, Layout::Prefix(&["value", "percent"])).await?;
        operations.extend(keys.iter().map(|(key, text)| match text {
            Some(text) => txn::put(format!("{name}/{key}"), text.clone()),
            None => txn::delete(Keys::one(format!("{name}/{key}"))),
        }));
        let all = choice::keys(name);
        let last_seen_revision = seen.seen;
        let compare = vec![txn::none_written_after(all.clone(), last_seen_revision)];
        let response =
            client.txn_with_retry(TxnRequest { compare, success: operations, failure: vec![txn::read(all)] }).await?;

        let succeeded = response.succeeded;
        let revision = response.header.unwrap_or_default().revision;
        // Empty unless the comparison failed.
        let stored = Listing { kvs: txn::found(response), revision };
        match cache.wait_for_revision(revision).await {
            Ok(()) => self.shared.refresh(),
            Err(error) => tracing::debug!(%error, "written configuration is not visible yet"),
        }

        // A failed comparison need not be a conflict. If a response was lost, the retry fails because of this call's
        // own first attempt. So the change counts as applied if all keys already have the wanted contents.
        let is_applied = |(key, text): &(&str, Option<Bytes>)| {
            let found = choice::find(name, &stored, key);
            found.map(|kv| &kv.value) == text.as_ref()
        };
        match succeeded {
            true => Ok(revision),
            false if keys.iter().all(is_applied) => Ok(choice::last_write_revision(&stored)),
            false => Err(Error::Conflict),
        }
    }
}

impl<T: DeserializeOwned> Shared<T> {
    /// Updates the chosen value from the cache. Calls are serialized so that it never regresses.
    fn refresh(&self) {
        self.chosen.send_if_modified(|former| {
            let now = self.reader.choose(&self.cache.list(), former);
            // `replace` returns whether the value differs, so rewriting the same value does not wake `changed`.
            former.replace(now)
        });
    }

    /// Applies updates until all handles are dropped or the cache fails.
    async fn follow(&self) {
        let mut changes = self.cache.subscribe();
        loop {
            self.refresh();
            let ended = tokio::select! {
                changes = changes.next() => changes.err(),
                () = self.chosen.closed() => return,
            };
            if let Some(error) = ended {
                tracing::error!(config = self.name, %error, "stopped watching configuration");
                return self.chosen.send_modify(|chosen| chosen.ended = Some(error));
            }
        }
    }
}
