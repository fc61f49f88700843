//! Decides which revision (set of Pod settings) each member's Pod gets, so that a bad change costs at most one Pod.
//!
//! The status holds the *working* revision: the last one on which all voters were ready. A new Pod gets that revision,
//! unless the rollout has *moved* its member to the desired one. A member is *on trial* once its Pod has the desired
//! revision, or once it has moved and its old Pod no longer runs. The trial ends when the desired revision becomes the
//! working one. The next member moves only while those on trial are healthy.
//!
//! For example, three members run A, and the spec changes to a broken B. One member moves and fails, so the others stay
//! on A, even if they are evicted. When the spec changes again, the move no longer applies and that member returns to A.
//! B is then *abandoned*: it is neither the working revision nor the desired one.
//!
//! A *serial* is the number that names a member's Pod and disk. A *retained* disk is kept, but has no member.

use std::collections::BTreeSet;

use super::observed::{DiskState, Moved, Observed, PodState, Revision, Rollout, Serial, Status};

/// Without a leader no Pod is ready. A server that has run for this long has at least accepted its flags and data.
const STARTED_AFTER_S: u64 = 10;

impl Observed {
    /// Returns the revision that a new Pod of this member gets.
    #[must_use]
    pub fn revision_for(&self, serial: Serial) -> Revision {
        match self.status.working {
            Some(working) if !self.is_moved(serial) => working,
            _ => self.desired.revision(),
        }
    }

    /// Returns whether recreating the member's Pod would give it another revision.
    pub(super) fn new_pod_would_differ(&self, serial: Serial) -> bool {
        self.pods.get(&serial).is_some_and(|pod| !pod.has(self.revision_for(serial)))
    }

    /// Returns whether the member's Pod has neither the desired revision nor the one that a new Pod would get.
    pub(super) fn has_abandoned_revision(&self, serial: Serial) -> bool {
        self.new_pod_would_differ(serial) && self.pods.get(&serial).is_some_and(|pod| !pod.has(self.desired.revision()))
    }

    fn is_moved(&self, serial: Serial) -> bool {
        let moved = self.status.moved.as_ref();
        moved.is_some_and(|moved| moved.to == self.desired.revision() && moved.members.contains(&serial))
    }

    fn is_rolling_out(&self) -> bool {
        self.status.working.is_some_and(|working| working != self.desired.revision())
    }

    /// Returns whether the member is trying out the desired revision during a rollout.
    fn is_on_trial(&self, serial: Serial) -> bool {
        self.is_rolling_out()
            && match self.pods.get(&serial) {
                Some(pod) if pod.has(self.desired.revision()) => true,
                // Its old Pod still runs. Even if the member has moved, another one can still go first instead.
                Some(pod) if pod.state == PodState::Running => false,
                // Its old Pod is gone or has stopped, so the revision of its next Pod counts.
                _ => self.is_moved(serial),
            }
    }

    /// Returns whether the member has been healthy for long enough that the next one may move.
    fn passes_trial(&self, serial: Serial) -> bool {
        self.pods.get(&serial).is_some_and(|pod| match self.member_list() {
            Some(list) => {
                self.has_met_min_ready_seconds(pod)
                    && list.find(serial).is_some_and(|(_, member)| member.is_reachable())
            }
            // There is no member list because no leader has responded.
            None => pod.state == PodState::Running && !pod.failing && self.has_passed(pod.since_s, STARTED_AFTER_S),
        })
    }

    /// Returns the members on trial that have a Pod and have not passed.
    pub(super) fn unhealthy_updated_members(&self) -> impl Iterator<Item = Serial> {
        self.pods.keys().copied().filter(|serial| self.is_on_trial(*serial) && !self.passes_trial(*serial))
    }

    /// Without a leader, only the disks tell which members vote.
    pub(super) fn voters_by_disk(&self) -> impl Iterator<Item = Serial> {
        self.disks.iter().filter(|(_, disk)| !disk.retained && !disk.read_replica).map(|(serial, _)| *serial)
    }

    /// Returns whether a majority runs without electing a leader, and one of its members is on trial. The desired
    /// revision may then be what prevents the election, so it should not spread to another member.
    pub(super) fn trial_may_block_election(&self) -> bool {
        let runs = |serial: &Serial| self.pods.get(serial).is_some_and(|pod| pod.state == PodState::Running);
        let running: Vec<_> = self.voters_by_disk().filter(runs).collect();
        let has_leader = self.member_list().is_some();
        !has_leader
            && running.len() > self.voters_by_disk().count() / 2
            && running.iter().any(|serial| self.is_on_trial(*serial))
    }

    /// Returns whether the member is on trial and no member has passed. Its failure then says nothing about its disk.
    pub(super) fn has_unproven_revision(&self, serial: Serial) -> bool {
        self.is_on_trial(serial) && !self.pods.keys().any(|other| self.is_on_trial(*other) && self.passes_trial(*other))
    }

    /// Returns the status in which this member gets the desired revision, or `None` if it has to wait.
    #[must_use]
    pub fn status_after_moving(&self, serial: Serial) -> Option<Status> {
        if self.desired.rollout != Rollout::Now {
            return None;
        }
        if self.revision_for(serial) == self.desired.revision() {
            // The member gets the desired revision already.
            return Some(self.status.clone());
        }

        // The other members on trial must have passed. They stay moved, along with this one. The set is built afresh,
        // so a member that was moved but still runs its old Pod drops out of it. Otherwise an eviction could give that
        // member the untested revision at the same time as this one.
        let is_replica = self.disks.get(&serial)?.read_replica;
        let mut members = BTreeSet::from([serial]);
        for (other, disk) in &self.disks {
            if *other == serial || disk.retained || disk.state != DiskState::Intact || !self.is_on_trial(*other) {
                continue;
            }
            // Voters never wait for read replicas.
            let waits_for_other = is_replica || !disk.read_replica;
            if waits_for_other && !self.passes_trial(*other) {
                return None;
            }
            members.insert(*other);
        }
        Some(Status { moved: Some(Moved { to: self.desired.revision(), members }), ..self.status.clone() })
    }
}
