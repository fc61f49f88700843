//! What apply and the scrubber have learned about this member's data. `integrity` acts on it.

use std::sync::{Mutex, MutexGuard, atomic::AtomicBool};

use conclave_storage::{sync::lock, types::LogIndex};

use super::compare::Digests;

/// Integrity results shared between threads.
pub(crate) struct Findings {
    digests: Mutex<Digests>,
    damage: Mutex<Option<String>>,
    /// This member has diverged, and the other voters can repair it now.
    pub(super) may_discard_store: AtomicBool,
}

impl Findings {
    pub(crate) fn new(applied: LogIndex) -> Self {
        Self {
            digests: Mutex::new(Digests::after(applied)),
            damage: Mutex::default(),
            may_discard_store: AtomicBool::new(false),
        }
    }

    pub(crate) fn digests(&self) -> MutexGuard<'_, Digests> {
        lock(&self.digests)
    }

    /// Returns the damage found by the last scrub.
    pub(crate) fn damage(&self) -> MutexGuard<'_, Option<String>> {
        lock(&self.damage)
    }
}
