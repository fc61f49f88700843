//! Replaces a cluster's data with a backup, under the same name and Services.
//!
//! The restored data starts a new cluster with one member, the *seed*. Each phase is recorded before it acts:
//!
//! | Phase | Work | The old members |
//! |---|---|---|
//! | `Preparing` | A Pod restores the backup onto the seed's disk, and exits | Serve |
//! | `Prepared` | The restore waits for its approval | Serve |
//! | `Stopping` | All old Pods are deleted. From here on, the restore cannot be cancelled | Stop |
//! | `Waiting` | The old disks are labelled as retained, and the clients give up their locks | Are gone |
//! | `Starting` | A server starts on the seed's disk. The cluster then grows as usual | Are gone |
//! | `Cancelling` | After a failure in the first two phases, the seed's Pod and disk are deleted | Serve |
//!
//! Two rules keep the old and the new cluster from serving together:
//!
//! - The seed's disk is labelled as retained until every old disk is. If the status is lost, `adoption` therefore finds
//!   the old cluster, the new one, or neither.
//! - No phase creates an old Pod, and `Preparing` lasts until no earlier call can create one.

use super::{
    adoption, bootstrap, maintenance,
    observed::{
        Cluster, ClusterId, DiskState, Mode, Observed, Operation, OperationKind, PodState, RestorePhase,
        RestoreRequest, RestoreResult, Restoring, Serial, Stage, Status,
    },
    recovery, rollout,
    step::{Guard, Plan, Reason, Step},
};

/// Time for the seed's Pod to be scheduled, mount its volumes and pull its image.
const START_TIMEOUT_S: u64 = 600;
/// A failing server of the seed is reported after this time. Before that, its node may still be releasing the disk.
const STUCK_AFTER_S: u64 = 120;
/// Time for a leader to be elected and report its locks.
const LEADER_TIMEOUT_S: u64 = 60;
/// No member is repaired while the restore waits for its approval. That may include the time for a backup.
const APPROVAL_TIMEOUT_S: u64 = 3_600;

/// Returns the request to replace the cluster `old`, unless it has run before.
pub(super) fn requested(observed: &Observed, old: ClusterId) -> Option<&RestoreRequest> {
    let last = observed.status.last_restore.as_ref().map(|result| result.request);
    observed.desired.restore.as_ref().filter(|restore| restore.replaces == old && Some(restore.request) != last)
}

/// Starts a requested restore, with or without a leader. `interrupts` says that other work is in progress.
pub(super) fn begin(observed: &Observed, old: ClusterId, interrupts: bool) -> Option<Plan> {
    let request = requested(observed, old)?.request;
    if matches!(observed.cluster, Cluster::Split(_)) {
        return None;
    }

    let seed = adoption::unused_serial(observed);
    let stage = Stage::Restoring(Restoring {
        request,
        old,
        seed,
        phase: RestorePhase::Preparing,
        since_s: observed.now_s,
        wait_s: 0,
        interrupted: interrupts,
    });
    let status = Status { stage, next_serial: Serial(seed.0 + 1), lost_voter: None, ..observed.status.clone() };
    Some(Plan::act(Step::WriteStatus(status), format!("restoring a backup onto the disk of {seed}")))
}

pub(super) fn advance(observed: &Observed, restoring: Restoring) -> Plan {
    let cancel = |cause| cancel(observed, restoring, cause);
    match restoring.phase {
        RestorePhase::Preparing => prepare(observed, restoring).unwrap_or_else(cancel),
        RestorePhase::Prepared => await_approval(observed, restoring).unwrap_or_else(cancel),
        RestorePhase::Stopping => stop(observed, restoring),
        RestorePhase::Waiting => outlast_locks(observed, restoring),
        RestorePhase::Starting => start(observed, restoring),
        RestorePhase::Cancelling => clean_up(observed, restoring),
    }
}

/// Returns whether the next step uses [`RestoreRequest::lock_ttl_s`], for which the leader must read all leases.
#[must_use]
pub fn needs_lock_ttl(observed: &Observed) -> bool {
    let Stage::Restoring(restoring) = observed.status.stage else { return false };
    match restoring.phase {
        RestorePhase::Preparing => is_seed_restored(observed, restoring) && !may_get_old_pod(observed, restoring),
        RestorePhase::Prepared => observed.desired.restore.as_ref().is_some_and(|request| request.is_approved),
        _ => false,
    }
}

fn enter(observed: &Observed, restoring: Restoring, phase: RestorePhase, reason: impl Into<String>) -> Plan {
    observed.enter_stage(Stage::Restoring(Restoring { phase, since_s: observed.now_s, ..restoring }), reason)
}

fn is_seed_restored(observed: &Observed, restoring: Restoring) -> bool {
    observed.pods.get(&restoring.seed).is_some_and(|pod| pod.state == PodState::Done)
}

