//! Tracks the wait queues that have waiters on this *runtime*, one of the threads that serve clients. One watcher
//! serves each queue, so the cost of passing on a lock does not depend on the number of waiters.
//!
//! A *wait queue* is the keys below a lock's or election's prefix, oldest first. Its *rule* says which keys hold the
//! lock, such as the first N for a semaphore. A handler writes its key and calls [`WaitQueues::wait`]. The first waiter
//! starts a task that reads the queue, *follows* its changes, and wakes each waiter at its turn. (This has nothing to
//! do with Raft's followers.) A holder on this member can also *announce* its release through [`QueueWatchers`], so that
//! the next waiter need not wait for the deletion to commit.
//!
//! # Invariants
//!
//! - A lock is granted at a revision at which the waiter's key existed and the queue's rule admitted it. Only that
//!   key's deletion can end the grant, so no round trip to the leader is needed.
//! - A runtime's queues hold at most [`MAX_KEYS`] keys in all. Waiters in a queue that does not fit are rejected.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    session::{Rule, WaitMode, WaitOutcome, WaiterId, Waiters, queue_prefix},
};
use conclave_storage::types::Revision;
use conclave_wire::mvccpb::{Event, event::EventType};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    attempt::{self, RecentGrants},
    errors::retry_transient,
    foreign::{ForeignKeys, Obstacle},
    options::AcquireOptions,
    reads::{self, MAX_KEYS},
    waiter_key::{self, WaiterKey},
    watcher::{EventFilter, InternalWatcher},
};
use crate::{Api, pipeline::status::Status};

/// Maximum release notifications that a runtime has not processed yet.
const MAX_RELEASED: usize = 1_024;
/// How long an idle queue stays followed, so that two alternating clients do not reload it each time.
const LINGER: Duration = Duration::from_secs(2);

/// [`WaitQueues::batch_delay`] applies only to a queue with at least this many waiters on the runtime. A shorter queue
/// could run empty during [`BATCH_DELAY`], and leave the lock idle (`docs/internals/decisions/cluster.md`).
const LONG_QUEUE_WAITERS: usize = 3;
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// The wait queues followed by one runtime.
#[derive(Default)]
pub(crate) struct WaitQueues {
    followed: RefCell<BTreeMap<Bytes, Rc<FollowedQueue>>>,
    /// The number of keys in all followed queues.
    key_count: Cell<usize>,
    /// The end of the current batching window, if any.
    batch_deadline: Cell<Option<Instant>>,
}

type Notifier = oneshot::Sender<Result<WaitOutcome, Error>>;

#[derive(Default)]
struct FollowedQueue {
    /// A copy of the queue's keys, and this runtime's calls that wait in it.
    state: RefCell<Waiters<Notifier>>,
    foreign: ForeignKeys,
}

/// A released key and its create revision.
type Released = (Bytes, Revision);

/// The watchers of each queue across all runtimes, so that a release on one runtime reaches waiters on the others.
#[derive(Debug, Default)]
pub struct QueueWatchers {
    by_prefix: Mutex<BTreeMap<Bytes, Vec<mpsc::Sender<Released>>>>,
    pub(crate) grants: RecentGrants,
}

impl QueueWatchers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Bytes, Vec<mpsc::Sender<Released>>>> {
        self.by_prefix.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(&self, prefix: &Bytes) -> mpsc::Receiver<Released> {
        let (sender, receiver) = mpsc::channel(MAX_RELEASED);
        self.lock().entry(prefix.clone()).or_default().push(sender);
        receiver
    }

    /// Removes the senders of a queue whose receivers were dropped. A task calls this when it stops following the
    /// queue.
    fn leave(&self, prefix: &Bytes) {
        let mut all = self.lock();
        if let Some(watchers) = all.get_mut(prefix) {
            watchers.retain(|watcher| !watcher.is_closed());
            if watchers.is_empty() {
                all.remove(prefix);
            }
        }
    }

