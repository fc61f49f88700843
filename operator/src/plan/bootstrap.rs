//! Bootstraps a cluster, exactly once, from one seed member.
//!
//! The *seed* is the first member, which starts as a cluster of one. The planner takes one step in each reconciliation:
//!
//! 1. [`begin`] records the seed's *serial*, the number that names its Pod and disk.
//! 2. [`advance`] creates the disk and the Pod, and waits for the seed to lead.
//! 3. [`record_cluster`] labels the disk and records the cluster ID. The other members are added after that.

use super::{
    maintenance,
    observed::{DiskState, Mode, Observed, PodState, Retention, Serial, Stage, Status},
    rollout,
    step::{Plan, Reason, Step},
};

/// Records the seed of a cluster that has no disk to use.
pub(super) fn begin(observed: &Observed, seed: Serial) -> Plan {
    let next_serial = Serial(seed.0 + 1);
    let stage = Stage::Bootstrapping { seed };
    let status = Status { next_serial, stage, ..observed.status.clone() };
    Plan::act(Step::WriteStatus(status), format!("{seed} will bootstrap the cluster; the others join one at a time"))
}

/// Creates the seed's disk and Pod, and waits for it to lead.
pub(super) fn advance(observed: &Observed, seed: Serial) -> Plan {
    // A Pod that has terminated is deleted after its back-off, so that a later step can create it again.
    if let Some(plan) = maintenance::delete_ended(observed).or_else(|| maintenance::await_backoff(observed)) {
        return plan;
    }

    match observed.disks.get(&seed).map(|disk| disk.state) {
        None => {
            let bytes = observed.desired.disk_bytes;
            return Plan::act(
                Step::CreateDisk { serial: seed, bytes, read_replica: false, seed: true },
                format!("creating the disk of {seed}"),
            );
        }
        Some(DiskState::Leaving) => return Plan::wait("the first member's disk to be deleted"),
        // The disk never served clients, so no data is lost.
        Some(DiskState::Lost) => {
            let deletion = observed.release_disk(
                seed,
                Retention::Delete,
                "the first member's disk was lost before the cluster served clients",
            );
            return deletion.unwrap_or_else(|| Plan::wait("the first member's disk to be deleted"));
        }
        Some(DiskState::Intact) => {}
    }

    let Some(pod) = observed.pods.get(&seed) else {
        return Plan::act(
            Step::CreatePod { serial: seed, mode: Mode::Bootstrap },
            format!("bootstrapping the cluster with {seed}"),
        );
    };
    // A restore that failed for lack of memory or permissions needs the corrected Pod.
    if let Some(plan) = rollout::replace_stopped(observed, seed) {
        return plan;
    }
    // The server has refused its disk or failed to restore, and a restart would not help.
    if pod.state == PodState::Rejected {
        return Plan::blocked(
            Reason::BootstrapFailed,
            "the first member cannot bootstrap the cluster",
            "check its log; to start over, delete this resource and its claims, then create it again",
        );
    }

    record_cluster(observed, seed, observed.status.clone())
        .unwrap_or_else(|| Plan::wait(format!("{seed} to bootstrap the cluster")))
}

/// Labels the disk with its member, then records the ID of the cluster in which `serial` is the sole voter. After this,
/// the cluster is never bootstrapped again. Learners are tolerated, because an earlier request of the operator to add a
/// learner may have arrived late.
///
/// A quorum recovery and a restore also end here, and pass a `status` with their result. Returns `None` while there is
/// no leader.
pub(super) fn record_cluster(observed: &Observed, serial: Serial, status: Status) -> Option<Plan> {
    let member_list = observed.member_list()?;
    let is_sole_voter = member_list.voters().all(|(_, voter)| voter.serial == Some(serial));
    let Some((id, _)) = member_list.find(serial).filter(|_| is_sole_voter) else {
        return Some(Plan::blocked(
            Reason::NotAlone,
            format!(
                "{serial} should be the only member of a new cluster, but a cluster of {} members responds",
                member_list.members.len()
            ),
            "check whether another cluster uses these addresses (`conclavectl member list`)",
        ));
    };

    if let Some(plan) = observed.label_disk(serial, id) {
        return Some(plan);
    }
    let stage = Stage::Running { cluster: member_list.cluster, operation: None };
    let status = Status { stage, ..status };
    Some(Plan::act(Step::WriteStatus(status), format!("cluster {:x} is bootstrapped", member_list.cluster.0)))
}