/// Returns the restore's request, or else why the restore must be cancelled.
fn check_request(observed: &Observed, restoring: Restoring) -> Result<&RestoreRequest, String> {
    let request = observed.desired.restore.as_ref().filter(|request| request.request == restoring.request);
    let request = request.ok_or("its operation was deleted, or a newer restore was requested")?;
    request.objection.clone().map_or(Ok(request), Err)
}

/// Restores the backup onto the seed's disk. An error is the reason to cancel.
fn prepare(observed: &Observed, restoring: Restoring) -> Result<Plan, String> {
    let request = check_request(observed, restoring)?;
    let seed = restoring.seed;
    let pod = observed.pods.get(&seed);
    let has_started = pod.is_some_and(|pod| !matches!(pod.state, PodState::Waiting | PodState::Leaving));
    if !has_started && observed.has_passed(restoring.since_s, START_TIMEOUT_S) {
        return Err(format!("the Pod of {seed} did not start within {START_TIMEOUT_S} s; see the cluster's events"));
    }

    let Some(disk) = observed.disks.get(&seed) else {
        let step = Step::CreateKeptDisk { serial: seed, bytes: maintenance::new_disk_bytes(observed) };
        return Ok(Plan::act(step, format!("creating the disk of {seed}")));
    };
    if disk.state != DiskState::Intact {
        return Err(format!("the disk of {seed} was lost"));
    }
    let Some(pod) = pod else {
        let step = Step::CreatePod { serial: seed, mode: Mode::Restore };
        return Ok(Plan::act(step, format!("creating the Pod that restores the backup for {seed}")));
    };
    match pod.state {
        PodState::Done => {}
        PodState::Rejected | PodState::Ended { .. } => return Err(format!("the Pod of {seed} has failed")),
        _ => return Ok(Plan::wait(format!("the backup to be restored onto the disk of {seed}"))),
    }

    if may_get_old_pod(observed, restoring) {
        return Ok(Plan::wait(format!(
            "the old Pods to have run for {} s (`repair.silentSeconds`), so that no late request can create one again",
            observed.desired.lost_after_s
        )));
    }
    let expects_lock_ttl = observed.member_list().is_some() || request.min_wait_s.is_none();
    if request.lock_ttl_s.is_none() && expects_lock_ttl && !observed.has_passed(pod.since_s, LEADER_TIMEOUT_S) {
        return Ok(Plan::wait("a leader to report the TTLs of the locks"));
    }
    let wait_s = request.min_wait_s.max(request.lock_ttl_s);
    let wait_s =
        wait_s.ok_or("no leader reports the locks; set `waitSeconds` to the longest TTL of a lock's holder")?;
    Ok(enter(observed, Restoring { wait_s, ..restoring }, RestorePhase::Prepared, "the restored data is usable"))
}

/// Returns whether a call from before the restore may still create the Pod of an old member.
///
/// A creation has no precondition, and in a cluster of one that Pod is a quorum. But no Pod is created while it exists,
/// and no call is in flight for longer than `lost_after_s`.
fn may_get_old_pod(observed: &Observed, restoring: Restoring) -> bool {
    let has_lasted = |since_s| observed.has_passed(since_s, observed.desired.lost_after_s);
    let has_lasting_pod = |serial| observed.pods.get(serial).is_some_and(|pod| has_lasted(pod.since_s));
    let mut old_disks = observed.disks.iter().filter(|(serial, disk)| **serial != restoring.seed && !disk.retained);
    !has_lasted(restoring.since_s) && !old_disks.all(|(serial, _)| has_lasting_pod(serial))
}

/// An error is the reason to cancel.
fn await_approval(observed: &Observed, restoring: Restoring) -> Result<Plan, String> {
    let request = check_request(observed, restoring)?;
    let seed = restoring.seed;
    // A second attempt could restore other data than the user has seen.
    if !has_intact_disk(observed, seed) || !is_seed_restored(observed, restoring) {
        return Err(format!("the disk or Pod of {seed} was deleted"));
    }
    if observed.has_passed(restoring.since_s, APPROVAL_TIMEOUT_S) {
        return Err("it was not approved within an hour".to_owned());
    }
    if !request.is_approved {
        return Ok(Plan::wait("the restore to be approved"));
    }

    // A client with a longer TTL may have taken a lock meanwhile.
    let wait_s = restoring.wait_s.max(request.lock_ttl_s.unwrap_or(0));
    Ok(enter(observed, Restoring { wait_s, ..restoring }, RestorePhase::Stopping, "stopping the old members"))
}

fn has_intact_disk(observed: &Observed, serial: Serial) -> bool {
    observed.disks.get(&serial).is_some_and(|disk| disk.state == DiskState::Intact)
}

fn stop(observed: &Observed, restoring: Restoring) -> Plan {
    recovery::stop_others(observed, restoring.seed).unwrap_or_else(|| {
        // `now_s` is rounded down, and the wait must not be shorter than requested.
        let waiting = Restoring { phase: RestorePhase::Waiting, since_s: observed.now_s + 1, ..restoring };
        let plan = observed.enter_stage(Stage::Restoring(waiting), "all old members have stopped");
        plan.only_if(Guard::OnlyPod(restoring.seed))
    })
}

