//! Ends a session in steps, each of which is safe to repeat and to run on several members at once.
//!
//! Consul's data is stored in ordinary keys. A [`Table`] is one kind of those keys, and a *row* is one key of that
//! kind. For example, `Values` has the value of each Consul key, and `Holders` the session that has locked it.
//!
//! 1. Remove the session's row in [`Table::Alive`], so that it can lock no more keys.
//! 2. Release or delete its keys, a batch at a time. No session may lock them during the *lock delay*, which gives the
//!    former holder time to notice. A row in [`Table::Delays`] enforces that, on a lease that lasts for the delay.
//! 3. Delete the session with the last batch.

use std::time::Duration;

use conclave_node::handle::Handle;
use conclave_registry::consul_records::{Behavior, Entry, Session, Table};
use conclave_state::{
    error::Error,
    mvcc::{self, Browse, KeyRange, ReadView},
    state::prefix_end,
};
use conclave_wire::conclave::raft::v1::{LeaseGrant, LeaseRevoke, Note, command::Kind};

use crate::kv::{
    batch::{Batch, Quotas, held_key, propose},
    commit::MAX_ATTEMPTS,
};

const NO_LEASE: i64 = 0;
const MAX_LOCK_DELAY: Duration = Duration::from_secs(60);
/// No lease is shorter. During a shorter lock delay, the keys stay locked instead.
const MIN_LEASE_TTL: Duration = Duration::from_secs(1);
/// One batch releases keys until it has this many, or until their names and values reach this size.
const BATCH_KEYS: usize = 64;
const BATCH_BYTES: usize = 64 << 10;

/// Invalidates the session, releases or deletes its keys, and deletes it. The first step carries the `note`.
pub(super) async fn end(handle: &Handle, session: &Session, note: Option<Box<Note>>) -> Result<(), Error> {
    let delay = Duration::from_nanos(session.lock_delay_ns).min(MAX_LOCK_DELAY);
    let mut ending = Ending { handle, session, delay, delay_lease: None };
    let mut conflicts = 0;
    while conflicts < MAX_ATTEMPTS {
        let view = handle.read_view();
        if Table::Sessions.get(&view, &session.id).is_none() {
            return Ok(());
        }
        let committed = match Table::Alive.get(&view, &session.id) {
            Some(alive) => {
                let invalidation = ending.invalidate(&view, alive.lease, note.clone());
                let (invalidated, ()) = tokio::join!(biased; invalidation, ending.delete_if_without_keys(&view));
                invalidated?
            }
            None => ending.release_some(&view).await?,
        };
        conflicts = if committed { 0 } else { conflicts + 1 };
    }
    Err(Error::RequestTooManyRequests)
}

struct Ending<'a> {
    handle: &'a Handle,
    session: &'a Session,
    /// The lock delay. Set to zero once a delay that is too short for a lease has been waited out.
    delay: Duration,
    /// The lease of the rows in [`Table::Delays`], granted on first use.
    delay_lease: Option<i64>,
}

