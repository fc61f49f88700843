//! A [`Member`] is one of the *workers* among which an [`Assigner`] divides numbered shards. There is no leader: any
//! worker that sees an outdated plan writes the next one. A worker takes a planned shard once the previous owner has
//! released it or left.
//!
//! Each live worker has a key `worker/ID`. `plan` says which worker should own each shard, and `owner/SHARD` which one
//! does. The revision of the owner key is the owner's fencing token. A shard moves in three steps:
//!
//! 1. The old owner *revokes* it, which tells the application to finish with it.
//! 2. When the application calls [`Member::next`] again, the old owner *releases* the shard by deleting the owner key.
//! 3. The new owner *acquires* it by writing that key.
//!
//! A shard is *protected* while the application may assume that no other worker has it. In the plan, workers are called
//! *nodes*.
//!
//! An unprotected session stops the work on all shards, even if the session then recovers. The worker
//! therefore takes them through the same three steps, back to itself, and the application starts that work again.
//!
//! *Invariants*: a shard stops being protected before its release is sent. Its token is never used again, because a
//! release that seemed to fail may still arrive, and would delete the owner key with that token.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use conclave_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use tokio::sync::watch;

use super::{Assigner, Shard, assigner::View, table::Table};
use crate::{
    Error, KeyValue, Keys, State,
    store::{BackgroundTask, Lease, MAX_BATCH, cancel_on, check_name, either, encode, until_found, until_protected},
    txn,
};

/// Limit on the rounds of [`Member::step`], each of which rereads the keys. A few suffice to plan, move shards and see
/// the result. More are needed only while workers join or leave.
const MAX_ROUNDS: usize = 100;
/// A watch reports changes of the owner keys, and there can be thousands of them, so they are rarely read without one.
const REREAD_OWNERS_MS: u64 = 600_000;

/// Changes to a worker's shards.
#[derive(Debug, Default)]
pub struct Moves {
    pub gained: Vec<Shard>,
    /// The worker still owns these until it calls [`Member::next`] again, unless they are no longer
    /// [protected](Shard::is_protected).
    pub revoked: Vec<Shard>,
}

struct HeldShard {
    shard: Shard,
    is_revoked: bool,
    /// Nothing is sent. Dropping this sender ends the protection of every clone of the shard.
    _protects: watch::Sender<()>,
}

/// A worker. Dropping it ends the protection of its shards and passes them to other workers.
pub struct Member {
    assigner: Assigner,
    pub(crate) lease: Arc<dyn Lease>,
    id: String,
    /// The shards that the application was given and may still be using.
    held: BTreeMap<u32, HeldShard>,
    /// The last token of each shard that this worker gave up, recorded when it revokes the shard or prepares a release.
    /// An owner key that still has this token must be deleted, even if the plan has returned the shard to this worker.
    spent_tokens: BTreeMap<u32, i64>,
    /// Shared with the held shards, which can see an unprotected period that is over before this member runs again.
    was_unprotected: watch::Sender<bool>,
    /// Marks held shards as lost even while the application blocks.
    monitor: Option<BackgroundTask>,
}

debug_fields!(Member { assigner: assigner, id: id });

impl Member {
    pub(super) async fn join(
        assigner: Assigner,
        lease: Arc<dyn Lease>,
        name: &str,
        weight: u32,
    ) -> Result<Self, Error> {
        check_name("the name of a worker", name)?;
        let id = format!("{name}#{:016x}", assigner.prefix.store.random());
        let member = Self {
            assigner,
            lease,
            id,
            held: BTreeMap::new(),
            spent_tokens: BTreeMap::new(),
            was_unprotected: watch::Sender::new(false),
            monitor: None,
        };
        member.put_worker_key(Vec::new(), weight).await?;
        Ok(member)
    }

    /// Sets the worker's relative share. Weight 0 revokes all its shards, for a graceful exit.
    ///
    /// # Errors
    /// [`Error::SessionLost`], or any request error.
    pub async fn set_weight(&self, weight: u32) -> Result<(), Error> {
        self.put_worker_key(vec![txn::exists(Keys::one(self.worker_key()))], weight).await
    }

    async fn put_worker_key(&self, conditions: Vec<Compare>, weight: u32) -> Result<(), Error> {
        let put = txn::put_on(self.lease.id(), self.worker_key(), encode(&weight));
        self.assigner.prefix.write(conditions, vec![put]).await?.map(drop).ok_or(Error::SessionLost)
    }

