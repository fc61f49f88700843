//! Tells the streams of one runtime that users, roles or the authentication status have changed.
//!
//! A running stream compares the latest view itself, so it knows of a change before it sends anything that followed it.
//! One task does the same each second, for all the streams that rest.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::pin,
    rc::{Rc, Weak},
    task::Poll,
    time::Duration,
};

use conclave_state::{auth, mvcc::Published};
use conclave_storage::types::LogIndex;
use tokio::sync::Notify;

const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct AuthChanges {
    published: Published,
    /// The position of the view from which `status` was read.
    applied: Cell<Option<LogIndex>>,
    status: Cell<auth::Status>,
    changed: Notify,
    has_timer: Cell<bool>,
}

impl AuthChanges {
    pub(crate) fn new(published: Published) -> Rc<Self> {
        Rc::new(Self {
            published,
            applied: Cell::new(None),
            status: Cell::new(auth::Status::FIRST),
            changed: Notify::new(),
            has_timer: Cell::new(false),
        })
    }

    /// Returns a value that differs after any change. Only a runtime's first call after a write looks it up.
    pub(crate) fn status(&self) -> auth::Status {
        let view = self.published.load();
        if self.applied.replace(Some(view.applied)) != Some(view.applied) {
            // Every account has the status, and accounts are cached.
            let status = auth::account(&view.view, auth::ROOT).status;
            if self.status.replace(status) != status {
                self.changed.notify_waiters();
            }
        }
        self.status.get()
    }

    /// Completes once [`Self::status`] differs from `seen`, and compares them whenever it is polled.
    pub(crate) async fn until_other_than(self: &Rc<Self>, seen: auth::Status) {
        if !self.has_timer.replace(true) {
            tokio::task::spawn_local(check_periodically(Rc::downgrade(self)));
        }

        let mut notified = pin!(self.changed.notified());
        poll_fn(|cx| if self.status() == seen { notified.as_mut().poll(cx) } else { Poll::Ready(()) }).await;
    }
}

async fn check_periodically(changes: Weak<AuthChanges>) {
    loop {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let Some(changes) = changes.upgrade() else { return };
        changes.status();
    }
}
