//! Plans hibernation and deletion. Neither changes the membership: hibernated members return, and deletion needs no
//! quorum.

use super::{
    observed::{DiskState, Observed, Retention},
    step::Plan,
};

pub(super) fn hibernate(seen: &Observed) -> Plan {
    stop_all(seen, "hibernating the cluster; its disks are kept").unwrap_or(Plan::Settled)
}

pub(super) fn tear_down(seen: &Observed) -> Plan {
    let disks = || {
        // Retained disks keep their labels, so that a new resource can adopt them.
        if seen.wanted.when_deleted == Retention::Retain {
            return None;
        }
        let why = "deleting the disks, as `storage.whenDeleted` requests";
        let next = seen.disks.keys().find_map(|serial| seen.let_go(*serial, seen.wanted.when_deleted, why));
        let leaving = || seen.disks.iter().find(|(_, disk)| disk.state == DiskState::Leaving);
        next.or_else(|| leaving().map(|(serial, _)| Plan::wait(format!("the disk of {serial} to be deleted"))))
    };
    stop_all(seen, "the cluster is being deleted").or_else(disks).unwrap_or(Plan::Settled)
}

/// Deletes the Pods. Returns `None` once all are gone.
fn stop_all(seen: &Observed, why: &str) -> Option<Plan> {
    let next = seen.pods.keys().find_map(|serial| seen.delete_pod(*serial, why));
    next.or_else(|| seen.pods.keys().next().map(|serial| Plan::wait(format!("the Pod of {serial} to terminate"))))
}
