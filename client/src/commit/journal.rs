//! A coordinator's journal of transactions or sagas, here called operations.
//!
//! | Key | Contents |
//! |---|---|
//! | `open/ID` | The progress of an unfinished operation |
//! | `runs/ID` | Its owner's nonce, attached to the owner's lease |
//! | `void/LEASE` | Nothing. Writing it makes the lease's claims that are still in flight fail |
//!
//! The outcome of a finished operation is kept under its ID in [`IdempotencyKeys`].
//!
//! A process *claims* an operation by creating `runs/ID`, and releases it by deleting that key. If the caller gives up
//! before the claim has a response, the request may still be applied later. The operation would then have an owner that
//! does not run it. To prevent that, each claim requires that `void/LEASE` was not written since its read, and a caller
//! that gives up writes that key.

use conclave_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Error, Keys,
    store::{IdempotencyKeys, KeyPrefix, Lease, MAX_BATCH, check_name, decode, encode},
    txn,
};

/// Limit on unfinished operations. Concurrent starts may exceed it.
const MAX_OPEN: u32 = 1_000;
/// Maximum size of the initial record, which every step rewrites.
const MAX_BYTES: usize = 256 << 10;
const OUTCOME_RETENTION_MS: u64 = 86_400_000;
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

/// The result of claiming an operation, with its state.
pub(super) enum ClaimOutcome<T> {
    /// The claim created the operation.
    New(Entry, T),
    /// An earlier owner left it unfinished.
    Resumed(Entry, T),
    Finished(T),
}

/// Ownership of one operation, released on drop.
pub(super) struct Entry {
    prefix: KeyPrefix,
    id: String,
    /// The random value of `runs/ID` while this claim owns the operation.
    nonce: String,
    /// The revision at which the operation began.
    start_revision: i64,
    /// The fencing token: the revision of this claim.
    pub(super) token: i64,
    /// The claim has succeeded or may still succeed, and has not been released.
    needs_release: bool,
    /// The write to `void/LEASE`, which `drop` sends if the claim may still be in flight. Empty once the claim request
    /// has a response.
    cancel_claim: Vec<RequestOp>,
}

impl Journal {
    /// Claims the operation, creating it from `initial` if it is new.
    pub(super) async fn claim<T: Serialize + DeserializeOwned>(
        &self,
        lease: &dyn Lease,
        id: &str,
        initial: Option<T>,
    ) -> Result<ClaimOutcome<T>, Error> {
        check_name("an id", id)?;
        let prefix = &self.0;
        let outcomes = IdempotencyKeys(prefix);
        let progress_key = prefix.one(format_args!("open/{id}"));
        let owner_key = prefix.key(format_args!("runs/{id}"));

        let reads = [
            txn::read(progress_key.clone()),
            outcomes.read(id),
            txn::count(prefix.all("open/")),
            outcomes.read_expired(),
        ];
        let ([progress, outcome, open, expired], revision) = prefix.read(reads).await?;
        if let Some(kv) = outcome.kvs.first() {
            return decode(kv).map(ClaimOutcome::Finished);
        }
        outcomes.delete_expired(&expired).await?;

        let progress = progress.kvs.first();
        let nonce = format!("{:016x}", prefix.store.random());
        let mut writes = vec![txn::put_on(lease.id(), owner_key.clone(), nonce.clone())];
        let state = match (progress, initial) {
            (Some(kv), _) => decode(kv)?,
            (None, None) => return Err(Error::NoSuch(format!("id {id:?}"))),
            (None, Some(_)) if open.count >= MAX_OPEN.into() => return Err(Error::Full { most: MAX_OPEN }),
            (None, Some(initial)) => {
                let value = encode(&initial);
                if value.len() > MAX_BYTES {
                    return Err(Error::TooLarge { max_bytes: MAX_BYTES });
                }
                writes.push(txn::put(progress_key.key.clone(), value));
                initial
            }
        };

        // The operation must be unchanged, unowned and unfinished, and this claim must not have been cancelled.
        let cancel_key = prefix.one(format_args!("void/{:x}", lease.id()));
        let cancel_claim = vec![txn::put_on(lease.id(), cancel_key.key.clone(), "")];
        let conditions = vec![
            txn::written_at(progress_key.key, progress.map_or(0, |kv| kv.mod_revision)),
            txn::written_at(owner_key, 0),
            outcomes.is_new(id),
            txn::none_written_after(cancel_key, revision),
        ];

        // Create the `Entry` before sending the claim. If this future is dropped during the write, the entry's `drop`
        // releases or cancels the claim. The two revisions are filled in from the response.
        let mut entry = Entry {
            prefix: prefix.clone(),
            id: id.to_owned(),
            nonce,
            start_revision: 0,
            token: 0,
            needs_release: true,
            cancel_claim,
        };
        // `None` means that a condition failed, so there is nothing to release.
        let claimed_at = prefix.write(conditions, writes).await?;
        entry.needs_release = claimed_at.is_some();
        entry.cancel_claim.clear();
        entry.token = claimed_at.ok_or(Error::Held)?;
        entry.start_revision = progress.map_or(entry.token, |kv| kv.create_revision);
        Ok(if progress.is_some() { ClaimOutcome::Resumed(entry, state) } else { ClaimOutcome::New(entry, state) })
    }