    /// Announces a release, best effort. A watcher that misses it sees the deletion later.
    pub(crate) fn announce_release(&self, key: &Bytes, created: Revision) {
        let Some(prefix) = queue_prefix(key) else { return };
        for watcher in self.lock().get(prefix).into_iter().flatten() {
            let _ = watcher.try_send((key.clone(), created));
        }
    }
}

fn notify(notifications: Vec<(Notifier, WaitOutcome)>) {
    for (waiter, outcome) in notifications {
        // A dropped receiver means that the waiter gave up.
        let _ = waiter.send(Ok(outcome));
    }
}

impl WaitQueues {
    /// Waits until the queue's rule admits `waiter`.
    ///
    /// There is no timeout. The task that follows the queue sends the outcome: `Granted` at the waiter's turn,
    /// `Blocked` if a try-lock is blocked, or `KeyDeleted` if the waiter's key is gone.
    ///
    /// # Errors
    /// Returns `RequestTooManyRequests` if the key or watcher limit is reached.
    pub(crate) async fn wait(
        &self,
        api: &Rc<Api>,
        waiter: &WaiterKey,
        options: &AcquireOptions,
        wait_mode: WaitMode,
    ) -> Result<WaitOutcome, Error> {
        let followed = self.follow(api, &waiter.prefix);
        let (notifier, receiver) = oneshot::channel();
        let (waiter_id, already_decided) = followed.state.borrow_mut().wait(
            (waiter.key.clone(), waiter.revision),
            options.kind.rule(),
            wait_mode,
            notifier,
        );
        notify(already_decided);
        let _guard = WaiterGuard { followed: &followed, waiter_id };
        let outcome = receiver.await.unwrap_or(Err(Error::Stopped))?;
        // Unless the client has promised to release a key that it abandons, a cancelled call cleans up on the server.
        if outcome == WaitOutcome::Granted && !options.client_cleans_up {
            // The turn may have come from a release that was only announced, so the old holder's key may still be
            // stored. If the client sent this acquisition twice and cancelled one call, that call's clean-up would see
            // the old key, conclude that the lock was never granted, and delete the waiter's key. So wait for the
            // deletions.
            let released = followed.state.borrow().released_before(waiter.revision);
            for (key, created) in released {
                attempt::wait_for_deletion(api, &key, created).await?;
            }
        }
        Ok(outcome)
    }

    /// Completes if keys that are not lock keys block `waiter`. Run it beside [`Self::wait`].
    pub(crate) async fn wait_for_obstacle(&self, api: &Rc<Api>, waiter: &WaiterKey, rule: Rule) -> Obstacle {
        self.follow(api, &waiter.prefix).foreign.wait_for_obstacle(api, waiter, rule).await
    }

    /// Returns their error for a try-lock that [`Self::wait`] has found blocked, if it applies.
    pub(crate) fn obstacle(&self, api: &Api, waiter: &WaiterKey, rule: Rule) -> Option<Status> {
        self.followed.borrow().get(&waiter.prefix)?.foreign.obstacle(api, waiter, rule).map(|obstacle| obstacle.error)
    }

    /// Briefly delays a client that releases a lock and rejoins its long queue in one request.
    ///
    /// All such requests wait for the same deadline, so they share one write of the Raft log. The next holder is not
    /// delayed, because the release has already been announced.
    pub(crate) async fn batch_delay(&self, prefix: &[u8]) {
        let waiters = self.followed.borrow().get(prefix).map_or(0, |queue| queue.state.borrow().waiters());
        if waiters >= LONG_QUEUE_WAITERS {
            let until = self.batch_deadline.get().unwrap_or_else(|| Instant::now() + BATCH_DELAY);
            self.batch_deadline.set(Some(until));
            tokio::time::sleep_until(until).await;
            self.batch_deadline.set(None);
        }
    }

    /// Returns whether the queue of `name` is followed.
    pub(crate) fn is_followed(&self, name: &[u8]) -> bool {
        self.followed.borrow().contains_key(&waiter_key::queue_prefix(name))
    }

