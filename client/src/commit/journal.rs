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
//! fails if that key was written after the read on which the claim is based. That also fails the session's other claims
//! in flight. They are repeated, each with a random one of the cancel keys `void/LEASE/N`, so that frequent
//! cancellations cannot starve them.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use conclave_proto::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest, request_op::Request};
use serde::{Serialize, de::DeserializeOwned};

use super::recovery::Lanes;
use crate::{
    Bytes, Error, KeyValue, Keys, locked,
    store::{Attempts, BoxFuture, IdempotencyKeys, KeyPrefix, Lease, MAX_BATCH, check_name, decode, encode},
    txn,
};

/// Maximum size of an operation's initial state, which every step rewrites.
const MAX_INITIAL_STATE_BYTES: usize = 256 << 10;
const DEFAULT_REMEMBER_MS: u64 = 24 * 3_600 * 1_000;
/// Delay before each look for unowned operations, so that a blocked operation is not retried in a tight loop.
pub(super) const RETRY_DELAY_MS: u64 = 1_000;
/// The number of a lease's cancel keys for repeated claims.
const SPARE_CANCEL_KEYS: u64 = 64;
/// How many nonces of dropped entries a journal remembers.
const MAX_ABANDONED: usize = 1_000;
/// Keys per request when values are not read.
const KEYS_PER_PAGE: usize = 1_000;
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

/// What a journal needs from [`Saga`](super::Saga) or [`TwoPhase`](super::TwoPhase).
pub(super) trait Coordinator: Sync {
    type State: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;

    fn journal(&self) -> &Journal;

    /// Fails with [`Error::Full`] if a new operation may not join the `unfinished` ones.
    fn admit<'a>(&'a self, new: &'a Self::State, unfinished: i64) -> BoxFuture<'a, Result<(), Error>>;

    /// Takes a claimed operation as far as it can go.
    fn resume<'a>(
        &'a self,
        session: &'a dyn Lease,
        lanes: &'a Lanes,
        claimed: ClaimOutcome<Self::State>,
    ) -> BoxFuture<'a, Result<Self::State, Error>>;
}

#[derive(Clone)]
pub(super) struct Journal {
    pub(super) prefix: KeyPrefix,
    /// How long the outcomes that this process records are kept.
    pub(super) remember_ms: u64,
    /// The nonces of the entries that were dropped last. Their release may still be on its way, and must not make a
    /// caller who retries at once believe that the operation is running.
    abandoned: Arc<Mutex<VecDeque<String>>>,
}

