//! Tracks the wait queues that have waiters on this runtime. One watcher follows each queue, so the cost of passing on
//! a lock does not depend on the number of waiters.
//!
//! # Invariants
//!
//! - A lock is granted at a revision at which the waiter's key existed and the queue's rule admitted it. Only that
//!   key's deletion can end the grant, so no round trip to the leader is needed.
//! - All queues together hold at most [`MAX_KEYS`] keys. Waiters in a queue that does not fit are rejected.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::mvccpb::{Event, event::EventType};
use conclave_state::{
    error::Error,
    session::{Patience, Seat, Turn, Turns, line_of},
};
use conclave_storage::types::Revision;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    acquire::Wish,
    attempt::{self, RecentGrants},
    waiter_key::{self, Place, patiently},
    watcher::{Lookout, Of},
};
use crate::Api;

/// Maximum keys tracked for all queues of a runtime, at about 200 bytes each.
pub(crate) const MAX_KEYS: usize = 100_000;
/// Maximum release notifications that a runtime has not processed yet.
const MAX_RELEASED: usize = 1_024;
/// How long an idle queue stays watched, so that two alternating clients do not reload it each time.
const LINGER: Duration = Duration::from_secs(2);

/// The number of waiters on one runtime from which a queue does not run empty during batching, and the batching delay
/// (`docs/decisions/leases-and-locks.md`).
const CROWD: usize = 3;
const GATHER: Duration = Duration::from_millis(1);

/// The wait queues watched by one runtime.
#[derive(Default)]
pub(crate) struct Lines {
    followed: RefCell<BTreeMap<Bytes, Rc<Followed>>>,
    keys: Cell<usize>,
    /// The end of the current batching window, if any.
    gathering: Cell<Option<Instant>>,
}

type Tell = oneshot::Sender<Result<Turn, Error>>;

#[derive(Default)]
struct Followed(RefCell<Turns<Tell>>);

/// A released key and its create revision.
type Released = (Bytes, Revision);

/// The watchers of each queue across all runtimes, so that a release on one runtime reaches waiters on the others.
#[derive(Debug, Default)]
pub struct Followers {
    by_prefix: Mutex<BTreeMap<Bytes, Vec<mpsc::Sender<Released>>>>,
    pub(crate) grants: RecentGrants,
}

impl Followers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Bytes, Vec<mpsc::Sender<Released>>>> {
        self.by_prefix.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(&self, prefix: &Bytes) -> mpsc::Receiver<Released> {
        let (tell, told) = mpsc::channel(MAX_RELEASED);
        self.lock().entry(prefix.clone()).or_default().push(tell);
        told
    }

    /// Must be called after one of the queue's receivers is dropped.
    fn leave(&self, prefix: &Bytes) {
        let mut all = self.lock();
        if let Some(followers) = all.get_mut(prefix) {
            followers.retain(|follower| !follower.is_closed());
            if followers.is_empty() {
                all.remove(prefix);
            }
        }
    }

    /// Announces a release, best effort. A watcher that misses it sees the deletion later.
    pub(crate) fn release(&self, key: &Bytes, created: Revision) {
        let Some(prefix) = line_of(key) else { return };
        for follower in self.lock().get(prefix).into_iter().flatten() {
            let _ = follower.try_send((key.clone(), created));
        }
    }
}

fn tell(told: Vec<(Tell, Turn)>) {
    for (who, turn) in told {
        // A dropped receiver means that the waiter gave up.
        let _ = who.send(Ok(turn));
    }
}

impl Lines {
    /// Waits until the queue's rule admits `place`.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if the key or watcher limit is reached.
    pub(crate) async fn wait(
        &self,
        api: &Rc<Api>,
        place: &Place,
        wish: &Wish,
        patience: Patience,
    ) -> Result<Turn, Error> {
        let followed = self.follow(api, &place.prefix);
        let (who, told) = oneshot::channel();
        let (seat, at_once) =
            followed.0.borrow_mut().wait((place.key.clone(), place.revision), wish.of.rule(), patience, who);
        tell(at_once);
        let _here = Here { followed: &followed, seat };
        let turn = told.await.unwrap_or(Err(Error::Stopped))?;
        if turn == Turn::Now && !wish.client_cleans_up {
            // While these keys exist, another attempt's clean-up takes this waiter for blocked and may delete its key.
            let released = followed.0.borrow().released_before(place.revision);
            for (key, created) in released {
                attempt::deleted(api, &key, created).await?;
            }
        }
        Ok(turn)
    }

