//! Tells the sweeps of one runtime when to look at their sessions' keys again.
//!
//! When a member fails, all of its sessions resume elsewhere, and then sweep for as long as they live. So one task reads
//! the change log for all of them, and wakes a sweep only if a key was put on its session.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use conclave_state::session::leases_written;
use conclave_storage::types::{LeaseId, Revision};
use tokio::sync::Semaphore;

use super::{context::Context, timer::sleep_aligned};
use crate::Api;

const INTERVAL: Duration = Duration::from_secs(1);
/// Reading this much of the change log costs about as much as one scan. With more changes, every sweep scans.
const LOG_BYTES_PER_SWEEP: usize = 2 << 10;
/// Keeps the scans of many sessions from filling the queue of the reader threads.
const MAX_CONCURRENT_SCANS: usize = 16;

/// A session, and a number that tells its streams apart.
type Key = (LeaseId, u64);

pub(crate) struct Sweepers {
    contexts: RefCell<BTreeMap<Key, Weak<Context>>>,
    last_number: Cell<u64>,
    is_following: Cell<bool>,
    pub(super) scans: Semaphore,
}

/// Until this is dropped, each put on the session notifies [`Context::sweep_needed`].
pub(super) struct Subscription<'a> {
    sweepers: &'a Sweepers,
    key: Key,
}

impl Sweepers {
    pub(crate) fn new() -> Self {
        Self {
            contexts: RefCell::default(),
            last_number: Cell::new(0),
            is_following: Cell::new(false),
            scans: Semaphore::new(MAX_CONCURRENT_SCANS),
        }
    }

    /// Covers every put that the member's current view lacks.
    pub(super) fn subscribe(&self, context: &Rc<Context>) -> Subscription<'_> {
        self.last_number.set(self.last_number.get() + 1);
        let key = (context.session, self.last_number.get());
        self.contexts.borrow_mut().insert(key, Rc::downgrade(context));

        if !self.is_following.replace(true) {
            let seen = context.api.handle.read_view().position.revision;
            tokio::task::spawn_local(follow_changes(Rc::clone(&context.api), seen));
        }
        Subscription { sweepers: self, key }
    }

    /// Wakes the sweeps of `sessions`, or all of them.
    fn wake(&self, sessions: Option<BTreeSet<LeaseId>>) {
        let contexts = self.contexts.borrow();
        let woken: Vec<_> = match sessions {
            Some(sessions) => sessions.into_iter().flat_map(|id| contexts.range((id, 0)..=(id, u64::MAX))).collect(),
            None => contexts.iter().collect(),
        };
        for context in woken.into_iter().filter_map(|(_, context)| context.upgrade()) {
            context.sweep_needed.notify_one();
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.sweepers.contexts.borrow_mut().remove(&self.key);
    }
}

/// Runs while there are subscriptions.
async fn follow_changes(api: Rc<Api>, mut seen: Revision) {
    loop {
        sleep_aligned(&api, INTERVAL).await;
        let sweeps = api.sweepers.contexts.borrow().len();
        if sweeps == 0 {
            return api.sweepers.is_following.set(false);
        }

        let view = api.handle.read_view();
        if view.position.revision == seen {
            continue;
        }

        let read_view = Arc::clone(&view);
        let read = move || leases_written(&read_view, seen.next(), sweeps * LOG_BYTES_PER_SWEEP);
        // If the readers are busy, the next round covers these changes too.
        if let Ok(sessions) = api.readers.run(read).await {
            api.sweepers.wake(sessions);
            seen = view.position.revision;
        }
    }
}
