//! Builds the user-facing status: the cluster's health, the work in progress, and any required manual action.
//!
//! Only a leader reports the membership. `Observed::member_list` is therefore `None` if no leader responds
//! (`Cluster::Silent`, `Unverified` or `Unreachable`), or if members of different clusters respond (`Cluster::Split`).
//!
//! # Invariants
//!
//! - The planner never reads this status. Its state is in `progress` and `workingTemplate`, which this module does not write.
//! - The same state yields the same text, with no ages or running counters, so an unchanged cluster causes no writes.
//! - Condition reasons are API: `docs/operator.md` gives the remedy for each.

mod certificates;
mod pods;
mod readiness;
mod restore;
mod users;

pub use certificates::certificates;
pub(crate) use pods::{is_ready, problem, termination_messages};
pub(crate) use readiness::Readiness;
pub use readiness::{Problem, add_readiness, backup, operation, unknown};
pub use users::{record_auth, undeclared_users, user};

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::Pod,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};

use crate::{
    manifest::Names,
    plan::{Cluster, DiskState, Lifecycle, MemberList, Mode, Observed, Plan, Stage},
    resource::{ClusterStatus, ConclaveCluster, write_id},
};

/// A condition without its type, generation and timestamp.
pub(crate) struct ConditionState {
    holds: bool,
    reason: String,
    message: String,
}

impl ConditionState {
    pub(crate) fn new(holds: bool, reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { holds, reason: reason.into(), message: message.into() }
    }
}

/// Builds a cluster's status. `step_error` is the error of the plan's step, if it failed. `now` is the transition time
/// for changed conditions.
#[must_use]
pub fn report(
    cluster: &ConclaveCluster,
    observed: &Observed,
    pods: &[Pod],
    plan: &Plan,
    step_error: Option<&str>,
    now: &Time,
) -> ClusterStatus {
    let names = Names::of(cluster);
    let membership = observed.member_list();
    let serving = membership.map_or(0, |member_list| serving_voters(observed, member_list));
    let leader = membership.and_then(|member_list| member_list.members.get(&member_list.leader)?.serial);
    let members = membership.into_iter().flat_map(|member_list| member_list.members.values());
    let read_replicas = members.filter(|member| member.read_replica && member.is_reachable()).count();

    let progress = progressing(plan, step_error);
    let mut conditions = BTreeMap::from([
        ("Available", available(observed)),
        ("Degraded", degraded(observed)),
        ("MembersReady", pods::ready(pods)),
        (
            "ClusterIDConsistent",
            ConditionState::new(true, "OneCluster", "all responding members belong to one cluster"),
        ),
        ("StorageReady", storage(names, observed)),
    ]);
    conditions.extend(membership.map(|member_list| ("FinalizationPending", finalization(cluster, member_list))));
    if let (Plan::Blocked(blocked), Some(problem)) = (plan, Problem::blocked(plan, pods)) {
        // A blocked plan overrides the condition that its reason affects.
        // `Degraded` is the only one of these conditions for which true is bad.
        let condition = blocked.reason.condition();
        conditions.insert(condition, ConditionState::new(condition == "Degraded", problem.reason, problem.message));
    }

    let summary = summary(observed, plan, &progress);
    // A blocked plan may have set this condition above.
    conditions.entry("Progressing").or_insert(progress);

    let old = cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let generation = cluster.metadata.generation;
    let restore = restore::outcome(cluster, observed);
    ClusterStatus {
        observed_generation: generation,
        // The planner owns these two fields. `None` omits them from the serialized status.
        progress: None,
        working_template: None,
        auth_enabled: cluster.status.as_ref().and_then(|status| status.auth_enabled),
        auth_enabled_by_operator: cluster.status.as_ref().and_then(|status| status.auth_enabled_by_operator),
        pending_passwords: cluster.status.iter().flat_map(|status| status.pending_passwords.clone()).collect(),
        restored: restore.is_done,
        restore_skipped: restore.is_skipped,
        restored_from: restore.source,
        restore_missed: restore.is_missed,
        restored_backup: cluster.status.as_ref().and_then(|status| status.restored_backup.clone()),
        prepared_backup: cluster.status.as_ref().and_then(|status| status.prepared_backup.clone()),
        replaced_at: cluster.status.as_ref().and_then(|status| status.replaced_at.clone()),
        zookeeper_connect: names.zookeeper_connect(),
        cluster_id: cluster_id(cluster, observed),
        summary: Some(summary),
        ready: Some(format!("{serving}/{}", observed.desired.replicas)),
        replicas: membership.map(|member_list| i32::try_from(member_list.voters().count()).unwrap_or(i32::MAX)),
        read_replicas: i32::try_from(read_replicas).ok().filter(|count| *count > 0),
        selector: Some(names.label_query()),
        leader: leader.map(|serial| names.member(serial)),
        conditions: conditions.into_iter().map(|(kind, state)| condition(kind, state, old, generation, now)).collect(),
    }
}