impl Ending<'_> {
    /// Removes the session's row in [`Table::Alive`], by revoking its lease if it has one. Returns whether that committed.
    async fn invalidate(&self, view: &ReadView, lease: i64, note: Option<Box<Note>>) -> Result<bool, Error> {
        if lease != NO_LEASE {
            // A revocation takes no space, so it needs no waiver of the quotas.
            let revoke = Kind::LeaseRevoke(LeaseRevoke { id: lease });
            return Ok(propose(self.handle, view, note, revoke, Quotas::Enforced).await?.is_some());
        }
        let mut batch = Batch::default();
        batch.delete(Table::Alive.key(&self.session.id));
        Ok(propose(self.handle, view, note, Kind::Txn(batch.into_request()), Quotas::Waived).await?.is_some())
    }

    /// Sends the last step together with the first, so that both can share one sync. It has an effect only if the
    /// session is invalid by then, and has locked no key meanwhile. Otherwise, the usual steps follow.
    async fn delete_if_without_keys(&self, view: &ReadView) {
        let held = held_key(&self.session.id, b"");
        if mvcc::count_in(&view.view, &[KeyRange::parse(&held, &prefix_end(&held))]) > 0 {
            return;
        }

        let (mut batch, _) = self.plan_batch(view);
        batch.require_modified_at(&Table::Alive.key(&self.session.id), 0);
        batch.require_no_put_since(view, &held);
        let _ = self.commit(view, Kind::Txn(batch.into_request())).await;
    }

    /// Returns whether the command committed. Quotas are waived, so that they cannot keep a session's keys locked.
    async fn commit(&self, view: &ReadView, command: Kind) -> Result<bool, Error> {
        Ok(propose(self.handle, view, None, command, Quotas::Waived).await?.is_some())
    }

    /// Releases the next batch of keys, and returns whether it committed.
    ///
    /// An invalidated session gains no keys, so `view` lists all that remain.
    async fn release_some(&mut self, view: &ReadView) -> Result<bool, Error> {
        let (mut batch, released) = self.plan_batch(view);
        if !released.is_empty() && self.delay >= MIN_LEASE_TTL {
            let lease = self.ensure_delay_lease(view).await?;
            for entry in released {
                batch.mark(Table::Delays.key(&entry.key), lease);
            }
        } else if !released.is_empty() && !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
            self.delay = Duration::ZERO;
        }

        let committed = self.commit(view, Kind::Txn(batch.into_request())).await?;
        if !committed {
            // The lease may be the cause: it has expired, or was not granted.
            self.delay_lease = None;
        }
        Ok(committed)
    }

    async fn ensure_delay_lease(&mut self, view: &ReadView) -> Result<i64, Error> {
        if let Some(id) = self.delay_lease {
            return Ok(id);
        }
        let id = rand::random_range(1..=i64::MAX);
        self.commit(view, Kind::LeaseGrant(LeaseGrant { id, ttl_ms: self.delay.as_millis() as i64 })).await?;
        Ok(*self.delay_lease.insert(id))
    }

    /// Returns the next batch, and the entries that it releases. The last batch deletes the session.
    fn plan_batch(&self, view: &ReadView) -> (Batch, Vec<Entry>) {
        let id = &self.session.id;
        let mut batch = Batch::default();
        batch.require_created_at(&Table::Sessions.key(id), self.session.create_index);

        // `Table::Held` lists the keys that the session holds, and possibly some that it held earlier.
        let prefix = held_key(id, b"");
        let mut released = Vec::new();
        let mut keys = 0;
        let mut bytes = 0;
        let mut is_last = true;
        mvcc::browse(&view.view, &[KeyRange::parse(&prefix, &prefix_end(&prefix))], &mut |row| {
            if keys == BATCH_KEYS || bytes >= BATCH_BYTES {
                is_last = false;
                return Browse::Stop;
            }
            let key = &row.key[prefix.len()..];
            let entry = Entry::read(view, key);
            keys += 1;
            bytes += key.len() + entry.as_ref().map_or(0, |entry| entry.value.len());
            batch.delete(held_key(id, key));
            match entry {
                Some(entry) if entry.session.as_ref() == Some(id) => released.push(entry),
                // Another session holds the key now.
                Some(Entry { session: Some(_), .. }) => {}
                // The key is unlocked or gone. If an etcd client deleted it, its row in `Table::Holders` is still there.
                _ => {
                    batch.require_unchanged(view, Table::Holders, key);
                    batch.delete(Table::Holders.key(key));
                }
            }
            Browse::Next
        });

        for Entry { key, create_index, .. } in &released {
            batch.require_created_at(&Table::Values.key(key), *create_index);
            batch.require_unchanged(view, Table::Holders, key);
            batch.delete(Table::Holders.key(key));
            match self.session.behavior {
                // The new revision wakes the queries that wait for the lock.
                Behavior::Release => batch.touch(Table::Values.key(key)),
                Behavior::Delete => batch.delete_entry(key),
            }
        }
        if is_last {
            batch.delete(Table::Sessions.key(id));
            // This row exists if the session depends on health checks.
            batch.delete(Table::Checked.key(id));
            // Rewriting this empty row raises the index of session queries, so that blocked ones see the deletion.
            batch.mark(Table::SessionEnded.key(""), NO_LEASE);
        }
        (batch, released)
    }
}