/// Waits until every client has given up its locks.
///
/// A lease that is older than the backup can be renewed in the new cluster, although a lock key that it got later is
/// gone. Its client would then lead beside the next holder, unless it has seen its lease expire first.
fn outlast_locks(observed: &Observed, restoring: Restoring) -> Plan {
    let seed = restoring.seed;
    if observed.pods.keys().any(|serial| *serial != seed) {
        return enter(observed, restoring, RestorePhase::Stopping, "an old member has a Pod again");
    }
    let tidy = recovery::keep_other_disks(observed, seed)
        .or_else(|| observed.delete_pod(seed, format!("the Pod of {seed} has finished its restore")));
    if let Some(plan) = tidy {
        return plan;
    }

    if !observed.has_passed(restoring.since_s, restoring.wait_s) {
        return Plan::wait(format!("{} s to pass, so that clients give up their locks", restoring.wait_s));
    }
    enter(observed, restoring, RestorePhase::Starting, "starting the restored cluster").only_if(Guard::OnlyPod(seed))
}

/// Starts the seed's server, and records its cluster.
fn start(observed: &Observed, restoring: Restoring) -> Plan {
    let seed = restoring.seed;
    let is_stuck = !has_intact_disk(observed, seed) || observed.is_stuck(seed);
    let is_superseded = requested(observed, restoring.old).is_some_and(|next| next.request != restoring.request);
    if is_stuck
        && is_superseded
        && let Some(plan) = begin(observed, restoring.old, /* interrupts */ true)
    {
        return plan;
    }

    let failed = |cause: &str| {
        let message = format!("the old members are stopped, and the restored {seed} {cause}");
        Plan::blocked(
            Reason::RestoreFailed,
            message,
            "check its Pod's events and log, then correct the specification or request another restore",
        )
    };
    let Some(disk) = observed.disks.get(&seed).filter(|disk| disk.state == DiskState::Intact) else {
        return failed("has lost its disk");
    };
    let next = recovery::stop_others(observed, seed)
        .or_else(|| maintenance::delete_ended(observed))
        .or_else(|| rollout::replace_stopped(observed, seed));
    if let Some(plan) = next {
        return plan;
    }
    if disk.retained {
        let plan = Plan::act(Step::ActivateDisk { serial: seed }, format!("activating the disk of {seed}"));
        return plan.only_if(Guard::Disk(seed, disk.stamp));
    }

    let Some(pod) = observed.pods.get(&seed) else {
        let step = Step::CreatePod { serial: seed, mode: Mode::Resume(None) };
        return Plan::act(step, format!("starting {seed} on the restored data")).only_if(Guard::OnlyPod(seed));
    };
    if pod.mode != Mode::Resume(None) || pod.state == PodState::Leaving {
        let deletion = observed.delete_pod(seed, format!("{seed} needs a new Pod"));
        return deletion.unwrap_or_else(|| Plan::wait(format!("the Pod of {seed} to terminate")));
    }
    if pod.state == PodState::Rejected {
        return failed("cannot start from its disk");
    }
    if is_stuck && observed.has_passed(restoring.since_s, STUCK_AFTER_S) {
        return failed("does not start");
    }

    let last_restore = Some(RestoreResult { request: restoring.request, failure: None });
    bootstrap::record_cluster(observed, seed, Status { last_restore, ..observed.status.clone() })
        .unwrap_or_else(|| Plan::wait(format!("{seed} to lead the restored cluster")))
}

/// Records the failure before anything is deleted, because the seed's Pod may be all that shows it.
fn cancel(observed: &Observed, restoring: Restoring, cause: String) -> Plan {
    let reason = format!("restore cancelled: {cause}");
    let stage = Stage::Restoring(Restoring { phase: RestorePhase::Cancelling, since_s: observed.now_s, ..restoring });
    let last_restore = Some(RestoreResult { request: restoring.request, failure: Some(cause) });
    Plan::act(Step::WriteStatus(Status { stage, last_restore, ..observed.status.clone() }), reason)
}

/// Deletes the seed's Pod and disk. It does not wait until they are gone, because the old cluster may need repairs.
fn clean_up(observed: &Observed, restoring: Restoring) -> Plan {
    let seed = restoring.seed;
    let reason = format!("deleting the Pod and disk of {seed}, whose restore was cancelled");
    if let Some(plan) = observed.delete_pod(seed, &reason) {
        return plan;
    }
    // `release_disk` would skip this disk, because it is labelled as retained.
    if let Some(disk) = observed.disks.get(&seed).filter(|disk| disk.state != DiskState::Leaving) {
        return Plan::act(Step::DeleteDisk { serial: seed }, reason).only_if(Guard::Disk(seed, disk.stamp));
    }

    let operation = restoring.interrupted.then_some(Operation { since_s: observed.now_s, kind: OperationKind::Quiet });
    observed
        .enter_stage(Stage::Running { cluster: restoring.old, operation }, "the cluster continues with its own data")
}
