//! A coordinator's journal. `open/ID` holds an operation's progress, and the leased key `runs/ID` marks its owner.

use conclave_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Error, Keys,
    store::{KeyPrefix, Lease, MAX_BATCH, Remembered, check_name, decode, encode},
    txn,
};

/// Limit on unfinished operations. Concurrent starts may exceed it.
const MAX_OPEN: u32 = 1_000;
/// Maximum size of the initial record, which every step rewrites.
const MAX_BYTES: usize = 256 << 10;
const REMEMBER_MS: u64 = 86_400_000;
/// Delay before retrying a blocked operation.
const RETRY_DELAY_MS: u64 = 1_000;

/// An unfinished transaction or saga.
#[derive(Clone, Debug, Serialize)]
pub struct Unfinished<T> {
    pub id: String,
    /// Whether a session is running it. If not, it needs `recover`.
    pub is_driven: bool,
    pub state: T,
}

/// The ID and outcome of each recovered operation.
pub type Recovered<T> = Vec<(String, Result<T, Error>)>;

#[derive(Clone)]
pub(super) struct Journal(pub(super) KeyPrefix);

pub(super) enum Found<T> {
    New(Entry, T),
    Left(Entry, T),
    Finished(T),
}

/// Ownership of one operation, released on drop.
pub(super) struct Entry {
    prefix: KeyPrefix,
    id: String,
    nonce: String,
    /// The revision at which the operation began. `token` is the revision of this claim.
    start_revision: i64,
    pub(super) token: i64,
    is_held: bool,
    /// Writes that invalidate an abandoned claim request. A late claim would block the operation with no task running
    /// it.
    unresolved: Vec<RequestOp>,
}

impl Journal {
    /// Claims the operation, creating it from `first` if it is new.
    pub(super) async fn take<T: Serialize + DeserializeOwned>(
        &self,
        lease: &dyn Lease,
        id: &str,
        first: Option<T>,
    ) -> Result<Found<T>, Error> {
        check_name("an id", id)?;
        let (prefix, remembered) = (&self.0, Remembered(&self.0));
        let (open, runs) = (prefix.one(format_args!("open/{id}")), prefix.key(format_args!("runs/{id}")));
        let reads =
            [txn::read(open.clone()), remembered.read(id), txn::count(prefix.all("open/")), remembered.read_old()];
        let ([remaining, finished, all, old], revision) = prefix.read(reads).await?;
        if let Some(kv) = finished.kvs.first() {
            return decode(kv).map(Found::Finished);
        }
        remembered.forget(&old).await?;
        let (remaining, nonce) = (remaining.kvs.first(), format!("{:016x}", prefix.store.random()));
        let mut writes = vec![txn::put_on(lease.id(), runs.clone(), nonce.clone())];
        let state = match (remaining, first) {
            (Some(kv), _) => decode(kv)?,
            (None, None) => return Err(Error::NoSuch(format!("id {id:?}"))),
            (None, Some(_)) if all.count >= MAX_OPEN.into() => return Err(Error::Full { most: MAX_OPEN }),
            (None, Some(first)) => {
                let value = Some(encode(&first)).filter(|value| value.len() <= MAX_BYTES);
                writes.push(txn::put(open.key.clone(), value.ok_or(Error::TooLarge { max_bytes: MAX_BYTES })?));
                first
            }
        };
        let seen = remaining.map_or(0, |kv| kv.mod_revision);
        let void = prefix.one(format_args!("void/{:x}", lease.id()));
        let unresolved = vec![txn::put_on(lease.id(), void.key.clone(), "")];
        let is_meant = txn::none_written_after(void, revision);
        let conditions =
            vec![txn::written_at(open.key, seen), txn::written_at(runs, 0), remembered.is_new(id), is_meant];
        // Create the guard first, so that a cancelled claim is released.
        let mut entry = Entry {
            prefix: prefix.clone(),
            id: id.to_owned(),
            nonce,
            start_revision: 0,
            token: 0,
            is_held: true,
            unresolved,
        };
        let taken = prefix.write(conditions, writes).await?;
        (entry.is_held, entry.unresolved) = (taken.is_some(), Vec::new());
        entry.token = taken.ok_or(Error::Held)?;
        entry.start_revision = remaining.map_or(entry.token, |kv| kv.create_revision);
        Ok(if remaining.is_some() { Found::Left(entry, state) } else { Found::New(entry, state) })
    }

