//! Builds the user-facing status: the cluster's health, the work in progress, and any required manual action.
//!
//! # Invariants
//!
//! - The planner never reads this status. Its state is in `progress`, which this module does not write.
//! - The same state yields the same text, with no ages or running counters, so an unchanged cluster causes no writes.
//! - Condition reasons are API: `docs/operator.md` gives the remedy for each.

mod certificates;
mod pods;
mod readiness;
mod users;

pub use certificates::certificates;
pub(crate) use pods::{is_ready, last_words, trouble};
pub(crate) use readiness::Readiness;
pub use readiness::{Problem, add_readiness, backup, operation, unknown};
pub use users::user;

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};

use crate::{
    manifest::Names,
    plan::{Cluster, Life, Mode, Observed, Plan, Roster, Stage},
    resource::{ClusterStatus, ConclaveCluster, write_id},
};

/// A condition without its type, generation and timestamp.
pub(crate) struct Said {
    holds: bool,
    reason: String,
    message: String,
}

impl Said {
    pub(crate) fn new(holds: bool, reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { holds, reason: reason.into(), message: message.into() }
    }
}

/// Builds a cluster's status. `refused` is the error of the plan's step, if it failed. `now` is the transition time for
/// changed conditions.
#[must_use]
pub fn report(
    cluster: &ConclaveCluster,
    seen: &Observed,
    pods: &[Pod],
    plan: &Plan,
    refused: Option<&str>,
    now: &Time,
) -> ClusterStatus {
    let names = Names::of(cluster);
    let led = seen.roster();
    let serving = led.map_or(0, |roster| roster.voters().filter(|(_, member)| member.is_heard()).count());
    let leader = led.and_then(|roster| roster.members.get(&roster.leader)?.serial);
    let progress = progressing(plan, refused);
    let mut conditions = BTreeMap::from([
        ("Available", available(seen)),
        ("Degraded", degraded(seen)),
        ("MembersReady", pods::ready(pods)),
        ("ClusterIDConsistent", Said::new(true, "OneCluster", "all responding members belong to one cluster")),
        ("StorageReady", Said::new(true, "DisksKnown", "all disks are accounted for")),
    ]);
    if let (Plan::Blocked(blocked), Some(problem)) = (plan, Problem::blocked(plan, pods)) {
        let condition = blocked.reason.condition();
        conditions.insert(condition, Said::new(condition == "Degraded", problem.reason, problem.message));
    }
    let summary = match plan {
        Plan::Settled if seen.wanted.life == Life::Hibernating => "Hibernated".to_owned(),
        Plan::Settled => "Ready".to_owned(),
        Plan::Blocked(blocked) => format!("{:?}", blocked.reason),
        Plan::Act(_) | Plan::Wait(_) => progress.message.clone(),
    };
    if !matches!(plan, Plan::Blocked(blocked) if blocked.reason.condition() == "Progressing") {
        conditions.insert("Progressing", progress);
    }
    let old = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let generation = cluster.metadata.generation;
    ClusterStatus {
        observed_generation: generation,
        progress: None,
        cluster_id: match seen.status.stage {
            Stage::Running { cluster, .. } => Some(write_id(cluster.0)),
            _ => cluster.status.as_ref().and_then(|status| status.cluster_id.clone()),
        },
        summary: Some(summary),
        ready: Some(format!("{serving}/{}", seen.wanted.replicas)),
        replicas: led.map(|roster| i32::try_from(roster.voters().count()).unwrap_or(i32::MAX)),
        selector: Some(names.query()),
        leader: leader.map(|serial| names.member(serial)),
        conditions: conditions.into_iter().map(|(kind, said)| condition(kind, said, old, generation, now)).collect(),
    }
}

/// Builds a condition, keeping the old transition time if its status is unchanged.
pub(crate) fn condition(kind: &str, said: Said, old: &[Condition], generation: Option<i64>, now: &Time) -> Condition {
    let status = if said.holds { "True" } else { "False" };
    let before = old.iter().find(|old| old.type_ == kind && old.status == status);
    Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: said.reason,
        message: said.message,
        observed_generation: generation,
        last_transition_time: before.map_or(now, |old| &old.last_transition_time).clone(),
    }
}

fn progressing(plan: &Plan, refused: Option<&str>) -> Said {
    match (plan, refused) {
        (Plan::Act(act), Some(refused)) => {
            Said::new(false, "StepRefused", format!("step failed ({}): {refused}. Retrying with back-off", act.why))
        }
        (Plan::Act(act), None) => Said::new(true, "Working", act.why.clone()),
        (Plan::Wait(what), _) => Said::new(true, "Waiting", format!("waiting for {what}")),
        (Plan::Blocked(blocked), _) => Said::new(false, "NeedsAPerson", blocked.message.clone()),
        (Plan::Settled, _) => Said::new(false, "Settled", "the cluster matches its specification"),
    }
}

fn available(seen: &Observed) -> Said {
    match (&seen.cluster, &seen.status.stage) {
        (Cluster::Led(_), Stage::New | Stage::Founding { .. }) | (Cluster::Silent { .. }, Stage::New) => {
            Said::new(false, "Founding", "the cluster is not bootstrapped yet")
        }
        (Cluster::Led(roster), _) if !may_be_reached(seen, roster) => {
            Said::new(false, "Founding", "the first member must restart before it serves clients")
        }
        (Cluster::Led(_), _) => Said::new(true, "QuorumServes", "the cluster has a leader and a quorum"),
        (Cluster::Split(_), _) => Said::new(false, "SplitBrain", "members of more than one cluster respond"),
        (Cluster::Silent { .. }, _) if seen.wanted.life == Life::Hibernating => {
            Said::new(false, "Hibernated", "all Pods are stopped; the disks are kept")
        }
        (Cluster::Silent { .. }, _) => Said::new(false, "NobodyLeads", "no leader with a quorum responds"),
    }
}

/// Returns whether the client Service has a member to route to.
fn may_be_reached(seen: &Observed, roster: &Roster) -> bool {
    roster.members.values().any(|member| {
        let pod = member.serial.and_then(|serial| seen.pods.get(&serial));
        member.is_heard() && pod.is_none_or(|pod| pod.mode != Mode::Found)
    })
}

fn degraded(seen: &Observed) -> Said {
    let Some(roster) = seen.roster() else {
        return match seen.wanted.life {
            Life::Hibernating => Said::new(false, "Hibernated", "the cluster is hibernated"),
            _ => Said::new(true, "NobodyLeads", "no leader with a quorum responds"),
        };
    };
    let missed: Vec<_> = roster
        .voters()
        .filter(|(_, member)| !member.is_heard() || member.corrupt)
        .map(|(id, member)| member.serial.map_or_else(|| format!("member {:x}", id.0), |serial| serial.to_string()))
        .collect();
    if missed.is_empty() {
        return Said::new(false, "AllHeard", "all voting members are healthy");
    }
    Said::new(true, "MembersMissed", format!("unreachable or corrupt: {}", missed.join(", ")))
}
