//! Whether this member may answer clients from its state. The API checks this before every call.

use std::sync::atomic::{
    AtomicBool,
    Ordering::{Acquire, Release},
};

use tokio::sync::watch;

use super::drive::Replay;

/// The conditions for serving clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    pub replay: Replay,
}

impl Readiness {
    /// Why clients are not served, or `None` if they are.
    #[must_use]
    pub fn obstacle(self) -> Option<&'static str> {
        match self.replay {
            Replay::Running => Some("the member is recovering: replaying its Raft log"),
            Replay::NeedsLeader => Some("the member is recovering: waiting to catch up with a leader"),
            Replay::Done => None,
        }
    }
}

/// Shares the [`Readiness`] between threads.
#[derive(Debug, Default)]
pub struct ReadinessGate {
    /// Mirrors `state`, so that calls take no lock.
    open: AtomicBool,
    state: watch::Sender<Readiness>,
}

impl ReadinessGate {
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.open.load(Acquire)
    }

    #[must_use]
    pub fn get(&self) -> Readiness {
        *self.state.borrow()
    }

    /// Completes when the condition holds.
    pub async fn wait_for(&self, condition: impl Fn(Readiness) -> bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.state.subscribe().wait_for(|state| condition(*state)).await;
    }

    pub(super) fn set_replay(&self, replay: Replay) {
        if !self.is_open() {
            self.update(|state| state.replay = replay);
        }
    }

    fn update(&self, change: impl FnOnce(&mut Readiness)) {
        self.state.send_if_modified(|state| {
            let before = *state;
            change(state);
            self.open.store(state.obstacle().is_none(), Release);
            *state != before
        });
    }
}
