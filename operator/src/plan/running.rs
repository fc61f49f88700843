//! Plans for an existing cluster by applying rules in priority order.
//!
//! [`advance`] runs once in each reconciliation. If the cluster has a leader, it creates the voters' missing Pods and
//! then tries the [`RULES`]. Without a leader, it only repairs Pods or starts a requested recovery. If there is no step
//! to take, it explains what the cluster is waiting for.
//!
//! An *operation* adds, removes or restarts one member over several steps, and is recorded in the status before the
//! first. A *serial* is the sequence number that names a member's Pod and disk.

use super::{
    adoption, maintenance,
    observed::{
        Cluster, ClusterId, ListedMember, MemberId, MemberList, Mode, Observed, Operation, OperationKind, Pod,
        PodState, Rollout, Serial, Stage, Status,
    },
    operation, read_replicas, recovery, repair, requests, restart, rollout, scaling,
    step::{Plan, Reason, Step},
};

/// The input of the [`RULES`]: a running cluster whose leader has listed its members.
pub(super) struct Context<'a> {
    pub(super) observed: &'a Observed,
    pub(super) member_list: &'a MemberList,
    pub(super) operation: Option<&'a Operation>,
}

/// The first rule that applies wins. Steps that can fail permanently but harmlessly come last, so that they block no
/// others.
const RULES: &[fn(&Context<'_>) -> Option<Plan>] = &[
    |context| adoption::check_addresses(context.observed, context.member_list),
    maintenance::label_disks,
    continue_operation,
    maintenance::remove_leftovers,
    scaling::shrink,
    repair::replace_lost,
    requests::replace,
    rollout::record_working_revision,
    restart::begin,
    scaling::grow,
    requests::compact,
    requests::lead,
    read_replicas::shrink,
    read_replicas::remove_lost,
    read_replicas::ensure_pods,
    read_replicas::ensure_disks,
    repair::improve_spread,
    rollout::finalize,
    maintenance::grow_disks,
    read_replicas::grow,
];

/// While an operation is recorded, this rule always applies, so no later rule can start a second one.
fn continue_operation(context: &Context<'_>) -> Option<Plan> {
    match operation::advance(context)? {
        // A read replica need not stay down until a long operation ends.
        wait @ Plan::Wait(_) => read_replicas::ensure_pods(context).or(Some(wait)),
        plan => Some(plan),
    }
}

/// Returns the next plan. `cluster` and `operation` are those recorded in the status.
///
/// If there is no step to take, a terminated Pod that waits to be recreated (`await_backoff`) is reported before any
/// other reason to wait.
pub(super) fn advance(observed: &Observed, cluster: ClusterId, operation: Option<&Operation>) -> Plan {
    match &observed.cluster {
        Cluster::Split(ids) => report_split_brain(cluster, ids),
        Cluster::HasLeader(member_list) if member_list.cluster != cluster => {
            report_split_brain(cluster, &[member_list.cluster])
        }
        Cluster::HasLeader(member_list) => {
            let context = Context { observed, member_list, operation };
            let next = maintenance::ensure_pods(observed, Some(member_list))
                .or_else(|| RULES.iter().find_map(|rule| rule(&context)));
            next.or_else(|| maintenance::await_backoff(observed)).unwrap_or_else(|| context.explain_pending())
        }
        Cluster::Silent { since_s } => {
            // No leader responds, so the membership cannot change. `replace_silent_voter` replaces only a Pod: one
            // that still has settings which are no longer desired, and which may be preventing an election.
            let next = maintenance::ensure_pods(observed, None)
                .or_else(|| rollout::replace_silent_voter(observed, *since_s))
                .or_else(|| recovery::begin(observed, cluster));
            next.or_else(|| maintenance::await_backoff(observed))
                .unwrap_or_else(|| report_no_leader(observed, *since_s))
        }
        // The same, without a recovery: it would destroy a quorum that may exist.
        Cluster::Unverified { since_s, cause } => {
            maintain_pods(observed, *since_s).unwrap_or_else(|| report_unverified(observed, *since_s, cause))
        }
        Cluster::Unreachable { since_s, cause } => {
            maintain_pods(observed, *since_s).unwrap_or_else(|| report_unreachable(cause))
        }
    }
}

/// Keeps the Pods of a cluster running that has had no known leader since `since_s`.
fn maintain_pods(observed: &Observed, since_s: u64) -> Option<Plan> {
    maintenance::ensure_pods(observed, None)
        .or_else(|| rollout::replace_silent_voter(observed, since_s))
        .or_else(|| maintenance::await_backoff(observed))
}

/// Waits at first, because renewed certificates reach the operator and the members at different times.
fn report_unverified(observed: &Observed, since_s: u64, cause: &str) -> Plan {
    if !observed.has_passed(since_s, observed.desired.lost_after_s) {
        return Plan::wait("the operator and the members to accept each other's certificates");
    }
    Plan::blocked(
        Reason::Unverified,
        format!("the cluster may be serving, but cannot be managed ({cause})"),
        "check that each side trusts the other's CA, and that authentication is on only with TLS",
    )
}

fn report_unreachable(cause: &str) -> Plan {
    Plan::blocked(
        Reason::Unreachable,
        format!("the cluster may be serving, but cannot be managed ({cause})"),
        "check that the operator can reach the members' client port; if a Pod shows Ready although its node is down for \
         good, delete it with `--force`",
    )
}

fn report_split_brain(cluster: ClusterId, ids: &[ClusterId]) -> Plan {
    let ids = ids.iter().map(|id| format!("{:x}", id.0)).collect::<Vec<_>>().join(", ");
    Plan::blocked(
        Reason::SplitBrain,
        format!("expected cluster {:x}, but members of {ids} respond", cluster.0),
        "the operator changes nothing; find the members of other clusters (`conclavectl endpoint status --cluster`) and stop them",
    )
}

/// Handles a leaderless cluster once no automatic remedy is left.
fn report_no_leader(observed: &Observed, since_s: u64) -> Plan {
    if !observed.has_passed(since_s, observed.desired.lost_after_s) {
        return Plan::wait("the members to elect a leader");
    }

    let running_pods = observed.pods.values().filter(|pod| pod.state == PodState::Running).count();
    let is_running = |serial: &_| observed.pods.get(serial).is_some_and(|pod| pod.state == PodState::Running);
    let running_voters = observed.voters_by_disk().filter(is_running).count();
    // If the quorum lacks only a voter that fails on new Pod settings, reverting those settings restores the quorum
    // without losing data.
    let one_more_makes_quorum = running_voters + 1 > observed.voters_by_disk().count() / 2;
    let is_voter = |serial: &_| observed.voters_by_disk().any(|voter| voter == *serial);
    if one_more_makes_quorum && let Some(serial) = observed.unhealthy_updated_members().find(is_voter) {
        return rollout::report_halt(serial);
    }

    let is_outdated = observed.pods.values().any(|pod| !pod.has(observed.desired.revision()));
    let held_update = match &observed.desired.rollout {
        Rollout::Held(until) if is_outdated => format!(", and an update waits for {until}"),
        _ => String::new(),
    };
    Plan::blocked(
        Reason::QuorumLost,
        format!(
            "there is no leader, and {running_pods} of {} Pods are running; membership changes are suspended{held_update}",
            observed.disks.len()
        ),
        "bring back the nodes and disks of a majority. Only if they are lost permanently, run the \
             `recoverQuorum` operation, which loses the writes that the survivor lacks",
    )
}

impl Context<'_> {
    pub(super) fn desired_voters(&self) -> usize {
        self.observed.desired.replicas as usize
    }

    pub(super) fn is_sole_voter(&self, id: MemberId) -> bool {
        self.member_list.voters().all(|(voter, _)| voter == id)
    }

    pub(super) fn pod_of(&self, member: &ListedMember) -> Option<&Pod> {
        self.observed.pods.get(&member.serial?)
    }

    /// Returns whether the Pod is outdated.
    ///
    /// A bootstrap Pod always is: it gets no client traffic, and would create another cluster on an empty disk. The
    /// *auth guard* keeps clients out until authentication is on.
    pub(super) fn needs_new_pod(&self, pod: &Pod) -> bool {
        pod.mode == Mode::Bootstrap || !pod.has(self.observed.desired.revision()) || pod.needless_auth_guard
    }

    /// Returns whether the member is reachable and its Pod has run for `min_ready_s`.
    pub(super) fn is_steadily_running(&self, member: &ListedMember) -> bool {
        let runs = |pod: &Pod| {
            pod.state == PodState::Running && self.observed.has_passed(pod.since_s, self.observed.desired.min_ready_s)
        };
        // A member that the operator did not add has no Pod to check.
        let is_unmanaged = member.serial.is_none();
        member.is_reachable() && (is_unmanaged || self.pod_of(member).is_some_and(runs))
    }

    /// Returns whether a Service routes clients to the member.
    pub(super) fn is_serving(&self, member: &ListedMember) -> bool {
        member.is_reachable() && self.pod_of(member).is_some_and(|pod| pod.ready_since_s.is_some())
    }

    /// Returns whether the member is reachable and its Pod has been ready for `min_ready_s`.
    pub(super) fn is_steadily_ready(&self, member: &ListedMember) -> bool {
        self.is_steadily_running(member)
            && self.pod_of(member).is_none_or(|pod| self.observed.has_met_min_ready_seconds(pod))
    }

    /// Returns whether the other members can do this member's work while it restarts.
    ///
    /// If it serves clients, the others must be ready to take them over. If it does not, they only have to run.
    /// Otherwise two unready Pods would wait for each other, and neither could be corrected.
    pub(super) fn others_can_cover(&self, id: MemberId) -> bool {
        let Some(stopping) = self.member_list.members.get(&id) else { return true };
        let is_healthy = if self.is_serving(stopping) { Self::is_steadily_ready } else { Self::is_steadily_running };
        // All other voters must be healthy. A read replica also waits for the other replicas that are reachable.
        self.member_list.members.iter().all(|(other, member)| {
            let both_replicas = stopping.read_replica && member.read_replica;
            let matters = member.voter || (both_replicas && member.is_reachable());
            *other == id || !matters || is_healthy(self, member)
        })
    }

    /// Returns whether the client Service can do without this member.
    pub(super) fn may_lose_endpoint(&self, id: MemberId) -> bool {
        self.member_list.members.get(&id).is_none_or(|member| !self.is_serving(member)) || self.others_can_cover(id)
    }

    /// Transfers leadership away from `from`. Returns `None` if it is not the leader or there is no candidate.
    pub(super) fn transfer_leadership(&self, from: MemberId) -> Option<Plan> {
        if self.member_list.leader != from {
            return None;
        }
        let others = self.member_list.voters().filter(|(id, member)| *id != from && member.is_reachable());
        let (to, _) = others.min_by_key(|(id, member)| (member.lag, *id))?;
        Some(Plan::act(Step::MoveLeader { to }, format!("transferring leadership before member {:x} stops", from.0)))
    }

    /// Records a new operation. Later passes carry it out.
    pub(super) fn begin_operation(&self, kind: OperationKind, reason: impl Into<String>) -> Plan {
        self.record_operation(Some(kind), self.observed.status.clone(), reason)
    }

    /// Starts adding a member, which takes the place of the voter `replaces` if that is set.
    pub(super) fn begin_adding(&self, replaces: Option<MemberId>, reason: impl Into<String>) -> Plan {
        self.record_addition(replaces, self.observed.status.clone(), reason)
    }

    /// Starts replacing a voter whose loss is only suspected, and records the time to rate-limit such replacements.
    pub(super) fn begin_replacing_suspect(&self, suspect: MemberId, reason: impl Into<String>) -> Plan {
        let status = Status { suspected_s: Some(self.observed.now_s), ..self.observed.status.clone() };
        self.record_addition(Some(suspect), status, reason)
    }

    /// Writes `status` with the operation that adds a member under an unused serial.
    fn record_addition(&self, replaces: Option<MemberId>, mut status: Status, reason: impl Into<String>) -> Plan {
        let serial = adoption::unused_serial(self.observed);
        status.next_serial = Serial(serial.0 + 1);
        self.record_operation(Some(OperationKind::Add { serial, replaces }), status, reason)
    }

    /// Clears the recorded operation.
    pub(super) fn end_operation(&self, reason: impl Into<String>) -> Plan {
        self.record_operation(None, self.observed.status.clone(), reason)
    }

    /// Writes `status` with this operation, or with none.
    pub(super) fn record_operation(
        &self,
        kind: Option<OperationKind>,
        status: Status,
        reason: impl Into<String>,
    ) -> Plan {
        let operation = kind.map(|kind| Operation { since_s: self.observed.now_s, kind });
        let stage = Stage::Running { cluster: self.member_list.cluster, operation };
        Plan::act(Step::WriteStatus(Status { stage, lost_voter: None, ..status }), reason)
    }

    /// When no rule applies, explains any remaining difference from the spec.
    fn explain_pending(&self) -> Plan {
        if let Some((id, _)) = self.member_list.members.iter().find(|(_, member)| member.serial.is_none()) {
            return Plan::blocked(
                Reason::UnknownMember,
                format!("member {:x} was not added by the operator", id.0),
                "remove it with `conclavectl member remove` if it is not needed",
            );
        }
        if let Some(plan) = repair::pending(self).or_else(|| requests::pending(self)) {
            return plan;
        }
        if self.member_list.voters().count() != self.desired_voters() {
            return Plan::wait("enough members to be healthy before scaling");
        }
        if let Some(plan) = rollout::pending(self).or_else(|| read_replicas::pending(self)) {
            return plan;
        }
        if repair::voter_to_move(self).is_some() {
            return Plan::wait("all voters to be ready before one moves to a less crowded node or zone");
        }
        let leaving = self.observed.pods.iter().find(|(_, pod)| pod.state == PodState::Leaving);
        leaving.map_or(Plan::Settled, |(serial, _)| Plan::wait(format!("the Pod of {serial} to terminate")))
    }
}