    pub(super) async fn unfinished<T: DeserializeOwned>(&self) -> Result<Vec<Unfinished<T>>, Error> {
        let prefix = &self.0;
        let mut all = Vec::<Unfinished<T>>::new();
        loop {
            // A zero byte starts the page just after the last ID. `open0` is the first key after all of `open/`.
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
        Ok(all.into_iter().filter(|operation| !operation.is_driven).map(|operation| operation.id).collect())
    }

    /// Waits until an operation has no owner. Checks at most once a second, and only after a change.
    pub(super) async fn wait_until_unowned(&self, lease: &dyn Lease) -> Result<(), Error> {
        let prefix = &self.0;
        loop {
            prefix.store.pause(RETRY_DELAY_MS).await;
            let ([open, runs], revision) =
                prefix.read([prefix.all("open/"), prefix.all("runs/")].map(txn::count)).await?;
            // Each owned operation has one key in both ranges.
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
    pub(super) async fn suspend(self, state: &impl Serialize) -> Result<(), Error> {
        let recorded = txn::put(self.key("open").key, encode(state));
        self.write_and_release(vec![recorded]).await
    }

    /// Replaces the progress with the final outcome, and releases ownership.
    pub(super) async fn finish(self, state: &impl Serialize) -> Result<(), Error> {
        let mut writes = vec![txn::delete(self.key("open"))];
        writes.extend(IdempotencyKeys(&self.prefix).add(&self.id, encode(state), OUTCOME_RETENTION_MS));
        self.write_and_release(writes).await
    }

    pub(super) fn blocked(&self, reason: impl std::fmt::Display) -> Error {
        Error::Blocked { id: self.id.clone(), why: reason.to_string() }
    }

    async fn write_and_release(mut self, mut writes: Vec<RequestOp>) -> Result<(), Error> {
        writes.push(txn::delete(self.key("runs")));
        self.write(writes).await?;
        self.needs_release = false;
        Ok(())
    }

    async fn write(&self, writes: Vec<RequestOp>) -> Result<(), Error> {
        self.prefix.write(self.fence(), writes).await?.map(drop).ok_or(Error::SessionLost)
    }

    /// Returns the condition that this claim still owns the operation.
    fn fence(&self) -> Vec<Compare> {
        vec![txn::has_value(self.key("runs").key, self.nonce.clone())]
    }

    fn key(&self, dir: &str) -> Keys {
        self.prefix.one(format_args!("{dir}/{}", self.id))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.needs_release {
            // In the background, release the claim if it was applied, and otherwise keep it from being applied later.
            let compare = self.fence();
            let success = vec![txn::delete(self.key("runs"))];
            self.prefix.store.give_back(TxnRequest {
                compare,
                success,
                failure: std::mem::take(&mut self.cancel_claim),
            });
        }
    }
}
