//! Plans hibernation and deletion. Neither changes the membership: hibernated members return, and deletion needs no
//! quorum.

use super::{
    observed::{DiskState, Observed, Retention, Stage},
    step::{Plan, Reason},
};

pub(super) fn hibernate(observed: &Observed) -> Plan {
    if let Some(serial) = observed.pods.keys().find(|serial| observed.is_disk_leaving(**serial)) {
        return Plan::blocked(
            Reason::DisksDeleted,
            format!("the claim of {serial} was deleted, so stopping its Pod would destroy its data"),
            "set `hibernate` to false until the member has been replaced",
        );
    }
    stop_all(observed, "hibernating the cluster; its disks are kept").unwrap_or(Plan::Settled)
}

pub(super) fn tear_down(observed: &Observed) -> Plan {
    stop_all(observed, "the cluster is being deleted").or_else(|| delete_disks(observed)).unwrap_or(Plan::Settled)
}

/// Returns `None` once all disks are gone, or if they must stay.
fn delete_disks(observed: &Observed) -> Option<Plan> {
    // Retained disks keep their labels, so that a new resource can adopt them. A resource that never adopted
    // the disks that it found does not own them.
    if observed.desired.when_deleted == Retention::Retain || observed.status.stage == Stage::New {
        return None;
    }

    let reason = "deleting the disks, as `storage.whenDeleted` requests";
    let deletion = observed.disks.keys().find_map(|serial| observed.release_disk(*serial, Retention::Delete, reason));
    deletion.or_else(|| {
        let (serial, _) = observed.disks.iter().find(|(_, disk)| disk.state == DiskState::Leaving)?;
        Some(Plan::wait(format!("the disk of {serial} to be deleted")))
    })
}

/// Deletes the Pods. Returns `None` once all are gone.
fn stop_all(observed: &Observed, reason: &str) -> Option<Plan> {
    let next = observed.pods.keys().find_map(|serial| observed.delete_pod(*serial, reason));
    next.or_else(|| observed.pods.keys().next().map(|serial| Plan::wait(format!("the Pod of {serial} to terminate"))))
}
