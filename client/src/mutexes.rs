//! Several locks at once, without a deadlock.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    task::Poll,
};

use conclave_proto::etcdserverpb::Compare;
use tokio::task::JoinSet;

use crate::{Error, Guard, Session};

/// Several [mutexes](crate::Mutex) that are taken all or none.
///
/// *Guarantees.* Whoever takes its locks by this never waits in a circle: all take them in one order, that of their
/// names. That holds as long as nobody takes one more while holding some.
///
/// *Costs.* As many writes to take and to give back as there are locks. Those are taken one after the other, and while
/// one waits for a lock it holds those before it: name few.
///
/// *Fails* so: if one cannot be had, those that were taken are given back. All hang on one session, and are lost
/// together with it; for what is written after that each lock has its own fencing token.
#[derive(Clone)]
pub struct Mutexes {
    session: Session,
    names: BTreeSet<String>,
}

/// Locks that are held together, until this is released or dropped.
#[must_use = "the locks are given back when this is dropped"]
#[derive(Debug)]
pub struct Guards(BTreeMap<String, Guard>);

impl Session {
    /// One name may be named twice, and is one lock. It is the same as that of [`Session::mutex`].
    #[must_use]
    pub fn mutexes(&self, names: impl IntoIterator<Item = impl Into<String>>) -> Mutexes {
        Mutexes { session: self.clone(), names: names.into_iter().map(Into::into).collect() }
    }
}

impl Mutexes {
    /// Waits until it has all of them. Dropped before that, it has none.
    ///
    /// # Errors
    /// As [`Mutex::lock`](crate::Mutex::lock).
    pub async fn lock(&self) -> Result<Guards, Error> {
        let mut guards = BTreeMap::new();
        for name in &self.names {
            guards.insert(name.clone(), self.session.mutex(name.clone()).lock().await?);
        }
        Ok(Guards(guards))
    }

    /// # Errors
    /// [`Error::Held`] if somebody has one of them, or waits for it; as [`Mutexes::lock`].
    pub async fn try_lock(&self) -> Result<Guards, Error> {
        let mut guards = BTreeMap::new();
        for name in &self.names {
            guards.insert(name.clone(), self.session.mutex(name.clone()).try_lock().await?);
        }
        Ok(Guards(guards))
    }
}

impl Guards {
    /// The lock of this name: its fencing token, its key.
    #[must_use = "it says something of the lock, and does nothing"]
    pub fn get(&self, name: &str) -> Option<&Guard> {
        self.0.get(name)
    }

    /// For a transaction that is to be done only while all of them are held.
    #[must_use]
    pub fn fences(&self) -> Vec<Compare> {
        self.0.values().map(Guard::fence).collect()
    }

    /// Whether nobody else can have one of them, by the clock of this moment.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.0.values().all(Guard::is_protected)
    }

    /// Comes back as soon as somebody else may have one of them.
    pub async fn unprotected(&self) {
        let mut each: Vec<_> = self.0.values().map(|guard| Box::pin(guard.unprotected())).collect();
        poll_fn(|cx| {
            if each.iter_mut().any(|lost| lost.as_mut().poll(cx).is_ready()) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Gives all of them back, at once.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if one was not held any more; as [`Guard::release`]. The others are given back all the
    /// same.
    pub async fn release(self) -> Result<(), Error> {
        let mut releases = self.0.into_values().map(Guard::release).collect::<JoinSet<_>>();
        let mut released = Ok(());
        while let Some(done) = releases.join_next().await {
            // Nobody stops them, and they do not panic.
            released = released.and(done.unwrap_or(Ok(())));
        }
        released
    }
}
