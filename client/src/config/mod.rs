//! Configuration that changes while its readers run.
//!
//! *Invariants*
//! - Whoever writes names the state that it has seen, and replaces no other.
//! - What is replaced is kept, what is kept is bounded, and the new value stands: all in one transaction.
//! - Which instances get a staged value depends on their names alone: those that have it at 10 % have it at 20 %.

mod choice;
mod past;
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

use crate::{Cache, CacheOptions, Client, Error, Keys, Listing, txn};
use choice::{Chosen, Reader};

/// What an instance makes of its configuration.
pub struct ConfigOptions<T> {
    default: T,
    instance: Option<String>,
    versions: usize,
    check: Check<T>,
}

type Check<T> = Arc<dyn Fn(&T) -> Result<(), String> + Send + Sync>;

impl<T> ConfigOptions<T> {
    /// What stands where nobody has written anything, or nothing that is good.
    pub fn new(default: T) -> Self {
        Self { default, instance: None, versions: 10, check: Arc::new(|_| Ok(())) }
    }

    /// The name of this instance, by which it gets staged values before others or after them. Without one it gets them
    /// last.
    #[must_use]
    pub fn instance(mut self, name: impl Into<String>) -> Self {
        self.instance = Some(name.into());
        self
    }

    /// Says what is wrong with a value that can be read.
    #[must_use]
    pub fn check(mut self, check: impl Fn(&T) -> Result<(), String> + Send + Sync + 'static) -> Self {
        self.check = Arc::new(check);
        self
    }

    /// How many former versions are kept by what this instance writes; 10 unless said otherwise.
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
    /// At which it was written; 0 for the default.
    pub revision: i64,
    /// The last write that was seen when this was read.
    seen: i64,
}

impl<T> Clone for Version<T> {
    fn clone(&self) -> Self {
        Self { value: Arc::clone(&self.value), revision: self.revision, seen: self.seen }
    }
}

