//! Resumes a cluster from its disks after the resource was recreated or lost its status.
//!
//! A new cluster is never started beside the disks of a recorded one, and `bootstrap` is ignored: they hold the newer data.
//!
//! The disk of a failed first install is used again, or retained if the new resource has another `bootstrap`. It is
//! deleted only if it is *disposable*: it never got a volume.
//!
//! - A *disk* is a member's `PersistentVolumeClaim`. Messages for users call it a *claim*.
//! - A *retained* disk has the label `conclave.dev/kept`. No member runs on it, and it is not adopted.
//! - A *serial* is the sequence number that names a member's Pod, disk and host. It is never reused.

use std::collections::BTreeSet;

use super::{
    bootstrap, maintenance,
    observed::{Cluster, DiskState, MemberList, Observed, Retention, Serial, Stage, Status},
    step::{Guard, Plan, Reason, Step},
};

/// Identifies the cluster that the existing disks belong to, and records it as running.
pub(super) fn adopt(observed: &Observed) -> Plan {
    if let Some(plan) = start_anew(observed).or_else(|| continue_bootstrap(observed)) {
        return plan;
    }

    let member_disks = || observed.disks.values().filter(|disk| !disk.retained && disk.member.is_some());
    if member_disks().next().is_none() {
        return Plan::blocked(
            Reason::DisksOfBefore,
            "claims of an earlier cluster exist, but none belongs to an active member",
            "restore the claims of its members, choose another cluster name, or delete the claims if their data is not needed",
        );
    }

    // The disks' labels and the responding members must agree on one cluster. If all responses name the same
    // cluster, `observe` has already copied its ID to each responding member's disk that lacks the label. If they name
    // several, `Split` lists them.
    let mut ids: BTreeSet<_> = member_disks().filter_map(|disk| disk.cluster).collect();
    if let Cluster::Split(responding) = &observed.cluster {
        ids.extend(responding);
    }
    if ids.len() > 1 {
        let ids: Vec<_> = ids.iter().map(|id| format!("{:x}", id.0)).collect();
        return Plan::blocked(
            Reason::DisksOfBefore,
            format!("the existing claims belong to more than one cluster ({})", ids.join(", ")),
            "label the claims that should not be used with conclave.dev/kept=true, and delete their Pods",
        );
    }

    let Some(&cluster) = ids.first() else {
        // Old disks have no label with the cluster ID. Start the members, so that a later observation gets
        // the ID from them. That is safe, because their Pods refuse an empty disk and another member's disk.
        let wait = || Plan::wait("the members on the existing disks to report their cluster ID");
        // Without a member list, every usable disk gets a Pod, except those of read replicas.
        let member_list = None;
        return maintenance::ensure_pods(observed, member_list).unwrap_or_else(wait);
    };

    let stage = Stage::Running { cluster, operation: None };
    let status = Status { next_serial: unused_serial(observed), stage, ..observed.status.clone() };
    let plan =
        Plan::act(Step::WriteStatus(status), format!("resuming cluster {:x} from its existing disks", cluster.0));
    // The cache may not show yet that the disks were deleted with the earlier resource.
    observed.disks.iter().fold(plan, |plan, (serial, disk)| plan.only_if(Guard::Disk(*serial, disk.stamp)))
}

/// Deletes the disposable disks, and waits until they are gone. Returns `None` if there may be a cluster to resume.
///
/// A claim without a volume is not reused, because the new resource may correct its storage class or size.
fn start_anew(observed: &Observed) -> Option<Plan> {
    let active: Vec<_> = observed.disks.iter().filter(|(_, disk)| !disk.retained).collect();
    if active.is_empty() || !active.iter().all(|(_, disk)| disk.disposable || disk.state == DiskState::Leaving) {
        return None;
    }

    let reason = "deleting what an earlier install has left, whose claim never got a volume";
    let mut disposable = active.iter().filter(|(_, disk)| disk.disposable);
    let deletion =
        disposable.find_map(|&(&serial, _)| release_pod_and_disk(observed, serial, Retention::Delete, reason));
    deletion.or_else(|| Some(Plan::wait("the claims of the earlier cluster to be deleted")))
}

/// Deletes the Pod, and then applies `retention` to its disk. Returns `None` while either is being deleted.
fn release_pod_and_disk(observed: &Observed, serial: Serial, retention: Retention, reason: &str) -> Option<Plan> {
    if observed.pods.contains_key(&serial) {
        observed.delete_pod(serial, reason)
    } else {
        observed.release_disk(serial, retention, reason)
    }
}

/// Continues an earlier resource's bootstrap, if only seeds have left disks.
///
/// A seed keeps any data that it finds, and then skips its restore. So a disk that was created for another `bootstrap` is
/// retained, and a new seed starts.
fn continue_bootstrap(observed: &Observed) -> Option<Plan> {
    if !observed.disks.values().all(|disk| disk.seed) {
        return None;
    }

    let mut active = observed.disks.iter().filter(|(_, disk)| !disk.retained);
    let Some((&seed, disk)) = active.next() else {
        let has_other_bootstrap = observed.disks.values().any(|disk| disk.other_bootstrap);
        return has_other_bootstrap.then(|| bootstrap::begin(observed, unused_serial(observed)));
    };
    if active.next().is_some() || disk.state != DiskState::Intact {
        return None;
    }
    if disk.other_bootstrap {
        let reason = format!("setting {seed} aside, because its disk was created for another `bootstrap`");
        let release = release_pod_and_disk(observed, seed, Retention::Retain, &reason);
        return release.or_else(|| Some(Plan::wait(format!("the Pod of {seed} to terminate"))));
    }

    let stage = Stage::Bootstrapping { seed };
    let status = Status { next_serial: unused_serial(observed), stage, ..observed.status.clone() };
    let plan = Plan::act(Step::WriteStatus(status), format!("continuing the bootstrap on the existing disk of {seed}"));
    Some(plan.only_if(Guard::Disk(seed, disk.stamp)))
}

/// Returns the serial for a new member, which is above that of every disk, Pod and listed member.
///
/// After an adoption the cluster may list a member whose disk is gone, so the status alone is not enough.
pub(super) fn unused_serial(observed: &Observed) -> Serial {
    let listed = observed
        .member_list()
        .into_iter()
        .flat_map(|member_list| member_list.members.values())
        .filter_map(|member| member.serial);
    let used = observed.disks.keys().chain(observed.pods.keys()).copied().chain(listed);
    used.map(|serial| Serial(serial.0.saturating_add(1))).fold(observed.status.next_serial, Serial::max)
}

/// Blocks if the cluster lists a disk's member under an unexpected peer URL. Returns `None` if there is no such disk.
///
/// A listed member's `serial` is derived from its peer URL, so comparing serials compares addresses. They differ if,
/// for example, the resource was recreated with another namespace or TLS mode. The member's Pod and disk would then
/// seem to belong to no member, and be deleted as leftovers.
pub(super) fn check_addresses(observed: &Observed, member_list: &MemberList) -> Option<Plan> {
    let (serial, _) = observed.disks.iter().find(|(serial, disk)| {
        let listed = disk.member.and_then(|id| member_list.members.get(&id));
        !disk.retained && listed.is_some_and(|member| member.serial != Some(**serial))
    })?;
    Some(Plan::blocked(
        Reason::DisksOfBefore,
        format!("the cluster lists {serial} under another peer URL"),
        "set `storage.whenDeleted: Retain` and recreate this resource with its original namespace and `tls.mode`, \
         or correct the URL with `conclavectl member update`",
    ))
}
