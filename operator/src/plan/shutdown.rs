//! Plans hibernation and deletion. Neither changes the membership: hibernated members return, and deletion needs no
//! quorum.

use super::{
    observed::{DiskState, Observed, Retention, Stage},
    step::Plan,
};

pub(super) fn hibernate(observed: &Observed) -> Plan {
    stop_all(observed, "hibernating the cluster; its disks are kept").unwrap_or(Plan::Settled)
}

pub(super) fn tear_down(observed: &Observed) -> Plan {
    let disks = || {
        // Retained disks keep their labels, so that a new resource can adopt them. A resource that never adopted
        // the disks that it found does not own them.
        if observed.desired.when_deleted == Retention::Retain || observed.status.stage == Stage::New {
            return None;
        }
        let reason = "deleting the disks, as `storage.whenDeleted` requests";
        let next = observed
            .disks
            .keys()
            .find_map(|serial| observed.release_disk(*serial, observed.desired.when_deleted, reason));
        let leaving = || observed.disks.iter().find(|(_, disk)| disk.state == DiskState::Leaving);
        next.or_else(|| leaving().map(|(serial, _)| Plan::wait(format!("the disk of {serial} to be deleted"))))
    };
    stop_all(observed, "the cluster is being deleted").or_else(disks).unwrap_or(Plan::Settled)
}

/// Deletes the Pods. Returns `None` once all are gone.
fn stop_all(observed: &Observed, reason: &str) -> Option<Plan> {
    let next = observed.pods.keys().find_map(|serial| observed.delete_pod(*serial, reason));
    next.or_else(|| observed.pods.keys().next().map(|serial| Plan::wait(format!("the Pod of {serial} to terminate"))))
}
