//! Stores the progress of two-phase transactions and sagas, here called *operations*, so that another process can
//! finish an operation after a crash.
//!
//! Only an operation's *owner* may advance it. A *claim* is the request with which a process becomes the owner.
//!
//! | Key | Name here | Contents |
//! |---|---|---|
//! | `open/ID` | Progress key | The state of an unfinished operation |
//! | `runs/ID` | Owner key | A random nonce, attached to the owner's lease. Deleting the key releases the operation |
//! | `void/LEASE` | Cancel key | Nothing. Only the revision of its last write matters |
//!
//! The outcome of a finished operation is kept under its ID in [`IdempotencyKeys`].
//!
//! If a caller gives up before its claim has a response, the claim may still be applied later. The operation would then
//! have an owner that never advances it. So a caller that gives up writes the cancel key of its lease, and a claim
//! fails if that key was written after the read on which the claim is based.

use conclave_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Bytes, Error, Keys,
    store::{IdempotencyKeys, KeyPrefix, Lease, MAX_BATCH, check_name, decode, encode},
    txn,
};

/// Limit on unfinished operations. Concurrent starts may exceed it.
const MAX_OPEN: u32 = 1_000;
/// Maximum size of an operation's initial state, which every step rewrites.
const MAX_INITIAL_STATE_BYTES: usize = 256 << 10;
const OUTCOME_RETENTION_MS: u64 = 24 * 3_600 * 1_000;
/// Delay before each look for unowned operations, so that a blocked operation is not retried in a tight loop.
const RETRY_DELAY_MS: u64 = 1_000;
/// The revision that a comparison sees for a key that does not exist.
const ABSENT: i64 = 0;

/// An unfinished transaction or saga.
#[derive(Clone, Debug, Serialize)]
pub struct Unfinished<T> {
    pub id: String,
    /// Whether a session owns it. If not, it makes no progress until it is resumed, for example by `recover`.
    pub is_driven: bool,
    pub state: T,
}

/// The ID and outcome of each recovered operation.
pub type Recovered<T> = Vec<(String, Result<T, Error>)>;

#[derive(Clone, Debug)]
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
    /// The random value that the claim wrote to the owner key.
    nonce: String,
    /// The revision at which the operation began.
    start_revision: i64,
    /// The fencing token: the revision of this claim.
    pub(super) token: i64,
    /// The claim has succeeded or may still succeed, and has not been released.
    needs_release: bool,
    /// The write to the cancel key, for `drop` to send. Empty once the claim has a response.
    cancel_claim: Vec<RequestOp>,
}

impl Journal {
    /// Claims the operation, creating it from `initial` if it is new. Also deletes outcomes that have expired.
    ///
    /// Fails with [`Error::Held`] if the operation has an owner, or if the claim lost a race with another write.
    pub(super) async fn claim<T: Serialize + DeserializeOwned>(
        &self,
        lease: &dyn Lease,
        id: &str,
        initial: Option<T>,
    ) -> Result<ClaimOutcome<T>, Error> {
        check_name("an id", id)?;
        let prefix = &self.0;
        let outcomes = IdempotencyKeys(prefix);
        let progress_key = prefix.key(format_args!("open/{id}"));
        let owner_key = prefix.key(format_args!("runs/{id}"));

        let reads = [
            txn::read(Keys::one(progress_key.clone())),
            outcomes.read(id),
            txn::count(prefix.all("open/")),
            outcomes.read_expired(),
        ];
        let ([progress, outcome, unfinished, expired], read_at) = prefix.read(reads).await?;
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
            (None, Some(_)) if unfinished.count >= MAX_OPEN.into() => return Err(Error::Full { most: MAX_OPEN }),
            (None, Some(initial)) => {
                let value = encode(&initial);
                if value.len() > MAX_INITIAL_STATE_BYTES {
                    return Err(Error::TooLarge { max_bytes: MAX_INITIAL_STATE_BYTES });
                }
                writes.push(txn::put(progress_key.clone(), value));
                initial
            }
        };

        // The operation must be unchanged, unowned and unfinished, and this claim must not have been cancelled.
        let cancel_key = prefix.key(format_args!("void/{:x}", lease.id()));
        let cancel_claim = vec![txn::put_on(lease.id(), cancel_key.clone(), "")];
        let conditions = vec![
            txn::written_at(progress_key, progress.map_or(ABSENT, |kv| kv.mod_revision)),
            txn::written_at(owner_key, ABSENT),
            outcomes.is_new(id),
            txn::none_written_after(Keys::one(cancel_key), read_at),
        ];

