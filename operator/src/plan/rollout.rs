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
//! A member is *serving* if it is reachable and its Pod is ready now. It is *steadily ready* if that Pod has also been
//! ready for `update.minReadySeconds`, which `has_been_ready` tests. A *retained* disk is kept, but has no member.

use std::collections::BTreeSet;

use super::{
    observed::{DiskState, Moved, Observed, PodState, Revision, Rollout, Serial, Status},
    running::Context,
    step::{Guard, Plan, Reason, Step},
};

/// A Pod that has not started in this time is failing. Some causes, such as a missing volume, are not in its status.
const START_TIMEOUT_S: u64 = 120;
/// Without a leader no Pod is ready. A server that has run for this long has at least accepted its flags and data.
const STARTED_AFTER_S: u64 = 10;
/// After this long without a leader, a running Pod with an abandoned revision is suspected of preventing the election.
const LEADERLESS_TIMEOUT_S: u64 = 10;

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
    pub(super) fn is_off_revision(&self, serial: Serial) -> bool {
        self.pods.get(&serial).is_some_and(|pod| !pod.has(self.revision_for(serial)))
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
                self.has_been_ready(pod) && list.find(serial).is_some_and(|(_, member)| member.is_reachable())
            }
            // There is no member list because no leader has responded.
            None => pod.state == PodState::Running && !pod.failing && self.has_passed(pod.since_s, STARTED_AFTER_S),
        })
    }

    /// Without a leader, only the disks tell which members vote.
    fn voters_by_disk(&self) -> impl Iterator<Item = Serial> {
        self.disks.iter().filter(|(_, disk)| !disk.retained && !disk.read_replica).map(|(serial, _)| *serial)
    }

    /// Returns whether a majority runs without electing a leader, and one of its members is on trial. The desired
    /// revision may then be what prevents the election, so it should not spread to another member.
    fn trial_may_block_election(&self) -> bool {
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

        // The other members on trial must have passed. They stay moved, along with this one.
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

/// Replaces a Pod whose server is not running, if another revision may help. There are two cases:
///
/// - A new Pod of this member would get another revision. The Pod is deleted.
/// - The Pod fails on the working revision, for example because its image was deleted, and the spec has a newer one.
///   The member is moved, so that the first case applies in the next pass.
///
/// This needs no leader; otherwise a wrong image could never be corrected. If the Pod starts meanwhile, its resource
/// version changes and the deletion fails.
pub(super) fn replace_stopped(observed: &Observed, serial: Serial) -> Option<Plan> {
    // A `Waiting` Pod is unscheduled, lacks its image or is crash-looping. A `Rejected` one cannot use its disk's data.
    let pod = observed.pods.get(&serial).filter(|pod| matches!(pod.state, PodState::Waiting | PodState::Rejected))?;
    if observed.is_off_revision(serial) {
        return observed.delete_pod(serial, format!("the Pod of {serial} is outdated and not running"));
    }

    let is_failing =
        pod.state == PodState::Waiting && (pod.failing || observed.has_passed(pod.since_s, START_TIMEOUT_S));
    if !is_failing || pod.has(observed.desired.revision()) || observed.trial_may_block_election() {
        return None;
    }
    let status = observed.status_after_moving(serial)?;
    Some(Plan::act(Step::WriteStatus(status), format!("{serial} does not start, so it is updated next")))
}

/// Replaces a voter's running Pod whose revision was abandoned, once there has been no leader for a while. That revision
/// may be the cause, and then no leader could ever permit the restart.
pub(super) fn replace_silent_voter(observed: &Observed, silent_since_s: u64) -> Option<Plan> {
    if observed.status.working.is_none() || !observed.has_passed(silent_since_s, LEADERLESS_TIMEOUT_S) {
        return None;
    }
    let is_sole_voter = observed.voters_by_disk().count() == 1;
    observed.voters_by_disk().find_map(|serial| {
        let pod = observed.pods.get(&serial)?;
        let is_abandoned = observed.is_off_revision(serial) && !pod.has(observed.desired.revision());
        // The members may have a quorum that only the operator cannot reach. A ready Pod may be part of it, and so may
        // a Pod that is unready because of a failing sidecar. Delete only one that is unready for no visible reason.
        // A sole voter is exempt, because replacing its Pod interrupts the service whenever it is done.
        let is_cut_off = pod.state == PodState::Running && pod.ready_since_s.is_none() && !pod.failing;
        let reason = format!("the Pod of {serial} is outdated and does not respond");
        if is_abandoned && (is_sole_voter || is_cut_off) { observed.delete_pod(serial, reason) } else { None }
    })
}

/// Makes the desired revision the working one once all voters are ready with it, and forgets an abandoned rollout.
pub(super) fn record_working_revision(context: &Context<'_>) -> Option<Plan> {
    let status = &context.observed.status;
    let desired = context.observed.desired.revision();
    if status.moved.as_ref().is_some_and(|moved| moved.to != desired) {
        let status = Status { moved: None, ..status.clone() };
        return Some(Plan::act(Step::WriteStatus(status), "the specification changed during its rollout"));
    }

    // A member without a serial was not added by the operator, and has no Pod.
    let voters = || context.member_list.voters().map(|(_, member)| member).filter(|member| member.serial.is_some());
    let works = match status.working {
        Some(working) => working != desired && voters().all(|member| context.is_steadily_ready(member)),
        // There is no working revision to fall back on, so one serving voter is enough.
        None => voters().any(|member| context.is_serving(member)),
    };
    let has_desired = |member| context.pod_of(member).is_some_and(|pod| pod.has(desired));
    (works && voters().all(has_desired)).then(|| {
        let status = Status { working: Some(desired), moved: None, ..status.clone() };
        Plan::act(Step::WriteStatus(status), "all voters run the current specification")
    })
}

/// Resizes one running Pod in place. Too little memory can stop the member, so, as for a restart, the other members
/// must be healthy enough to do its work.
pub(super) fn resize(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    let desired = observed.desired.revision();
    let due = context.member_list.members.iter().filter_map(|(id, member)| {
        let pod = context.pod_of(member).filter(|pod| pod.state == PodState::Running)?;
        let only_resources_differ = !pod.has(desired) && !context.needs_new_pod(pod);
        only_resources_differ.then_some((*id, member, member.serial?, pod))
    });
    // `false` sorts first: voters before read replicas, idle members before serving ones, and the leader last.
    let (id, _, serial, pod) = due.min_by_key(|&(id, member, ..)| {
        (member.read_replica, context.is_serving(member), id == context.member_list.leader)
    })?;

    if !context.others_can_cover(id) {
        return None;
    }
    let status = observed.status_after_moving(serial)?;
    // Record the move first. The next pass finds the status unchanged, and resizes the Pod.
    if status != observed.status {
        return Some(Plan::act(Step::WriteStatus(status), format!("the Pod of {serial} is resized next")));
    }
    let resize = Plan::act(Step::ResizePod { serial }, format!("resizing the Pod of {serial}"));
    Some(resize.only_if(Guard::Pod(serial, pod.stamp)))
}

/// Finalizes an upgrade on request. That cannot be undone, so no Pod may have, or be recreated with, an older image.
pub(super) fn finalize(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    let desired = observed.desired.revision();
    let is_upgraded =
        |member| context.is_steadily_ready(member) && context.pod_of(member).is_some_and(|pod| pod.has(desired));
    let is_due = observed.desired.finalize
        && context.member_list.finalizable
        && observed.status.working == Some(desired)
        && context.member_list.members.values().all(is_upgraded);
    is_due.then(|| Plan::act(Step::FinalizeUpgrade, "finalizing the upgrade, as `finalizeVersion` requests"))
}

/// Returns the members on trial that are not healthy.
pub(super) fn failing_trial(observed: &Observed) -> impl Iterator<Item = Serial> {
    observed.pods.keys().copied().filter(|serial| observed.is_on_trial(*serial) && !observed.passes_trial(*serial))
}

pub(super) fn report_halt(serial: Serial) -> Plan {
    Plan::blocked(
        Reason::PodsDoNotStart,
        format!("the rollout has stopped, because the updated Pod of {serial} is not ready"),
        "check the Pod's events and log, then correct or revert the specification",
    )
}

/// Explains why the rollout or its finalization is not complete.
pub(super) fn pending(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    let desired = observed.desired.revision();
    if let Some(serial) = failing_trial(observed).next() {
        let pod = observed.pods.get(&serial)?;
        if pod.ready_since_s.is_none() && observed.has_passed(pod.since_s, observed.desired.lost_after_s) {
            return Some(report_halt(serial));
        }
        return Some(Plan::wait(format!("the updated Pod of {serial} to be ready for `update.minReadySeconds`")));
    }

    if observed.pods.values().any(|pod| context.needs_new_pod(pod) || !pod.has(desired)) {
        return Some(Plan::wait(match &observed.desired.rollout {
            Rollout::Held(until) => format!("{until} before outdated Pods are replaced"),
            Rollout::Now => "all other members to be healthy before the next Pod is replaced".to_owned(),
        }));
    }
    (observed.desired.finalize && context.member_list.finalizable)
        .then(|| Plan::wait("all members to be ready before the upgrade is finalized"))
}
