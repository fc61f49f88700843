//! A coordinator's journal. `open/ID` holds an operation's progress, and the leased key `runs/ID` marks its owner.

use conclave_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Error, Keys,
    store::{Home, Lease, MAX_BATCH, Remembered, check_name, decode, encode},
    txn,
};

/// Limit on unfinished operations. Concurrent starts may exceed it.
const MAX_OPEN: u32 = 1_000;
/// Maximum size of the initial record, which every step rewrites.
const MAX_BYTES: usize = 256 << 10;
const REMEMBER_MS: u64 = 86_400_000;
/// Delay before retrying a blocked operation.
const AGAIN_MS: u64 = 1_000;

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
pub(super) struct Journal(pub(super) Home);

pub(super) enum Found<T> {
    New(Entry, T),
    Left(Entry, T),
    Finished(T),
}

/// Ownership of one operation, released on drop.
pub(super) struct Entry {
    home: Home,
    id: String,
    nonce: String,
    /// The revision at which the operation began. `token` is the revision of this claim.
    begun: i64,
    pub(super) token: i64,
    is_held: bool,
    /// Writes that invalidate an abandoned claim request. A late claim would block the operation with no task running
    /// it.
    unanswered: Vec<RequestOp>,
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
        let (home, remembered) = (&self.0, Remembered(&self.0));
        let (open, runs) = (home.one(format_args!("open/{id}")), home.key(format_args!("runs/{id}")));
        let reads =
            [txn::read(open.clone()), remembered.read(id), txn::count(home.all("open/")), remembered.read_old()];
        let ([left, finished, all, old], revision) = home.read(reads).await?;
        if let Some(kv) = finished.kvs.first() {
            return decode(kv).map(Found::Finished);
        }
        remembered.forget(&old).await?;
        let (left, nonce) = (left.kvs.first(), format!("{:016x}", home.store.random()));
        let mut writes = vec![txn::put_on(lease.id(), runs.clone(), nonce.clone())];
        let state = match (left, first) {
            (Some(kv), _) => decode(kv)?,
            (None, None) => return Err(Error::NoSuch(format!("id {id:?}"))),
            (None, Some(_)) if all.count >= MAX_OPEN.into() => return Err(Error::Full { most: MAX_OPEN }),
            (None, Some(first)) => {
                let value = Some(encode(&first)).filter(|value| value.len() <= MAX_BYTES);
                writes.push(txn::put(open.key.clone(), value.ok_or(Error::TooLarge { max_bytes: MAX_BYTES })?));
                first
            }
        };
        let seen = left.map_or(0, |kv| kv.mod_revision);
        let void = home.one(format_args!("void/{:x}", lease.id()));
        let unanswered = vec![txn::put_on(lease.id(), void.key.clone(), "")];
        let is_meant = txn::none_written_after(void, revision);
        let conditions =
            vec![txn::written_at(open.key, seen), txn::written_at(runs, 0), remembered.is_new(id), is_meant];
        // Create the guard first, so that a cancelled claim is released.
        let mut entry =
            Entry { home: home.clone(), id: id.to_owned(), nonce, begun: 0, token: 0, is_held: true, unanswered };
        let taken = home.write(conditions, writes).await?;
        (entry.is_held, entry.unanswered) = (taken.is_some(), Vec::new());
        entry.token = taken.ok_or(Error::Held)?;
        entry.begun = left.map_or(entry.token, |kv| kv.create_revision);
        Ok(if left.is_some() { Found::Left(entry, state) } else { Found::New(entry, state) })
    }

    pub(super) async fn unfinished<T: DeserializeOwned>(&self) -> Result<Vec<Unfinished<T>>, Error> {
        let (home, mut all) = (&self.0, Vec::<Unfinished<T>>::new());
        loop {
            let rest = home.between(format_args!("open/{}\0", all.last().map_or("", |last| &last.id)), "open0");
            let ([open, runs], _) = home.read([txn::first(rest, MAX_BATCH), txn::read(home.all("runs/"))]).await?;
            for kv in &open.kvs {
                let is_driven = runs.kvs.iter().any(|run| home.rest(run) == home.rest(kv));
                all.push(Unfinished { id: home.rest(kv).to_owned(), is_driven, state: decode(kv)? });
            }
            if !open.more {
                return Ok(all);
            }
        }
    }

    /// Returns the IDs of operations with no owner.
    pub(super) async fn left(&self) -> Result<Vec<String>, Error> {
        let all = self.unfinished::<serde::de::IgnoredAny>().await?;
        Ok(all.into_iter().filter(|one| !one.is_driven).map(|one| one.id).collect())
    }

    /// Waits until an operation has no owner. Checks at most once a second, and only after a change.
    pub(super) async fn until_left(&self, lease: &dyn Lease) -> Result<(), Error> {
        let home = &self.0;
        loop {
            home.store.pause(AGAIN_MS).await;
            let ([open, runs], revision) = home.read([home.all("open/"), home.all("runs/")].map(txn::count)).await?;
            if open.count > runs.count {
                return Ok(());
            }
            home.wait(lease, home.all("runs/"), revision, None).await?;
        }
    }
}

impl Entry {
    /// Returns a name for external systems, unique even if an expired ID is reused.
    pub(super) fn name(&self) -> String {
        format!("{}/{}@{}", self.home.name, self.id, self.begun)
    }

    pub(super) async fn note(&self, state: &impl Serialize) -> Result<(), Error> {
        self.write(vec![txn::put(self.key("open").key, encode(state))]).await
    }

    /// Saves the state and releases ownership for later recovery.
    pub(super) async fn leave(self, state: &impl Serialize) -> Result<(), Error> {
        let noted = txn::put(self.key("open").key, encode(state));
        self.end(vec![noted]).await
    }

    pub(super) async fn finish(self, state: &impl Serialize) -> Result<(), Error> {
        let mut writes = vec![txn::delete(self.key("open"))];
        writes.extend(Remembered(&self.home).add(&self.id, encode(state), REMEMBER_MS));
        self.end(writes).await
    }

    pub(super) fn blocked(&self, why: impl std::fmt::Display) -> Error {
        Error::Blocked { id: self.id.clone(), why: why.to_string() }
    }

    async fn end(mut self, mut writes: Vec<RequestOp>) -> Result<(), Error> {
        writes.push(txn::delete(self.key("runs")));
        self.write(writes).await?;
        self.is_held = false;
        Ok(())
    }

    async fn write(&self, writes: Vec<RequestOp>) -> Result<(), Error> {
        self.home.write(self.fence(), writes).await?.map(drop).ok_or(Error::SessionLost)
    }

    fn fence(&self) -> Vec<Compare> {
        vec![txn::has_value(self.key("runs").key, self.nonce.clone())]
    }

    fn key(&self, folder: &str) -> Keys {
        self.home.one(format_args!("{folder}/{}", self.id))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.is_held {
            let (compare, success) = (self.fence(), vec![txn::delete(self.key("runs"))]);
            self.home.store.give_back(TxnRequest { compare, success, failure: std::mem::take(&mut self.unanswered) });
        }
    }
}