debug_fields!(Journal { name: prefix.name, remember_ms: remember_ms });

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
    journal: Journal,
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
    pub(super) fn new(prefix: KeyPrefix) -> Self {
        Self { prefix, remember_ms: DEFAULT_REMEMBER_MS, abandoned: Arc::default() }
    }

    /// Claims the operation, creating it from `initial` if it is new. Also deletes outcomes that have expired.
    ///
    /// Fails with [`Error::Held`] if the operation has an owner.
    pub(super) async fn claim<C: Coordinator>(
        &self,
        coordinator: &C,
        lease: &dyn Lease,
        id: &str,
        initial: Option<&C::State>,
    ) -> Result<ClaimOutcome<C::State>, Error> {
        check_name("an id", id)?;
        let store = &*self.prefix.store;
        let mut cancel_key = self.prefix.key(format_args!("void/{:x}", lease.id()));
        let mut attempts = Attempts::default();
        loop {
            if let Some(claimed) = self.try_claim(coordinator, lease, id, initial, cancel_key).await? {
                return Ok(claimed);
            }
            attempts.back_off(store).await?;
            let spare = store.random() % SPARE_CANCEL_KEYS;
            cancel_key = self.prefix.key(format_args!("void/{:x}/{spare}", lease.id()));
        }
    }

    /// Returns `None` if the claim lost a race with another write.
    async fn try_claim<C: Coordinator>(
        &self,
        coordinator: &C,
        lease: &dyn Lease,
        id: &str,
        initial: Option<&C::State>,
        cancel_key: Bytes,
    ) -> Result<Option<ClaimOutcome<C::State>>, Error> {
        let prefix = &self.prefix;
        let outcomes = IdempotencyKeys(prefix);
        let progress_key = prefix.key(format_args!("open/{id}"));
        let owner_key = prefix.key(format_args!("runs/{id}"));

        let reads = [
            txn::read(Keys::one(progress_key.clone())),
            txn::read(Keys::one(owner_key.clone())),
            outcomes.read(id),
            txn::count(prefix.all("open/")),
            outcomes.read_expired(),
        ];
        let ([progress, owner, outcome, unfinished, expired], read_at) = prefix.read(reads).await?;
        if let Some(kv) = outcome.kvs.first() {
            return Ok(Some(ClaimOutcome::Finished(decode(kv)?)));
        }
        let owner = owner.kvs.first();
        if owner.is_some_and(|owner| !self.is_abandoned(owner, lease)) {
            return Err(Error::Held);
        }
        outcomes.delete_expired(&expired).await?;

        let progress = progress.kvs.first();
        let nonce = format!("{:016x}", prefix.store.random());
        let mut writes = vec![txn::put_on(lease.id(), owner_key.clone(), nonce.clone())];
        let state = match (progress, initial) {
            (Some(kv), _) => decode(kv)?,
            (None, None) => return Err(Error::NoSuch(format!("id {id:?}"))),
            (None, Some(initial)) => {
                coordinator.admit(initial, unfinished.count).await?;
                writes.push(txn::put(progress_key.clone(), encode_initial(initial)?));
                initial.clone()
            }
        };

        // The operation and its owner must be unchanged, and this claim must not have been cancelled.
        let conditions = vec![
            txn::written_at(progress_key, progress.map_or(ABSENT, |kv| kv.mod_revision)),
            txn::written_at(owner_key, owner.map_or(ABSENT, |kv| kv.mod_revision)),
            outcomes.is_new(id),
            txn::none_written_after(Keys::one(cancel_key.clone()), read_at),
        ];

        // Create the `Entry` before sending the claim. If this future is dropped during the write, the entry's `drop`
        // releases or cancels the claim.
        let mut entry = Entry::unconfirmed(self, id, nonce, txn::put_on(lease.id(), cancel_key, ""));
        // `None` means that a condition failed, so there is nothing to release.
        let claimed_at = prefix.write(conditions, writes).await?;
        entry.needs_release = claimed_at.is_some();
        entry.cancel_claim.clear();
        Ok(claimed_at.map(|token| {
            entry.token = token;
            entry.start_revision = progress.map_or(token, |kv| kv.create_revision);
            if progress.is_some() { ClaimOutcome::Resumed(entry, state) } else { ClaimOutcome::New(entry, state) }
        }))
    }

    fn is_abandoned(&self, owner: &KeyValue, lease: &dyn Lease) -> bool {
        owner.lease == lease.id() && locked(&self.abandoned).iter().any(|nonce| nonce.as_bytes() == &owner.value[..])
    }

    /// Returns all progress keys, and whether each operation has an owner.
    pub(super) async fn list(&self, keys_only: bool) -> Result<Vec<(KeyValue, bool)>, Error> {
        let prefix = &self.prefix;
        let limit = if keys_only { KEYS_PER_PAGE } else { MAX_BATCH } as i64;
        let mut all = Vec::<(KeyValue, bool)>::new();
        loop {
            // A zero byte starts the page just after the last ID. `open0` is the first key after all of `open/`.
            let last_id = all.last().map_or("", |(last, _)| prefix.suffix(last));
            let reads = ["open", "runs"].map(|kind| {
                let key = prefix.key(format_args!("{kind}/{last_id}\0"));
                let range_end = prefix.key(format_args!("{kind}0"));
                let page = RangeRequest { key, range_end, limit, keys_only, ..Default::default() };
                RequestOp { request: Some(Request::RequestRange(page)) }
            });
            // Only an unfinished operation has an owner, so the page of owners reaches at least as far as the other.
            let ([page, owners], _) = prefix.read(reads).await?;

            for progress in page.kvs {
                let id = prefix.suffix(&progress);
                let has_owner = owners.kvs.binary_search_by(|owner| prefix.suffix(owner).cmp(id)).is_ok();
                all.push((progress, has_owner));
            }
            if !page.more {
                return Ok(all);
            }
        }
    }

    pub(super) async fn unfinished<T: DeserializeOwned>(&self) -> Result<Vec<Unfinished<T>>, Error> {
        let mut all = Vec::new();
        for (progress, is_driven) in self.list(false).await? {
            all.push(Unfinished { id: self.prefix.suffix(&progress).to_owned(), is_driven, state: decode(&progress)? });
        }
        Ok(all)
    }

    /// Returns the IDs of operations with no owner.
    pub(super) async fn unowned(&self) -> Result<Vec<String>, Error> {
        let all = self.list(true).await?;
        let unowned = all.iter().filter(|(_, has_owner)| !has_owner);
        Ok(unowned.map(|(progress, _)| self.prefix.suffix(progress).to_owned()).collect())
    }

    /// Waits until some unfinished operation has no owner. After the first check, it waits for an owner key to change
    /// before checking again.
    pub(super) async fn wait_until_unowned(&self, lease: &dyn Lease) -> Result<(), Error> {
        let prefix = &self.prefix;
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

fn encode_initial(state: &impl Serialize) -> Result<Bytes, Error> {
    let value = encode(state);
    if value.len() > MAX_INITIAL_STATE_BYTES {
        return Err(Error::TooLarge { max_bytes: MAX_INITIAL_STATE_BYTES });
    }
    Ok(value)
}

impl Entry {
    /// Returns the entry for a claim that has no response yet. The response supplies `start_revision` and `token`.
    fn unconfirmed(journal: &Journal, id: &str, nonce: String, cancel_claim: RequestOp) -> Self {
        Self {
            journal: journal.clone(),
            id: id.to_owned(),
            nonce,
            start_revision: 0,
            token: 0,
            needs_release: true,
            cancel_claim: vec![cancel_claim],
        }
    }

    /// Returns a name for external systems, unique even if the ID is reused after its outcome has expired.
    pub(super) fn name(&self) -> String {
        format!("{}/{}@{}", self.journal.prefix.name, self.id, self.start_revision)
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
        writes.extend(IdempotencyKeys(&self.journal.prefix).add(&self.id, encode(state), self.journal.remember_ms));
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
        let written_at = self.journal.prefix.write(self.still_owner(), writes).await?;
        if written_at.is_some() { Ok(()) } else { Err(Error::SessionLost) }
    }

    /// Returns the condition that the owner key still holds our nonce.
    fn still_owner(&self) -> Vec<Compare> {
        vec![txn::has_value(self.owner_key(), self.nonce.clone())]
    }

    fn progress_key(&self) -> Bytes {
        self.journal.prefix.key(format_args!("open/{}", self.id))
    }

    fn owner_key(&self) -> Bytes {
        self.journal.prefix.key(format_args!("runs/{}", self.id))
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
            self.journal.prefix.store.give_back(release_or_cancel);

            let mut abandoned = locked(&self.journal.abandoned);
            abandoned.truncate(MAX_ABANDONED - 1);
            abandoned.push_front(std::mem::take(&mut self.nonce));
        }
    }
}
