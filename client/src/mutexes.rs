//! Several locks at once, without a deadlock.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    task::Poll,
};

use conclave_proto::etcdserverpb::Compare;
use tokio::task::JoinSet;

use crate::{Error, Guard, Session};

/// Several [mutexes](crate::Mutex), acquired all or none.
///
/// *Guarantees.* Locks are acquired in name order, so there is no deadlock unless a holder acquires further locks.
///
/// *Costs.* One write to acquire and one to release each lock. Earlier locks are held while waiting for later ones, so
/// keep the set small.
///
/// *Failures.* If one acquisition fails, the others are released. All locks share a session and are lost with it. Each
/// has its own fencing token.
#[derive(Clone, Debug)]
pub struct Mutexes {
    session: Session,
    names: BTreeSet<String>,
}

/// Locks that are held together, until this is released or dropped.
#[must_use = "dropping this releases the locks"]
#[derive(Debug)]
pub struct Guards(BTreeMap<String, Guard>);

impl Session {
    /// Returns a set of the locks that [`Session::mutex`] would return. Duplicate names are ignored.
    #[must_use]
    pub fn mutexes(&self, names: impl IntoIterator<Item = impl Into<String>>) -> Mutexes {
        Mutexes { session: self.clone(), names: names.into_iter().map(Into::into).collect() }
    }
}

impl Mutexes {
    /// Waits for all locks. Dropping the future releases any already acquired.
    ///
    /// # Errors
    /// Same as [`Mutex::lock`](crate::Mutex::lock).
    pub async fn lock(&self) -> Result<Guards, Error> {
        let mut guards = BTreeMap::new();
        for name in &self.names {
            guards.insert(name.clone(), self.session.mutex(name.clone()).lock().await?);
        }
        Ok(Guards(guards))
    }

    /// Acquires all locks without waiting.
    ///
    /// # Errors
    /// [`Error::Held`] if any has a holder or waiter; otherwise the same as [`Mutexes::lock`].
    pub async fn try_lock(&self) -> Result<Guards, Error> {
        let mut guards = BTreeMap::new();
        for name in &self.names {
            guards.insert(name.clone(), self.session.mutex(name.clone()).try_lock().await?);
        }
        Ok(Guards(guards))
    }
}

impl Guards {
    /// Returns the guard of the named lock.
    #[must_use = "this returns the guard and has no other effect"]
    pub fn get(&self, name: &str) -> Option<&Guard> {
        self.0.get(name)
    }

    /// Returns conditions that are true only while all locks are held.
    #[must_use]
    pub fn fences(&self) -> Vec<Compare> {
        self.0.values().map(Guard::fence).collect()
    }

    /// Returns whether all locks are still held, by the local clock.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.0.values().all(Guard::is_protected)
    }

    /// Completes when any of the locks may have passed to another client.
    pub async fn unprotected(&self) {
        let mut each: Vec<_> = self.0.values().map(|guard| Box::pin(guard.unprotected())).collect();
        poll_fn(|cx| {
            if each.iter_mut().any(|lost| lost.as_mut().poll(cx).is_ready()) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Releases all locks concurrently.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if one was already lost; otherwise the same as [`Guard::release`]. The others are still
    /// released.
    pub async fn release(self) -> Result<(), Error> {
        let mut releases = self.0.into_values().map(Guard::release).collect::<JoinSet<_>>();
        let mut released = Ok(());
        while let Some(done) = releases.join_next().await {
            // The tasks are never cancelled and do not panic.
            released = released.and(done.unwrap_or(Ok(())));
        }
        released
    }
}