    pub(super) async fn unfinished<T: DeserializeOwned>(&self) -> Result<Vec<Unfinished<T>>, Error> {
        let (prefix, mut all) = (&self.0, Vec::<Unfinished<T>>::new());
        loop {
            let rest = prefix.between(format_args!("open/{}\0", all.last().map_or("", |last| &last.id)), "open0");
            let ([open, runs], _) = prefix.read([txn::first(rest, MAX_BATCH), txn::read(prefix.all("runs/"))]).await?;
            for kv in &open.kvs {
                let is_driven = runs.kvs.iter().any(|run| prefix.suffix(run) == prefix.suffix(kv));
                all.push(Unfinished { id: prefix.suffix(kv).to_owned(), is_driven, state: decode(kv)? });
            }
            if !open.more {
                return Ok(all);
            }
        }
    }

    /// Returns the IDs of operations with no owner.
    pub(super) async fn unowned(&self) -> Result<Vec<String>, Error> {
        let all = self.unfinished::<serde::de::IgnoredAny>().await?;
        Ok(all.into_iter().filter(|one| !one.is_driven).map(|one| one.id).collect())
    }

    /// Waits until an operation has no owner. Checks at most once a second, and only after a change.
    pub(super) async fn wait_until_unowned(&self, lease: &dyn Lease) -> Result<(), Error> {
        let prefix = &self.0;
        loop {
            prefix.store.pause(RETRY_DELAY_MS).await;
            let ([open, runs], revision) =
                prefix.read([prefix.all("open/"), prefix.all("runs/")].map(txn::count)).await?;
            if open.count > runs.count {
                return Ok(());
            }
            prefix.wait(lease, prefix.all("runs/"), revision, None).await?;
        }
    }
}

impl Entry {
    /// Returns a name for external systems, unique even if an expired ID is reused.
    pub(super) fn name(&self) -> String {
        format!("{}/{}@{}", self.prefix.name, self.id, self.start_revision)
    }

    pub(super) async fn record(&self, state: &impl Serialize) -> Result<(), Error> {
        self.write(vec![txn::put(self.key("open").key, encode(state))]).await
    }

    /// Saves the state and releases ownership for later recovery.
    pub(super) async fn leave(self, state: &impl Serialize) -> Result<(), Error> {
        let recorded = txn::put(self.key("open").key, encode(state));
        self.end(vec![recorded]).await
    }

    pub(super) async fn finish(self, state: &impl Serialize) -> Result<(), Error> {
        let mut writes = vec![txn::delete(self.key("open"))];
        writes.extend(Remembered(&self.prefix).add(&self.id, encode(state), REMEMBER_MS));
        self.end(writes).await
    }

    pub(super) fn blocked(&self, reason: impl std::fmt::Display) -> Error {
        Error::Blocked { id: self.id.clone(), why: reason.to_string() }
    }

    async fn end(mut self, mut writes: Vec<RequestOp>) -> Result<(), Error> {
        writes.push(txn::delete(self.key("runs")));
        self.write(writes).await?;
        self.is_held = false;
        Ok(())
    }

    async fn write(&self, writes: Vec<RequestOp>) -> Result<(), Error> {
        self.prefix.write(self.fence(), writes).await?.map(drop).ok_or(Error::SessionLost)
    }

    fn fence(&self) -> Vec<Compare> {
        vec![txn::has_value(self.key("runs").key, self.nonce.clone())]
    }

    fn key(&self, dir: &str) -> Keys {
        self.prefix.one(format_args!("{dir}/{}", self.id))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.is_held {
            let (compare, success) = (self.fence(), vec![txn::delete(self.key("runs"))]);
            self.prefix.store.give_back(TxnRequest { compare, success, failure: std::mem::take(&mut self.unresolved) });
        }
    }
}