    /// Returns the owned shards that are not revoked, in numeric order.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.held.values().filter(|held| !held.is_revoked).map(|held| &held.shard)
    }

    /// Releases revoked shards and waits for the next change. Shards move only while this is awaited. It is cancel-safe
    /// and can be called again after an error.
    ///
    /// When the session becomes unprotected, all shards are revoked at once. If the session recovers, they are gained
    /// again, with new tokens.
    ///
    /// # Errors
    /// [`Error::SessionLost`], after which the worker owns no shards, or any request error.
    pub async fn next(&mut self) -> Result<Moves, Error> {
        if self.shards().next().is_some() {
            let lease = Arc::clone(&self.lease);
            let mut seen_by_shard = self.was_unprotected.subscribe();
            let unprotected = either(lease.unprotected(), seen_by_shard.changed());
            if let Some(moves) = cancel_on(unprotected, self.wait_for_moves()).await {
                return moves;
            }
            self.was_unprotected.send_replace(true);
        }
        self.wait_for_moves().await
    }

    async fn wait_for_moves(&mut self) -> Result<Moves, Error> {
        loop {
            let (moves, revision) = self.step().await?;
            if !moves.gained.is_empty() || !moves.revoked.is_empty() {
                return Ok(moves);
            }
            let prefix = &self.assigner.prefix;
            prefix.wait(&*self.lease, prefix.all(""), revision, None).await?;
        }
    }

    /// Makes all progress possible without waiting for other workers. Returns the changes and the revision read,
    /// which is 0 if the shards were revoked as unprotected.
    pub(crate) async fn step(&mut self) -> Result<(Moves, i64), Error> {
        // By calling again, the application has finished with the shards that the previous step revoked.
        self.held.retain(|_, held| !held.is_revoked);
        let revoked = self.revoke_if_unprotected();
        if self.lease.state() == State::Lost {
            self.held.clear();
            return Err(Error::SessionLost);
        }
        if !revoked.is_empty() {
            return Ok((Moves { gained: Vec::new(), revoked }, 0));
        }
        until_protected(&*self.assigner.prefix.store, &*self.lease).await?;

        for _ in 0..MAX_ROUNDS {
            let view = self.assigner.view().await?;
            let plan = &view.plan;
            if !view.workers.contains_key(&self.id) {
                self.held.clear();
                return Err(Error::SessionLost);
            }

            // Plan again if the workers or their weights have changed.
            let planned_workers = plan.nodes.iter().map(|(id, weight)| (id, weight));
            if !view.workers.iter().eq(planned_workers) {
                // Balance from where each shard is now. A shard without an owner starts where the old plan put it.
                let current_owner =
                    |shard| view.owners.get(&shard).map(|(id, _)| id.as_str()).or_else(|| plan.node(shard));
                let next = Table::balanced(self.assigner.shards, view.workers.clone(), current_owner);
                // If another worker has written a plan first, the next round reads that one.
                self.assigner.prefix.swap("plan", view.plan_revision, encode(&next)).await?;
                continue;
            }

            // Release and acquire shards. The next round reads which of these writes took effect.
            let writes: Vec<_> =
                (0..self.assigner.shards).filter_map(|shard| self.prepare_ownership_write(shard, &view)).collect();
            if writes.is_empty() {
                return Ok((self.update_held(&view), view.revision));
            }
            for batch in writes.chunks(MAX_BATCH) {
                let is_still_worker = txn::exists(Keys::one(self.worker_key()));
                self.assigner.prefix.write(vec![is_still_worker], batch.to_vec()).await?;
            }
        }
        Err(Error::Contended)
    }

    /// Revokes and returns all held shards if they have been unprotected. It needs no request, so it works in an outage.
    fn revoke_if_unprotected(&mut self) -> Vec<Shard> {
        if !*self.was_unprotected.borrow() && self.lease.state() == State::Alive {
            return Vec::new();
        }

        // A late report by one of these shards must not revoke their successors.
        self.was_unprotected = watch::Sender::new(false);
        for (number, held) in &mut self.held {
            held.is_revoked = true;
            self.spent_tokens.insert(*number, held.shard.token);
        }
        self.held.values().map(|held| held.shard.clone()).collect()
    }

    /// Returns the write that releases or acquires the shard, if either is due. The write has no effect if the owner
    /// key has changed since `view`. A release is recorded in `spent_tokens` here, before it is sent.
    fn prepare_ownership_write(&mut self, shard: u32, view: &View) -> Option<RequestOp> {
        // Even if the plan has moved it, a shard in use is first revoked (`update_held`), and released in the next step.
        if self.held.contains_key(&shard) {
            return None;
        }

        // A shard without an owner gets an ID that no worker has, and the revision of an absent key.
        let (owner, token) = view.owners.get(&shard).map_or(("", 0), |(id, token)| (id, *token));
        let is_planned = view.plan.node(shard) == Some(&self.id);
        let key = || self.assigner.owner_key(shard);
        let is_token_spent = self.spent_tokens.get(&shard) == Some(&token);
        let write = if owner == self.id && (!is_planned || is_token_spent) {
            self.spent_tokens.insert(shard, token);
            txn::delete(Keys::one(key()))
        } else if is_planned && !view.workers.contains_key(owner) {
            // The shard has no owner, or its owner has left.
            txn::put_on(self.lease.id(), key(), self.id.clone())
        } else {
            return None;
        };
        Some(txn::when(vec![txn::written_at(key(), token)], vec![write]))
    }

    /// Revokes the held shards that were lost or planned for another worker, and adds the newly owned ones.
    ///
    /// Call this only if `prepare_ownership_write` found nothing to write for `view`. Each shard that this worker owns
    /// but does not hold yet is then planned for it and has an unspent token, so neither is checked again here.
    fn update_held(&mut self, view: &View) -> Moves {
        let mut moves = Moves::default();
        for (number, held) in &mut self.held {
            let is_still_owned = view.owners.get(number).is_some_and(|(_, token)| *token == held.shard.token);
            if !is_still_owned || view.plan.node(*number) != Some(&self.id) {
                held.is_revoked = true;
                held.shard.is_lost.fetch_or(!is_still_owned, Relaxed);
                self.spent_tokens.insert(*number, held.shard.token);
                moves.revoked.push(held.shard.clone());
            }
        }

        for (&number, &(_, token)) in view.owners.iter().filter(|(_, (id, _))| *id == self.id) {
            if let Entry::Vacant(entry) = self.held.entry(number) {
                let (protects, held) = watch::channel(());
                let shard = Shard {
                    number,
                    token,
                    assigner: self.assigner.clone(),
                    lease: Arc::clone(&self.lease),
                    held,
                    is_lost: Arc::default(),
                    was_unprotected: self.was_unprotected.clone(),
                };
                moves.gained.push(shard.clone());
                entry.insert(HeldShard { shard, is_revoked: false, _protects: protects });
            }
        }
        if !moves.gained.is_empty() {
            self.monitor = Some(self.monitor_owner_keys());
        }
        moves
    }

    /// Watches for held shards whose owner keys are deleted or overwritten, until none is left.
    fn monitor_owner_keys(&self) -> BackgroundTask {
        let describe = |HeldShard { shard, .. }: &HeldShard| {
            (self.assigner.owner_key(shard.number), shard.token, Arc::clone(&shard.is_lost))
        };
        let shards: Vec<_> = self.held.values().map(describe).collect();
        let mark_lost = move |owners: &[KeyValue]| {
            let tokens: BTreeMap<_, _> = owners.iter().map(|kv| (&kv.key[..], kv.mod_revision)).collect();
            for (key, token, is_lost) in &shards {
                is_lost.fetch_or(tokens.get(&key[..]) != Some(token), Relaxed);
            }
            shards.iter().all(|(_, _, is_lost)| is_lost.load(Relaxed))
        };

        let prefix = self.assigner.prefix.clone();
        let task = async move { until_found(&*prefix.store, prefix.all("owner/"), REREAD_OWNERS_MS, mark_lost).await };
        BackgroundTask::start(&*self.assigner.prefix.store, task)
    }

    fn worker_key(&self) -> Bytes {
        self.assigner.prefix.key(format_args!("worker/{}", self.id))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.held.clear();
        // The owner keys can stay: other workers take over the shards of an owner that has no worker key.
        let success = vec![txn::delete(Keys::one(self.worker_key()))];
        // `give_back` sends the write in the background. If it is lost, the key still expires with the lease.
        self.assigner.prefix.store.give_back(TxnRequest { success, ..Default::default() });
    }
}
