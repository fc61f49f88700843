//! Reading and writing several keys as one step, written as plain code.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_proto::mvccpb::KeyValue;

use crate::{
    Error, Keys,
    store::{Attempts, Home, Store, require},
    txn,
};

/// Keys that are read, and keys that are written: what servers allow in a transaction by default.
const MAX_KEYS: usize = 128;

/// With both, all reads of an attempt are of one revision (Berenson et al., *A Critique of ANSI SQL Isolation Levels*, 1995).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// As if transactions ran one after the other, in the order of real time: it is run again if anything changed that it read.
    #[default]
    Serializable,
    /// It is run again only if something changed that it writes. Two may each write what the other only read (*write skew*).
    Snapshot,
}

/// One attempt of an optimistic transaction.
///
/// ```no_run
/// # use conclave_client::{Client, Error, Isolation, Stm};
/// # async fn run(client: &Client) -> Result<(), Error> {
/// Stm::run(client, Isolation::Serializable, async |stm| {
///     let draft = stm.get("draft").await?.unwrap_or_default();
///     stm.put("published", draft);
///     stm.delete("draft");
///     Ok(())
/// })
/// .await
/// # }
/// ```
pub struct Stm {
    home: Home,
    /// That of the first read.
    revision: i64,
    reads: BTreeMap<Bytes, Option<KeyValue>>,
    writes: BTreeMap<Bytes, Option<Bytes>>,
    is_compacted: bool,
}

impl Stm {
    /// Runs `body` until nobody came between its reads and its writes, so it must do nothing else that counts. An attempt costs a read for each
    /// key, and one write.
    ///
    /// # Errors
    /// Nothing was written after the body's own, [`Error::Contended`], or [`Error::BadArgument`] for more than 128 keys. Otherwise as
    /// [`Client::txn`](crate::Client::txn).
    pub async fn run<T, E: From<Error>>(
        store: &(impl Store + Clone),
        isolation: Isolation,
        mut body: impl AsyncFnMut(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut attempts = Attempts::default();
        loop {
            let (reads, writes) = Default::default();
            let mut stm = Self { home: Home::new(store, ""), revision: 0, reads, writes, is_compacted: false };
            let done = body(&mut stm).await;
            if !stm.is_compacted && (done.is_err() || stm.commit(isolation).await?) {
                return done;
            }
            attempts.again(store).await?;
        }
    }

    /// What this attempt wrote, or else what stood at its first read.
    ///
    /// # Errors
    /// What any call may come to: pass it on.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = key.into();
        if let Some(written) = self.writes.get(&key) {
            return Ok(written.clone());
        }
        if !self.reads.contains_key(&key) {
            require(self.reads.len() < MAX_KEYS, "a transaction reads 128 keys at most")?;
            let read = self.home.read([txn::read_at(key.clone(), self.revision)]).await;
            self.is_compacted |= matches!(read, Err(Error::Compacted));
            let ([mut found], revision) = read?;
            self.revision = if self.revision == 0 { revision } else { self.revision };
            self.reads.insert(key.clone(), found.kvs.pop());
        }
        Ok(self.reads[&key].as_ref().map(|kv| kv.value.clone()))
    }

    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.insert(key.into(), Some(value.into()));
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.insert(key.into(), None);
    }

    async fn commit(self, isolation: Isolation) -> Result<bool, Error> {
        if self.writes.is_empty() {
            return Ok(true);
        }
        require(self.writes.len() <= MAX_KEYS, "a transaction writes 128 keys at most")?;
        let unchanged = |key: &Bytes| match self.reads.get(key) {
            Some(found) => txn::written_at(key.clone(), found.as_ref().map_or(0, |kv| kv.mod_revision)),
            None => txn::none_written_after(Keys::one(key.clone()), self.revision),
        };
        let conditions = match isolation {
            Isolation::Snapshot if self.revision > 0 => self.writes.keys().map(unchanged).collect(),
            _ => self.reads.keys().map(unchanged).collect(),
        };
        let writes = self.writes.into_iter().map(|(key, value)| txn::set(key, value)).collect();
        Ok(self.home.write(conditions, writes).await?.is_some())
    }
}