    /// Briefly delays a client that released a lock and rejoins a long queue. Such entries then share one log write,
    /// and no write delays the next holder.
    pub(crate) async fn gather(&self, prefix: &[u8]) {
        if self.followed.borrow().get(prefix).is_some_and(|line| line.0.borrow().waiters() >= CROWD) {
            let until = self.gathering.get().unwrap_or_else(|| Instant::now() + GATHER);
            self.gathering.set(Some(until));
            tokio::time::sleep_until(until).await;
            self.gathering.set(None);
        }
    }

    /// Returns whether the queue of `name` is watched.
    pub(crate) fn is_followed(&self, name: &[u8]) -> bool {
        self.followed.borrow().contains_key(&waiter_key::line_of(name))
    }

    fn follow(&self, api: &Rc<Api>, prefix: &Bytes) -> Rc<Followed> {
        if let Some(followed) = self.followed.borrow().get(prefix) {
            return Rc::clone(followed);
        }
        let followed = Rc::<Followed>::default();
        self.followed.borrow_mut().insert(prefix.clone(), Rc::clone(&followed));
        let (api, prefix, line) = (Rc::clone(api), prefix.clone(), Rc::clone(&followed));
        tokio::task::spawn_local(async move {
            let released = api.followers.join(&prefix);
            let outcome = line.keep_up(&api, &prefix, released).await;
            api.followers.leave(&prefix);
            // No waiter can join in between, because there is no await before the removal.
            api.lines.followed.borrow_mut().remove(&prefix);
            api.lines.count(line.0.borrow().places(), 0);
            let error = outcome.err().unwrap_or(Error::Stopped);
            line.0.borrow_mut().dissolve().for_each(|who| {
                let _ = who.send(Err(error));
            });
        });
        followed
    }

    fn count(&self, before: usize, now: usize) {
        self.keys.set(self.keys.get() + now - before);
    }
}

/// Deregisters a waiter when dropped.
struct Here<'f> {
    followed: &'f Followed,
    seat: Seat,
}

impl Drop for Here<'_> {
    fn drop(&mut self) {
        self.followed.0.borrow_mut().give_up(self.seat);
    }
}

impl Followed {
    /// Keeps the queue up to date until it has been idle for `LINGER`.
    async fn keep_up(&self, api: &Api, prefix: &Bytes, mut released: mpsc::Receiver<Released>) -> Result<(), Error> {
        loop {
            let view = api.handle.read_view();
            let at = view.position.revision;
            let mut lookout = Lookout::open(api, waiter_key::all_below(prefix), at, Of::Both)?;
            let keys = patiently(async || waiter_key::keys(api, view.clone(), prefix, MAX_KEYS).await).await?;
            self.change(&api.lines, |turns| turns.read(keys, at))?;
            loop {
                tokio::select! {
                    seen = lookout.next() => match seen? {
                        Some((_, event)) => self.change(&api.lines, |turns| see(turns, event))?,
                        // Events were missed, so reload the queue.
                        None => break,
                    },
                    Some((key, created)) = released.recv() => {
                        self.change(&api.lines, |turns| turns.release(&key, created))?;
                    }
                    () = tokio::time::sleep(LINGER) => if self.0.borrow().is_idle() {
                        return Ok(());
                    },
                }
            }
        }
    }

    fn change(&self, lines: &Lines, change: impl FnOnce(&mut Turns<Tell>) -> Vec<(Tell, Turn)>) -> Result<(), Error> {
        let mut turns = self.0.borrow_mut();
        let before = turns.places();
        let told = change(&mut turns);
        lines.count(before, turns.places());
        drop(turns);
        tell(told);
        if lines.keys.get() > MAX_KEYS { Err(Error::RequestTooManyRequests) } else { Ok(()) }
    }
}

fn see(turns: &mut Turns<Tell>, event: Event) -> Vec<(Tell, Turn)> {
    let Some(kv) = event.kv else { return Vec::new() };
    let at = Revision(kv.mod_revision);
    if event.r#type == EventType::Put as i32 {
        turns.put(kv.key, Revision(kv.create_revision), at)
    } else {
        turns.delete(&kv.key, at)
    }
}
