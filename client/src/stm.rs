//! Software transactional memory: atomic reads and writes of several keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_proto::mvccpb::KeyValue;

use crate::{
    Error, Keys,
    store::{Attempts, KeyPrefix, Store, require},
    txn,
};

/// Limit on keys read and on keys written: the servers' default per transaction.
const MAX_KEYS: usize = 128;

/// Isolation level. At both levels, an attempt reads from one revision (Berenson et al., *A Critique of ANSI SQL
/// Isolation Levels*, 1995).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Strict serializability: retries if any key that was read has changed.
    #[default]
    Serializable,
    /// Retries only if a written key has changed. Allows *write skew*: two transactions each write a key that the other
    /// only read.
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
    /// Gives access to the store. The prefix is empty, because a transaction may use any key.
    prefix: KeyPrefix,
    /// The revision of the first read, at which all later ones are made. 0 until then.
    revision: i64,
    reads: BTreeMap<Bytes, Option<KeyValue>>,
    /// `None` deletes the key.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// A read found `revision` compacted, so the attempt is repeated whatever the body returns.
    is_compacted: bool,
}

debug_fields!(Stm { revision: revision });

impl Stm {
    /// Runs `body` until it commits without a conflict, so it must have no other side effects. An attempt costs one
    /// read per key and one write.
    ///
    /// In a spawned task, write `async move |stm|` and let it own what it uses. The compiler cannot prove that an async
    /// closure with borrowed variables is `Send`.
    ///
    /// # Errors
    /// Nothing was written after an error from `body`, [`Error::Contended`], or [`Error::BadArgument`] (more than 128
    /// keys). Otherwise the same as [`Client::txn`](crate::Client::txn).
    pub async fn run<T, E: From<Error>>(
        store: &(impl Store + Clone),
        isolation: Isolation,
        mut body: impl AsyncFnMut(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut attempts = Attempts::default();
        loop {
            let mut stm = Self {
                prefix: KeyPrefix::new(store, ""),
                revision: 0,
                reads: BTreeMap::new(),
                writes: BTreeMap::new(),
                is_compacted: false,
            };
            let result = body(&mut stm).await;
            if !stm.is_compacted {
                // An error from the body ends the transaction without a commit.
                let is_finished = if result.is_ok() { stm.commit(isolation).await? } else { true };
                if is_finished {
                    return result;
                }
            }
            attempts.back_off(store).await?;
        }
    }

    /// Returns this attempt's own write, or else the value as of its first read.
    ///
    /// # Errors
    /// Any request error, which the body should propagate.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = key.into();
        if let Some(written) = self.writes.get(&key) {
            return Ok(written.clone());
        }
        if !self.reads.contains_key(&key) {
            require(self.reads.len() < MAX_KEYS, "a transaction may read at most 128 keys")?;
            let read = self.prefix.read([txn::read_at(key.clone(), self.revision)]).await;
            self.is_compacted |= matches!(read, Err(Error::Compacted));
            let ([mut found], revision) = read?;
            if self.revision == 0 {
                self.revision = revision;
            }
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

    /// Returns false after a conflict.
    async fn commit(self, isolation: Isolation) -> Result<bool, Error> {
        if self.writes.is_empty() {
            return Ok(true);
        }
        require(self.writes.len() <= MAX_KEYS, "a transaction may write at most 128 keys")?;

        let unchanged = |key: &Bytes| match self.reads.get(key) {
            Some(found) => txn::written_at(key.clone(), found.as_ref().map_or(0, |kv| kv.mod_revision)),
            None => txn::none_written_after(Keys::one(key.clone()), self.revision),
        };
        let conditions = match isolation {
            Isolation::Snapshot if self.revision > 0 => self.writes.keys().map(unchanged).collect(),
            // Serializable, or an attempt that read nothing and so needs no condition.
            _ => self.reads.keys().map(unchanged).collect(),
        };
        let writes = self.writes.into_iter().map(|(key, value)| txn::set(key, value)).collect();
        Ok(self.prefix.write(conditions, writes).await?.is_some())
    }
}
