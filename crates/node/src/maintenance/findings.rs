//! The evidence about the health of this member's data.
//!
//! The apply stage records a *digest*, a checksum of the changes, for each entry. The scrub thread, which periodically
//! reads all files, records any corruption. The Raft stage reads both (`integrity`): it compares the digests with those
//! of its peers, and decides whether the member needs repair.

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
