//! Tells the streams of one runtime that users, roles, the authentication status, the JWT key or the issuers have changed.
//!
//! A running stream compares the latest view itself, so it knows of a change before it sends anything that followed it.
//! One task does the same each second, for all the streams that rest.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::pin,
    rc::{Rc, Weak},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use conclave_state::{auth, mvcc::Published};
use conclave_storage::types::LogIndex;
use tokio::sync::Notify;

use super::{
    jwt::{Jwt, KeyId},
    oidc::Oidc,
};

const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Differs after any change that can withdraw access.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct AuthStatus {
    pub(crate) stored: auth::Status,
    jwt_key: Option<KeyId>,
    withdrawn_issuers: u64,
}

pub(crate) struct AuthChanges {
    published: Published,
    jwt: Option<Arc<Jwt>>,
    oidc: Arc<Oidc>,
    /// The position of the view from which `status` was read.
    applied: Cell<Option<LogIndex>>,
    status: Cell<AuthStatus>,
    changed: Notify,
    has_timer: Cell<bool>,
}

impl AuthChanges {
    pub(crate) fn new(published: Published, jwt: Option<Arc<Jwt>>, oidc: Arc<Oidc>) -> Rc<Self> {
        Rc::new(Self {
            published,
            jwt,
            oidc,
            applied: Cell::new(None),
            status: Cell::new(AuthStatus { stored: auth::Status::FIRST, jwt_key: None, withdrawn_issuers: 0 }),
            changed: Notify::new(),
            has_timer: Cell::new(false),
        })
    }

    /// Only a runtime's first call after a write reads the store.
    pub(crate) fn status(&self) -> AuthStatus {
        let view = self.published.load();
        let stored = if self.applied.replace(Some(view.applied)) == Some(view.applied) {
            self.status.get().stored
        } else {
            // Every account has the status, and accounts are cached.
            auth::account(&view.view, auth::ROOT).status
        };

        let jwt_key = self.jwt.as_ref().map(|jwt| jwt.key_id());
        let status = AuthStatus { stored, jwt_key, withdrawn_issuers: self.oidc.withdrawals() };
        if self.status.replace(status) != status {
            self.changed.notify_waiters();
        }
        status
    }

    /// Completes once [`Self::status`] differs from `seen`, and compares them whenever it is polled.
    pub(crate) async fn until_other_than(self: &Rc<Self>, seen: AuthStatus) {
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