/// A value of one's own type, which is there without a request and changes when somebody writes another one.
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
/// Below the name there are, each the JSON of a whole value:
///
/// | key | what |
/// |---|---|
/// | `value` | what stands for all. Other tools may write it |
/// | `last` | what was written by a [`Config`] last: the same, unless another tool wrote since |
/// | `next`, `percent` | what some of the instances have already, and for how many of 100 |
/// | `history/REVISION` | what stood from that revision on, and was replaced |
///
/// *Guarantees.* [`current`](Self::current) is never a value that cannot be read or that the check refuses: the last
/// good one stays, and [`rejection`](Self::rejection) says what is wrong. A write replaces what its writer has seen, or
/// nothing.
///
/// *Costs.* An instance sends one read when it begins, and holds one watch. A write is one small read and one
/// transaction that holds the value up to four times: with etcd's limit for requests it may have some 300 KB.
///
/// *Fails* so: while the cluster is away, or after the process was paused, the current value is that of before. If
/// history was compacted meanwhile, the present state is read. An answer that is lost is asked for again.
/// [`changed`](Self::changed) tells when it is no longer followed at all: the right to read it was taken.
pub struct Config<T> {
    shared: Arc<Shared<T>>,
    chosen: watch::Receiver<Chosen<T>>,
}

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
    /// Reads what stands under the name, and follows it.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the check refuses the default; what any call may come to.
    pub async fn open(client: &Client, name: impl Into<String>, options: ConfigOptions<T>) -> Result<Self, Error> {
        let name = name.into();
        (options.check)(&options.default).map_err(Error::Invalid)?;
        let cache = Cache::fill(client, choice::keys(&name), CacheOptions::default()).await?;
        let reader = Reader::new(name.clone(), options.instance.as_deref(), options.check);
        let first = reader.choose(&cache.list(), &Chosen::default(options.default));
        let (sender, chosen) = watch::channel(first);
        let (client, versions) = (client.clone(), options.versions);
        let shared = Arc::new(Shared { client, name, versions, reader, cache, chosen: sender });
        let followed = Arc::clone(&shared);
        tokio::spawn(async move { followed.follow().await });
        Ok(Self { shared, chosen })
    }

    /// What this instance is to do now. Without a request.
    #[must_use]
    pub fn current(&self) -> Version<T> {
        self.chosen.borrow().current.clone()
    }

    /// Waits until the current value is another one than when this came back last.
    ///
    /// # Errors
    /// Why it is not followed any more.
    pub async fn changed(&mut self) -> Result<Version<T>, Error> {
        if self.chosen.borrow().ended.is_none() {
            // The sender is shared with this.
            let _ = self.chosen.changed().await;
        }
        let chosen = self.chosen.borrow_and_update();
        chosen.ended.clone().map_or_else(|| Ok(chosen.current.clone()), Err)
    }

    /// Why this instance has not what was written last: [`Error::Rejected`].
    #[must_use]
    pub fn rejection(&self) -> Option<Error> {
        self.chosen.borrow().rejection.clone()
    }

    /// How many of 100 instances have a staged value, if there is one.
    #[must_use]
    pub fn staged(&self) -> Option<u8> {
        self.chosen.borrow().staged
    }

    /// Writes another value for all instances; its revision. A staged one is given up.
    ///
    /// # Errors
    /// [`Error::Invalid`]; [`Error::Conflict`] if somebody wrote after `seen` was read, or after this; what any call
    /// may come to.
    pub async fn write(&self, value: &T, seen: &Version<T>) -> Result<i64, Error> {
        self.replace(self.text(value)?, seen).await
    }

    /// Gives a value to some of 100 instances, or to more or fewer than have it already; its revision.
    ///
    /// # Errors
    /// As [`Config::write`].
    pub async fn stage(&self, value: &T, percent: u8, seen: &Version<T>) -> Result<i64, Error> {
        let (text, percent) = (self.text(value)?, Bytes::from(percent.min(100).to_string()));
        self.change(Vec::new(), [("next", Some(text)), ("percent", Some(percent))], seen).await
    }

    /// Gives the staged value to all.
    ///
    /// # Errors
    /// [`Error::NoVersion`] if none is staged; as [`Config::write`].
    pub async fn finish(&self, seen: &Version<T>) -> Result<i64, Error> {
        let next = self.shared.cache.get(format!("{}/next", self.shared.name).as_bytes()).ok_or(Error::NoVersion)?;
        self.shared.reader.read(&next)?;
        self.replace(next.value, seen).await
    }

    /// Takes the staged value back: all have what stands for all.
    ///
    /// # Errors
    /// As [`Config::write`].
    pub async fn abandon(&self, seen: &Version<T>) -> Result<(), Error> {
        // Something is written, or who has seen the staged value could still give it to all.
        self.change(Vec::new(), [("next", None), ("percent", Some("0".into()))], seen).await.map(drop)
    }

    /// What stood before, the newest first: each version, or [`Error::Rejected`] if it could not be taken today. One
    /// read.
    ///
    /// # Errors
    /// What any call may come to.
    pub async fn history(&self) -> Result<Vec<Result<Version<T>, Error>>, Error> {
        Ok(self.kept().await?.iter().map(|kv| self.shared.reader.read(kv)).collect())
    }

    /// Writes a former version again, for all; its new revision.
    ///
    /// # Errors
    /// [`Error::NoVersion`] if it is not kept any more; [`Error::Rejected`] if it would not be taken today; as
    /// [`Config::write`].
    pub async fn rollback(&self, revision: i64, seen: &Version<T>) -> Result<i64, Error> {
        let kept = self.kept().await?;
        let version = kept.into_iter().find(|kv| kv.mod_revision == revision).ok_or(Error::NoVersion)?;
        self.shared.reader.read(&version)?;
        self.replace(version.value, seen).await
    }

    async fn kept(&self) -> Result<Vec<KeyValue>, Error> {
        let Shared { client, name, .. } = &*self.shared;
        Ok(past::versions(name, &client.list(&Keys::prefix(format!("{name}/"))).await?))
    }

    /// What is written for a value, if it would be taken when it is read.
    fn text(&self, value: &T) -> Result<Bytes, Error> {
        let text = Bytes::from(serde_json::to_vec(value).map_err(|error| Error::Invalid(error.to_string()))?);
        self.shared.reader.parse(&text).map_err(Error::Invalid)?;
        Ok(text)
    }

    async fn replace(&self, text: Bytes, seen: &Version<T>) -> Result<i64, Error> {
        let Shared { client, name, versions, cache, .. } = &*self.shared;
        let Keys { key, end: range_end } = past::keys(name);
        let names = client.range(RangeRequest { key, range_end, keys_only: true, ..Default::default() }).await?;
        // If this is not what is there now, somebody has written, and the transaction is not done.
        let kept = past::keep(name, &names.kvs, &cache.list(), *versions);
        let keys = [("value", Some(text.clone())), ("last", Some(text)), ("next", None), ("percent", None)];
        self.change(kept, keys, seen).await
    }

    /// Writes and deletes keys unless somebody has written since, and comes back when this instance has seen it.
    async fn change<const N: usize>(
        &self,
        mut success: Vec<RequestOp>,
        keys: [(&str, Option<Bytes>); N],
        seen: &Version<T>,
    ) -> Result<i64, Error> {
        let Shared { client, name, cache, .. } = &*self.shared;
        success.extend(keys.iter().map(|(key, text)| match text {
            Some(text) => txn::put(format!("{name}/{key}"), text.clone()),
            None => txn::delete(Keys::one(format!("{name}/{key}"))),
        }));
        let all = choice::keys(name);
        let compare = vec![txn::none_written_after(all.clone(), seen.seen)];
        let answer = client.txn_again(TxnRequest { compare, success, failure: vec![txn::read(all)] }).await?;
        let (done, revision) = (answer.succeeded, answer.header.unwrap_or_default().revision);
        let now = Listing { kvs: txn::found(answer), revision };
        match cache.wait_for_revision(revision).await {
            Ok(()) => self.shared.look(),
            Err(error) => tracing::debug!(%error, "a configuration is seen later than it was written"),
        }
        // An attempt whose answer was lost has done it already.
        let is_so = |(key, text): &(&str, Option<Bytes>)| {
            let found = choice::find(name, &now, key);
            found.map(|kv| &kv.value) == text.as_ref()
        };
        match done {
            true => Ok(revision),
            false if keys.iter().all(is_so) => Ok(choice::written(&now)),
            false => Err(Error::Conflict),
        }
    }
}

impl<T: DeserializeOwned> Shared<T> {
    /// Takes what stands now. One at a time, so that nobody goes back.
    fn look(&self) {
        self.chosen.send_if_modified(|former| {
            let now = self.reader.choose(&self.cache.list(), former);
            former.replace(now)
        });
    }

    /// Until nobody wants to know any more, or the range cannot be followed.
    async fn follow(&self) {
        let mut news = self.cache.subscribe();
        loop {
            self.look();
            let ended = tokio::select! {
                news = news.next() => news.err(),
                () = self.chosen.closed() => return,
            };
            if let Some(error) = ended {
                tracing::error!(config = self.name, %error, "a configuration is not followed any more");
                return self.chosen.send_modify(|chosen| chosen.ended = Some(error));
            }
        }
    }
}