        // Create the `Entry` before sending the claim. If this future is dropped during the write, the entry's `drop`
        // releases or cancels the claim. `start_revision` and `token` are filled in from the response.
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
            let last_id = all.last().map_or("", |last| &last.id);
            let rest = prefix.between(format_args!("open/{last_id}\0"), "open0");
            let reads = [txn::first(rest, MAX_BATCH), txn::read(prefix.all("runs/"))];
            let ([page, owners], _) = prefix.read(reads).await?;

            for progress in &page.kvs {
                let id = prefix.suffix(progress);
                let has_owner = owners.kvs.iter().any(|owner| prefix.suffix(owner) == id);
                all.push(Unfinished { id: id.to_owned(), is_driven: has_owner, state: decode(progress)? });
            }
            if !page.more {
                return Ok(all);
            }
        }
    }

    /// Returns the IDs of operations with no owner.
    pub(super) async fn unowned(&self) -> Result<Vec<String>, Error> {
        let all = self.unfinished::<serde::de::IgnoredAny>().await?;
        Ok(all.into_iter().filter(|operation| !operation.is_driven).map(|operation| operation.id).collect())
    }

    /// Waits until some unfinished operation has no owner. After the first check, it waits for an owner key to change
    /// before checking again.
    pub(super) async fn wait_until_unowned(&self, lease: &dyn Lease) -> Result<(), Error> {
        let prefix = &self.0;
        loop {
            prefix.store.pause(RETRY_DELAY_MS).await;
            let ([unfinished, owned], revision) =
                prefix.read([prefix.all("open/"), prefix.all("runs/")].map(txn::count)).await?;
            if unfinished.count > owned.count {
                return Ok(());
            }
            prefix.wait(lease, prefix.all("runs/"), revision, None).await?;
        }
    }
}

impl Entry {
    /// Returns a name for external systems, unique even if the ID is reused after its outcome has expired.
    pub(super) fn name(&self) -> String {
        format!("{}/{}@{}", self.prefix.name, self.id, self.start_revision)
    }

    /// Saves the state, and keeps ownership.
    pub(super) async fn record(&self, state: &impl Serialize) -> Result<(), Error> {
        self.write_as_owner(vec![txn::put(self.progress_key(), encode(state))]).await
    }

    /// Saves the state and releases ownership for later recovery.
    pub(super) async fn suspend(self, state: &impl Serialize) -> Result<(), Error> {
        let recorded = txn::put(self.progress_key(), encode(state));
        self.write_and_release(vec![recorded]).await
    }

    /// Replaces the progress with the final outcome, and releases ownership.
    pub(super) async fn finish(self, state: &impl Serialize) -> Result<(), Error> {
        let mut writes = vec![txn::delete(Keys::one(self.progress_key()))];
        writes.extend(IdempotencyKeys(&self.prefix).add(&self.id, encode(state), OUTCOME_RETENTION_MS));
        self.write_and_release(writes).await
    }

    pub(super) fn blocked(&self, reason: impl std::fmt::Display) -> Error {
        Error::Blocked { id: self.id.clone(), why: reason.to_string() }
    }

    async fn write_and_release(mut self, mut writes: Vec<RequestOp>) -> Result<(), Error> {
        writes.push(txn::delete(Keys::one(self.owner_key())));
        self.write_as_owner(writes).await?;
        self.needs_release = false;
        Ok(())
    }

    async fn write_as_owner(&self, writes: Vec<RequestOp>) -> Result<(), Error> {
        let written_at = self.prefix.write(self.still_owner(), writes).await?;
        if written_at.is_some() { Ok(()) } else { Err(Error::SessionLost) }
    }

    /// Returns the condition that the owner key still holds our nonce.
    fn still_owner(&self) -> Vec<Compare> {
        vec![txn::has_value(self.owner_key(), self.nonce.clone())]
    }

    fn progress_key(&self) -> Bytes {
        self.prefix.key(format_args!("open/{}", self.id))
    }

    fn owner_key(&self) -> Bytes {
        self.prefix.key(format_args!("runs/{}", self.id))
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.needs_release {
            let release_or_cancel = TxnRequest {
                compare: self.still_owner(),
                success: vec![txn::delete(Keys::one(self.owner_key()))],
                failure: std::mem::take(&mut self.cancel_claim),
            };
            // `drop` cannot wait, so `give_back` sends the request in the background.
            self.prefix.store.give_back(release_or_cancel);
        }
    }
}