fn summary(observed: &Observed, plan: &Plan, progress: &ConditionState) -> String {
    match plan {
        Plan::Settled if observed.desired.lifecycle == Lifecycle::Hibernating => "Hibernated".to_owned(),
        Plan::Settled => match observed.single_point_of_failure() {
            Some(domain) => format!("Ready, but {domain} holds a majority"),
            None => "Ready".to_owned(),
        },
        Plan::Blocked(blocked) => format!("{:?}", blocked.reason),
        Plan::Act(_) | Plan::Wait(_) => progress.message.clone(),
    }
}

/// Returns the ID of the running cluster, or else the last one that was reported.
fn cluster_id(cluster: &ConclaveCluster, observed: &Observed) -> Option<String> {
    match observed.status.stage {
        Stage::Running { cluster, .. } => Some(write_id(cluster.0)),
        _ => cluster.status.as_ref().and_then(|status| status.cluster_id.clone()),
    }
}

/// Builds a condition, keeping the old transition time if its status is unchanged.
pub(crate) fn condition(
    kind: &str,
    condition: ConditionState,
    old: &[Condition],
    generation: Option<i64>,
    now: &Time,
) -> Condition {
    let status = if condition.holds { "True" } else { "False" };
    let before = old.iter().find(|old| old.type_ == kind && old.status == status);
    Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: condition.reason,
        message: condition.message,
        observed_generation: generation,
        last_transition_time: before.map_or(now, |old| &old.last_transition_time).clone(),
    }
}

fn storage(names: Names<'_>, observed: &Observed) -> ConditionState {
    let deleted: Vec<_> = observed
        .disks
        .iter()
        .filter(|(serial, disk)| disk.state != DiskState::Intact && observed.pods.contains_key(serial))
        .map(|(serial, _)| names.member(*serial))
        .collect();
    if !deleted.is_empty() {
        let message = format!(
            "the claims or volumes of these Pods were deleted, and their data is lost when they stop: {}",
            deleted.join(", ")
        );
        return ConditionState::new(false, "DisksDeleted", message);
    }

    if observed.disks.values().any(|disk| !disk.retained && disk.bytes > observed.desired.disk_bytes) {
        let message = "disks are larger than `storage.size`; to shrink them, restore a backup into a new cluster";
        return ConditionState::new(true, "DisksLarger", message);
    }
    ConditionState::new(true, "DisksKnown", "all disks are accounted for")
}

fn progressing(plan: &Plan, step_error: Option<&str>) -> ConditionState {
    match (plan, step_error) {
        (Plan::Act(act), Some(step_error)) => ConditionState::new(
            false,
            "StepRefused",
            format!("step failed ({}): {step_error}. Retrying with back-off", act.reason),
        ),
        (Plan::Act(act), None) => ConditionState::new(true, "Working", act.reason.clone()),
        (Plan::Wait(description), _) => ConditionState::new(true, "Waiting", format!("waiting for {description}")),
        (Plan::Blocked(blocked), _) => ConditionState::new(false, "NeedsAPerson", blocked.message.clone()),
        (Plan::Settled, _) => ConditionState::new(false, "Settled", "the cluster matches its specification"),
    }
}

