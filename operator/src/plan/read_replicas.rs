//! Adds, starts and removes read replicas: learners that serve clients and are never promoted.
//!
//! The quorum never depends on a replica, so these rules come after those for voters. Adding one records no operation:
//! a replica that is rejected or cannot start must not hold up a repair or an upgrade.
//!
//! Instead, separate rules each take one step: [`grow`] adds the replica to the membership, [`ensure_disks`] reserves
//! its serial and creates its disk, and [`ensure_pods`] starts it.
//!
//! A *serial* is the sequence number that names a member's Pod and disk. A *delayed call* is a request of an earlier
//! reconciliation, or of a crashed operator, that takes effect late.

use super::{
    adoption, maintenance,
    observed::{Disk, ListedMember, MemberId, Mode, OperationKind, Serial, Status},
    repair::{self, Loss},
    running::Context,
    step::{Guard, Plan, Step},
};

/// The replicas that the operator added.
fn replicas<'r>(context: &Context<'r>) -> impl Iterator<Item = (MemberId, Serial, &'r ListedMember)> {
    let listed = context.member_list.members.iter().filter(|(_, member)| member.read_replica);
    listed.filter_map(|(id, member)| Some((*id, member.serial?, member)))
}

fn desired_count(context: &Context<'_>) -> usize {
    context.observed.desired.read_replicas as usize
}

/// Removes a surplus replica. Prefers a replica that serves no clients, then one that became ready only recently, and
/// then the newest.
pub(super) fn shrink(context: &Context<'_>) -> Option<Plan> {
    let desired = desired_count(context);
    if replicas(context).count() <= desired {
        return None;
    }

    let (id, ..) = replicas(context)
        .max_by_key(|(_, serial, member)| (!context.is_serving(member), !context.is_steadily_ready(member), *serial))?;
    Some(context.begin_operation(OperationKind::Remove { member: id }, format!("scaling to {desired} read replicas")))
}

/// Removes a lost replica, after which [`grow`] adds another.
pub(super) fn remove_lost(context: &Context<'_>) -> Option<Plan> {
    replicas(context).find_map(|(id, serial, member)| {
        // A delayed call can list a replica under the serial of a former member.
        let is_foreign =
            |disk: &Disk| !disk.read_replica || disk.retained || disk.member.is_some_and(|owner| owner != id);
        let reason = match context.observed.disks.get(&serial) {
            // The replica is new, and `ensure_disks` has yet to create its disk.
            None if !member.started => return None,
            // The replica can never start on this disk, so it is removed even if repairs are disabled.
            Some(disk) if is_foreign(disk) => format!("the disk of {serial} belongs to a former member"),
            _ if !context.observed.desired.repair => return None,
            _ => match repair::loss(context, member)? {
                Loss::Proven(reason) => reason,
                // The replica is only unreachable. If it never started, or the Pod settings work for no voter, its
                // successor might not start either.
                Loss::Suspected(_) if !member.started || !repair::template_works(context) => return None,
                Loss::Suspected(reason) => reason,
            },
        };
        let reason = format!("{reason}; removing the read replica");
        Some(context.begin_operation(OperationKind::Remove { member: id }, reason))
    })
}

/// Creates the disk of a new replica, once its serial is recorded as used.
pub(super) fn ensure_disks(context: &Context<'_>) -> Option<Plan> {
    let observed = context.observed;
    let (_, serial, _) =
        replicas(context).find(|(_, serial, member)| !member.started && !observed.disks.contains_key(serial))?;
    if serial >= observed.status.next_serial {
        let status = Status { next_serial: adoption::unused_serial(observed), ..observed.status.clone() };
        return Some(Plan::act(Step::WriteStatus(status), format!("{serial} is a read replica")));
    }
    let step =
        Step::CreateDisk { serial, bytes: maintenance::new_disk_bytes(observed), read_replica: true, seed: false };
    Some(Plan::act(step, format!("creating the disk of {serial}")))
}

pub(super) fn ensure_pods(context: &Context<'_>) -> Option<Plan> {
    replicas(context).find_map(|(_, serial, _)| maintenance::ensure_pod(context.observed, serial))
}

/// Adds a replica once all earlier members run.
pub(super) fn grow(context: &Context<'_>) -> Option<Plan> {
    // The Pod that created the cluster admits no peers, so it must be replaced by a normal Pod first.
    let is_bootstrapping = context.observed.pods.values().any(|pod| pod.mode == Mode::Bootstrap);
    let all_steady = context.member_list.members.values().all(|member| context.is_steadily_ready(member));
    if replicas(context).count() >= desired_count(context) || is_bootstrapping || !all_steady {
        return None;
    }
    let serial = adoption::unused_serial(context.observed);
    let add = Plan::act(Step::AddReadReplica { serial }, format!("adding {serial} as a read replica"));
    // The observation may be stale, so the step runs only if the serial still has no disk and no Pod.
    Some(add.only_if(Guard::Unused(serial)))
}

/// Explains why the replicas do not match the spec yet.
pub(super) fn pending(context: &Context<'_>) -> Option<Plan> {
    if let Some((_, serial, _)) = replicas(context).find(|(.., member)| !member.is_reachable()) {
        return Some(Plan::wait(format!("{serial}, a read replica, to become reachable")));
    }
    (replicas(context).count() < desired_count(context))
        .then(|| Plan::wait("all members to be healthy before a read replica is added"))
}