    /// Returns the queue with this prefix, after starting the task that follows it if there is none.
    fn follow(&self, api: &Rc<Api>, prefix: &Bytes) -> Rc<FollowedQueue> {
        if let Some(followed) = self.followed.borrow().get(prefix) {
            return Rc::clone(followed);
        }
        let followed = Rc::<FollowedQueue>::default();
        self.followed.borrow_mut().insert(prefix.clone(), Rc::clone(&followed));

        let api = Rc::clone(api);
        let prefix = prefix.clone();
        let queue = Rc::clone(&followed);
        tokio::task::spawn_local(async move {
            let released = api.queue_watchers.join(&prefix);
            let outcome = queue.keep_up(&api, &prefix, released).await;
            api.queue_watchers.leave(&prefix);
            // There is no await between the end of `keep_up` and this removal, so no waiter can join a queue that is no
            // longer followed.
            api.wait_queues.followed.borrow_mut().remove(&prefix);
            api.wait_queues.update_key_count(queue.state.borrow().key_count(), 0);
            let error = outcome.err().unwrap_or(Error::Stopped);
            queue.state.borrow_mut().drain().for_each(|waiter| {
                let _ = waiter.send(Err(error));
            });
        });
        followed
    }

    fn update_key_count(&self, before: usize, now: usize) {
        self.key_count.set(self.key_count.get() + now - before);
    }
}

/// Deregisters a waiter when dropped.
struct WaiterGuard<'f> {
    followed: &'f FollowedQueue,
    waiter_id: WaiterId,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.followed.state.borrow_mut().cancel(self.waiter_id);
    }
}

impl FollowedQueue {
    /// Keeps the queue up to date until it has been idle for `LINGER`.
    async fn keep_up(&self, api: &Api, prefix: &Bytes, mut released: mpsc::Receiver<Released>) -> Result<(), Error> {
        loop {
            let view = api.handle.read_view();
            let at = view.position.revision;
            let mut watcher = InternalWatcher::open(api, waiter_key::all_below(prefix), at, EventFilter::Both)?;
            let keys = retry_transient(async || reads::keys(api, view.clone(), prefix, MAX_KEYS).await).await?;
            self.foreign.load(&view, prefix, &keys);
            self.change(&api.wait_queues, |waiters| waiters.read(keys, at))?;
            loop {
                tokio::select! {
                    seen = watcher.next() => match seen? {
                        Some((_, event)) => {
                            self.foreign.apply(prefix, &event);
                            self.change(&api.wait_queues, |waiters| apply_event(waiters, event))?;
                        }
                        // Events were missed, so reload the queue.
                        None => break,
                    },
                    Some((key, created)) = released.recv() => {
                        self.change(&api.wait_queues, |waiters| waiters.release(&key, created))?;
                    }
                    () = tokio::time::sleep(LINGER) => if self.state.borrow().is_idle() {
                        return Ok(());
                    },
                }
            }
        }
    }

    /// Applies a change, and notifies the waiters whose wait it ends. Fails if the runtime now tracks too many keys.
    fn change(
        &self,
        queues: &WaitQueues,
        change: impl FnOnce(&mut Waiters<Notifier>) -> Vec<(Notifier, WaitOutcome)>,
    ) -> Result<(), Error> {
        let mut waiters = self.state.borrow_mut();
        let before = waiters.key_count();
        let notifications = change(&mut waiters);
        queues.update_key_count(before, waiters.key_count());
        drop(waiters);
        notify(notifications);
        if queues.key_count.get() > MAX_KEYS { Err(Error::RequestTooManyRequests) } else { Ok(()) }
    }
}

fn apply_event(waiters: &mut Waiters<Notifier>, event: Event) -> Vec<(Notifier, WaitOutcome)> {
    let Some(kv) = event.kv else { return Vec::new() };
    let at = Revision(kv.mod_revision);
    if event.r#type == EventType::Put as i32 {
        waiters.put(kv.key, Revision(kv.create_revision), at)
    } else {
        waiters.delete(&kv.key, at)
    }
}
