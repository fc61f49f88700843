//! Whether this member may answer clients from its state. The API checks this before every call.

use std::sync::atomic::{
    AtomicBool,
    Ordering::{AcqRel, Acquire, Release},
};

use conclave_replica::raft::driver::{Health, Replay};
use tokio::sync::watch;

/// Whether this member's state is known to equal the majority's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Integrity {
    #[default]
    Trusted,
    /// This member's data is in doubt, because of a CORRUPT alarm or a request from the leader. This also applies while
    /// the entries that are still to be replayed could raise that alarm.
    Unverified,
    /// A majority holds a different state. This is final.
    Diverged,
}

/// The conditions for serving clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// How far the member has caught up since it started.
    pub replay: Replay,
    /// The revision has yet to [rise](conclave_state::bump) after a restore or recovery. The replay counts as running
    /// meanwhile, so that not even a status request shows the old revision.
    pub awaits_bump: bool,
    pub integrity: Integrity,
    /// This read replica may be further behind than its operator allows.
    pub is_stale: bool,
    /// See [`Health::is_disk_stalled`].
    pub is_disk_stalled: bool,
    /// See [`Health::is_cut_off`]. A member that cannot answer the leader is cut off too. This is no obstacle, because
    /// the whole cluster may have lost its quorum. Local reads are then the best that any member can offer.
    pub is_cut_off: bool,
    /// See [`Health::lacks_entries`].
    pub lacks_entries: bool,
    /// This member has started, been absent or fallen behind, and has not yet shown that it is current again. It fails
    /// readiness probes, so that a rolling restart waits for it. This is no obstacle, and ends no call.
    pub is_catching_up: bool,
    /// The cluster has removed this member, which can therefore renew no lease. This is final.
    pub is_removed: bool,
}

impl Readiness {
    /// Whether clients should move to another member at once, instead of waiting for this one.
    #[must_use]
    pub fn turns_clients_away(self) -> bool {
        let is_too_old = self.is_stale && self.replay == Replay::Done;
        self.integrity == Integrity::Diverged || self.is_disk_stalled || self.is_removed || is_too_old
    }

    /// Whether clients that need the leader, such as lock holders, should move to another member at once.
    #[must_use]
    pub fn sheds_sessions(self) -> bool {
        self.is_cut_off || self.turns_clients_away()
    }

    /// Whether contact with a leader may be all that the member lacks. [`Integrity::Unverified`] does not count
    /// against that, because the member's data cannot be verified before it has caught up.
    #[must_use]
    pub fn waits_only_for_leader(self) -> bool {
        self.replay == Replay::NeedsLeader
            && self.integrity != Integrity::Diverged
            && !self.is_stale
            && !self.is_removed
    }

    /// Why readiness probes fail, or `None` if they may pass.
    #[must_use]
    pub fn probe_failure(self) -> Option<&'static str> {
        self.obstacle().or(self.is_catching_up.then_some("the member is catching up with the leader"))
    }

    /// Why clients are not served, or `None` if they are.
    #[must_use]
    pub fn obstacle(self) -> Option<&'static str> {
        match self.replay {
            _ if self.integrity == Integrity::Diverged => Some("the member's data differs from the majority's"),
            _ if self.is_removed => Some("the member was removed from the cluster"),
            _ if self.is_disk_stalled => Some("the member's disk has stalled: it cannot sync its Raft log"),
            _ if self.awaits_bump => {
                Some("the member is recovering: waiting for a leader to raise the restored revision")
            }
            Replay::Done if self.integrity == Integrity::Unverified => {
                Some("the member is comparing its data with the other members")
            }
            Replay::Running => Some("the member is recovering: replaying its Raft log"),
            Replay::NeedsLeader => Some("the member is recovering: waiting to catch up with a leader"),
            Replay::Done if self.is_stale => {
                Some("the read replica's data may be older than --read-replica-max-staleness")
            }
            Replay::Done => None,
        }
    }
}

/// Shares the [`Readiness`] between threads.
#[derive(Debug, Default)]
pub struct ReadinessGate {
    /// Whether `state` has no obstacle, kept separately so that calls take no lock.
    open: AtomicBool,
    state: watch::Sender<Readiness>,
    verification_requested: AtomicBool,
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

    pub(crate) fn set_replay(&self, replay: Replay, awaits_bump: impl FnOnce() -> bool) {
        // Every Raft step calls this. An open gate means that the replay is done, so the lock is not needed.
        if !self.is_open() {
            let awaits_bump = awaits_bump();
            let replay = if awaits_bump { Replay::Running } else { replay };
            self.update(|state| *state = Readiness { replay, awaits_bump, ..*state });
        }
    }

    pub(crate) fn set_health(&self, Health { is_cut_off, is_disk_stalled, lacks_entries, .. }: Health) {
        let before = self.get();
        if lacks_entries != before.lacks_entries {
            self.update(|state| state.lacks_entries = lacks_entries);
        }
        if (is_cut_off, is_disk_stalled) == (before.is_cut_off, before.is_disk_stalled) {
            return;
        }

        self.update(|state| *state = Readiness { is_cut_off, is_disk_stalled, ..*state });
        if before.replay != Replay::Done {
            return;
        }
        if is_cut_off || is_disk_stalled {
            tracing::warn!(target: "conclave", is_cut_off, is_disk_stalled, "sending clients to other members");
        } else {
            tracing::info!(target: "conclave", "no longer sending clients to other members");
        }
    }

    pub fn set_stale(&self, is_stale: bool) {
        self.update(|state| state.is_stale = is_stale);
    }

    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.update(|state| state.is_catching_up = is_catching_up);
    }

    pub fn set_removed(&self) {
        self.update(|state| state.is_removed = true);
    }

    /// Has no effect on a member that has diverged.
    pub fn set_integrity(&self, integrity: Integrity) {
        self.update(|state| {
            if state.integrity != Integrity::Diverged {
                state.integrity = integrity;
            }
        });
    }

    #[must_use]
    pub fn has_diverged(&self) -> bool {
        !self.is_open() && self.get().integrity == Integrity::Diverged
    }

    /// Asks this member to compare its data with the voters', without an alarm.
    pub fn request_verification(&self) {
        self.verification_requested.store(true, Release);
    }

    /// Returns whether a verification was requested since the last call.
    pub fn take_verification_request(&self) -> bool {
        self.verification_requested.swap(false, AcqRel)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_opens_only_after_the_revision_bump() {
        let gate = ReadinessGate::default();
        gate.set_replay(Replay::Done, || true);
        assert_eq!((gate.is_open(), gate.get().replay), (false, Replay::Running));
        gate.set_replay(Replay::Done, || false);
        assert!(gate.is_open());
    }

    #[test]
    fn nothing_reopens_the_gate_of_a_diverged_member() {
        let gate = ReadinessGate::default();
        assert!(!gate.is_open());
        for (integrity, open) in [
            (Integrity::Unverified, false),
            (Integrity::Trusted, true),
            (Integrity::Diverged, false),
            (Integrity::Trusted, false),
        ] {
            gate.set_integrity(integrity);
            gate.set_replay(Replay::Done, || false);
            assert_eq!(gate.is_open(), open, "{integrity:?}");
        }
    }
}