fn available(observed: &Observed) -> ConditionState {
    match (&observed.cluster, &observed.status.stage) {
        (Cluster::HasLeader(_), Stage::New | Stage::Bootstrapping { .. }) | (Cluster::Silent { .. }, Stage::New) => {
            ConditionState::new(false, "Founding", "the cluster is not bootstrapped yet")
        }
        (Cluster::HasLeader(_), _) if observed.pods.values().any(|pod| pod.mode == Mode::Bootstrap) => {
            ConditionState::new(false, "Founding", "the first member must restart before it serves clients")
        }
        (Cluster::HasLeader(member_list), _) if serving_voters(observed, member_list) == 0 => {
            ConditionState::new(false, "NoReadyPod", "no voter's Pod is ready, so the client Service has no endpoint")
        }
        (Cluster::HasLeader(_), _) => {
            ConditionState::new(true, "QuorumServes", "the cluster has a leader and a quorum")
        }
        (Cluster::Unverified { cause, .. }, _) => ConditionState::new(false, "Unverified", cause),
        (Cluster::Unreachable { cause, .. }, _) => ConditionState::new(false, "Unreachable", cause),
        (Cluster::Split(_), _) => ConditionState::new(false, "SplitBrain", "members of more than one cluster respond"),
        (Cluster::Silent { .. }, _) if observed.desired.lifecycle == Lifecycle::Hibernating => {
            ConditionState::new(false, "Hibernated", "all Pods are stopped; the disks are kept")
        }
        (Cluster::Silent { .. }, _) => ConditionState::new(false, "NobodyLeads", "no leader with a quorum responds"),
    }
}

/// Counts the members that the client Service routes to.
fn serving_voters(observed: &Observed, member_list: &MemberList) -> usize {
    let reachable = member_list.voters().filter(|(_, member)| member.is_reachable());
    let pods = reachable.filter_map(|(_, member)| observed.pods.get(&member.serial?));
    pods.filter(|pod| pod.mode != Mode::Bootstrap && pod.ready_since_s.is_some()).count()
}

fn finalization(cluster: &ConclaveCluster, member_list: &MemberList) -> ConditionState {
    if !member_list.finalizable {
        return ConditionState::new(
            false,
            "NothingToFinalize",
            "the cluster uses the highest feature level that all voters support",
        );
    }
    let version = &cluster.spec.version;
    let message = format!(
        "the members can still return to the previous version; to enable the new features instead, set `finalizeVersion: {version}`"
    );
    ConditionState::new(true, "RollbackPossible", message)
}

fn degraded(observed: &Observed) -> ConditionState {
    let Some(member_list) = observed.member_list() else {
        return match (observed.desired.lifecycle, &observed.cluster) {
            (Lifecycle::Hibernating, _) => ConditionState::new(false, "Hibernated", "the cluster is hibernated"),
            (_, Cluster::Unverified { cause, .. }) => ConditionState::new(true, "Unverified", cause),
            (_, Cluster::Unreachable { cause, .. }) => ConditionState::new(true, "Unreachable", cause),
            _ => ConditionState::new(true, "NobodyLeads", "no leader with a quorum responds"),
        };
    };
    let unhealthy: Vec<_> = member_list
        .voters()
        .filter(|(_, member)| !member.is_reachable() || member.corrupt)
        .map(|(id, member)| member.serial.map_or_else(|| format!("member {:x}", id.0), |serial| serial.to_string()))
        .collect();
    if !unhealthy.is_empty() {
        return ConditionState::new(true, "MembersMissed", format!("unreachable or corrupt: {}", unhealthy.join(", ")));
    }

    if let Some(domain) = observed.single_point_of_failure() {
        let remedy = if observed.desired.repair && !observed.nodes.is_empty() {
            "the operator moves a voter once a third node or zone is free"
        } else {
            "provide another node, and move a voter with a `replace` operation"
        };
        let message =
            format!("{domain} holds a majority of the voters, so its failure would stop all writes: {remedy}");
        return ConditionState::new(true, "PoorlySpread", message);
    }
    ConditionState::new(false, "AllHeard", "all voting members are healthy")
}
