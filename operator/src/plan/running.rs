//! Plans for an existing cluster by applying rules in priority order.

use super::{
    adoption,
    observed::{
        Cluster, ClusterId, Kind, Listed, MemberId, Mode, Observed, Operation, Pod, PodState, Rollout, Roster, Serial,
        Stage, Status,
    },
    operation, recovery, repair, requests, sizes,
    step::{Plan, Reason, Step},
    upkeep,
};

/// A cluster that has a leader.
pub(super) struct Run<'a> {
    pub(super) seen: &'a Observed,
    pub(super) roster: &'a Roster,
    pub(super) operation: Option<&'a Operation>,
}

/// The first rule that applies wins. Steps that can fail permanently but harmlessly come last, so that they block no
/// others.
const RULES: &[fn(&Run<'_>) -> Option<Plan>] = &[
    |run| adoption::check_addresses(run.seen, run.roster),
    upkeep::mark_disks,
    operation::go_on,
    upkeep::clear,
    sizes::shrink,
    repair::replace_lost,
    requests::replace,
    sizes::restart,
    sizes::grow,
    requests::compact,
    requests::lead,
    upkeep::give_room,
    upkeep::grow_disks,
];

pub(super) fn go_on(seen: &Observed, cluster: ClusterId, operation: Option<&Operation>) -> Plan {
    match &seen.cluster {
        Cluster::Split(ids) => split(cluster, ids),
        Cluster::Led(roster) if roster.cluster != cluster => split(cluster, &[roster.cluster]),
        Cluster::Led(roster) => {
            let run = Run { seen, roster, operation };
            let next = upkeep::make_pods(seen, Some(roster)).or_else(|| RULES.iter().find_map(|rule| rule(&run)));
            next.or_else(|| upkeep::await_backoff(seen)).unwrap_or_else(|| run.rest())
        }
        Cluster::Silent { since_s } => {
            let next = upkeep::make_pods(seen, None).or_else(|| recovery::begin(seen, cluster));
            next.or_else(|| upkeep::await_backoff(seen)).unwrap_or_else(|| silent(seen, *since_s))
        }
    }
}

fn split(cluster: ClusterId, ids: &[ClusterId]) -> Plan {
    let ids = ids.iter().map(|id| format!("{:x}", id.0)).collect::<Vec<_>>().join(", ");
    Plan::blocked(
        Reason::SplitBrain,
        format!("expected cluster {:x}, but members of {ids} respond", cluster.0),
        "the operator changes nothing; find the members of other clusters (`conclavectl endpoint status --cluster`) and stop them",
    )
}

/// Handles a leaderless cluster once no automatic remedy is left.
fn silent(seen: &Observed, since_s: u64) -> Plan {
    if !seen.has_passed(since_s, seen.wanted.patience_s) {
        return Plan::wait("the members to elect a leader");
    }
    let runs = seen.pods.values().filter(|pod| pod.state == PodState::Running).count();
    Plan::blocked(
        Reason::QuorumLost,
        format!(
            "there is no leader, and {runs} of {} Pods are running; membership changes are suspended",
            seen.disks.len()
        ),
        "bring back the nodes and disks of a majority. Only if they are lost permanently, run the \
             `recoverQuorum` operation, which loses the writes that the survivor lacks",
    )
}

impl Run<'_> {
    pub(super) fn wants(&self) -> usize {
        self.seen.wanted.replicas as usize
    }

    pub(super) fn is_alone(&self, id: MemberId) -> bool {
        self.roster.voters().all(|(voter, _)| voter == id)
    }

    pub(super) fn pod_of(&self, member: &Listed) -> Option<&Pod> {
        self.seen.pods.get(&member.serial?)
    }

    pub(super) fn is_outdated(&self, pod: &Pod) -> bool {
        pod.mode == Mode::Found || pod.template != self.seen.wanted.template || pod.room.is_none()
    }

    /// Returns whether the member is reachable and its Pod has run for `min_ready_s`.
    pub(super) fn is_steady(&self, member: &Listed) -> bool {
        let runs = |pod: &Pod| {
            pod.state == PodState::Running && self.seen.has_passed(pod.since_s, self.seen.wanted.min_ready_s)
        };
        member.is_heard() && member.serial.is_none_or(|_| self.pod_of(member).is_some_and(runs))
    }

    /// Transfers leadership away from `from`. Returns `None` if it is not the leader or there is no candidate.
    pub(super) fn hand_over(&self, from: MemberId) -> Option<Plan> {
        let others = self.roster.voters().filter(|(id, member)| *id != from && member.is_heard());
        let (to, _) = others.min_by_key(|(id, member)| (member.lag, *id)).filter(|_| self.roster.leader == from)?;
        Some(Plan::act(Step::MoveLeader { to }, format!("transferring leadership before member {:x} stops", from.0)))
    }

    pub(super) fn begin(&self, kind: Kind, why: impl Into<String>) -> Plan {
        self.note(Some(kind), self.seen.status.clone(), why)
    }

    /// Starts adding a member under an unused serial.
    pub(super) fn begin_adding(&self, instead_of: Option<MemberId>, suspected: bool, why: impl Into<String>) -> Plan {
        let serial = adoption::unused_serial(self.seen);
        let mut status = Status { next_serial: Serial(serial.0 + 1), ..self.seen.status.clone() };
        if suspected {
            status.suspected_s = Some(self.seen.now_s);
        }
        self.note(Some(Kind::Add { serial, instead_of }), status, why)
    }

    pub(super) fn end(&self, why: impl Into<String>) -> Plan {
        self.note(None, self.seen.status.clone(), why)
    }

    pub(super) fn note(&self, kind: Option<Kind>, status: Status, why: impl Into<String>) -> Plan {
        let operation = kind.map(|kind| Operation { since_s: self.seen.now_s, kind });
        let stage = Stage::Running { cluster: self.roster.cluster, operation };
        Plan::act(Step::Note(Status { stage, ..status }), why)
    }

    /// When no rule applies, explains any remaining difference from the spec.
    fn rest(&self) -> Plan {
        if let Some((id, _)) = self.roster.members.iter().find(|(_, member)| member.serial.is_none()) {
            return Plan::blocked(
                Reason::UnknownMember,
                format!("member {:x} was not added by the operator", id.0),
                "remove it with `conclavectl member remove` if it is not needed",
            );
        }
        if let Some(plan) = repair::not_replaced(self).or_else(|| requests::not_done(self)) {
            return plan;
        }
        if self.roster.voters().count() != self.wants() {
            return Plan::wait("enough members to be healthy before scaling");
        }
        if self.seen.pods.values().any(|pod| self.is_outdated(pod)) {
            return Plan::wait(match &self.seen.wanted.rollout {
                Rollout::Held(until) => format!("{until} before outdated Pods are replaced"),
                Rollout::Now => "all other members to be healthy before the next Pod is replaced".to_owned(),
            });
        }
        let leaving = self.seen.pods.iter().find(|(_, pod)| pod.state == PodState::Leaving);
        leaving.map_or(Plan::Settled, |(serial, _)| Plan::wait(format!("the Pod of {serial} to terminate")))
    }
}
