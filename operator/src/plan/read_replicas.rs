//! Adds, starts and removes read replicas: learners that serve clients and are never promoted.
//!
//! The quorum never depends on a replica, so these rules come after those for voters. Adding one records no operation:
//! a replica that is rejected or cannot start must not hold up a repair or an upgrade.

use super::{
    adoption, maintenance,
    observed::{Disk, Kind, ListedMember, MemberId, Mode, Serial, Status},
    repair::{self, Loss},
    running::Run,
    step::{Guard, Plan, Step},
};

/// The replicas that the operator added.
fn replicas<'r>(run: &Run<'r>) -> impl Iterator<Item = (MemberId, Serial, &'r ListedMember)> {
    let listed = run.member_list.members.iter().filter(|(_, member)| member.read_replica);
    listed.filter_map(|(id, member)| Some((*id, member.serial?, member)))
}

fn desired(run: &Run<'_>) -> usize {
    run.observed.desired.read_replicas as usize
}

/// Removes a surplus replica, preferring an unhealthy one and then the newest.
pub(super) fn shrink(run: &Run<'_>) -> Option<Plan> {
    let (id, ..) =
        replicas(run).max_by_key(|(_, serial, member)| (!run.is_serving(member), !run.is_steady(member), *serial))?;
    (replicas(run).count() > desired(run))
        .then(|| run.begin(Kind::Remove { member: id }, format!("scaling to {} read replicas", desired(run))))
}

/// Removes a lost replica, after which [`grow`] adds another.
pub(super) fn remove_lost(run: &Run<'_>) -> Option<Plan> {
    replicas(run).find_map(|(id, serial, member)| {
        // A delayed call can list a replica under the serial of a former member.
        let is_foreign =
            |disk: &Disk| !disk.read_replica || disk.retained || disk.member.is_some_and(|owner| owner != id);
        let reason = match run.observed.disks.get(&serial) {
            None if !member.started => return None,
            Some(disk) if is_foreign(disk) => format!("the disk of {serial} belongs to a former member"),
            _ => match repair::loss(run, member).filter(|_| run.observed.desired.repair)? {
                Loss::Proven(reason) => reason,
                // If it never started, its successor would not start either.
                Loss::Suspected(reason) => (member.started && repair::template_works(run)).then_some(reason)?,
            },
        };
        Some(run.begin(Kind::Remove { member: id }, format!("{reason}; removing the read replica")))
    })
}

/// Creates the disk of a new replica, once its serial is recorded as used.
pub(super) fn make_disks(run: &Run<'_>) -> Option<Plan> {
    let observed = run.observed;
    let (_, serial, _) =
        replicas(run).find(|(_, serial, member)| !member.started && !observed.disks.contains_key(serial))?;
    if serial >= observed.status.next_serial {
        let status = Status { next_serial: adoption::unused_serial(observed), ..observed.status.clone() };
        return Some(Plan::act(Step::WriteStatus(status), format!("{serial} is a read replica")));
    }
    let step = Step::CreateDisk { serial, bytes: observed.desired.disk_bytes, read_replica: true };
    Some(Plan::act(step, format!("creating the disk of {serial}")))
}

pub(super) fn make_pods(run: &Run<'_>) -> Option<Plan> {
    replicas(run).find_map(|(_, serial, _)| maintenance::make_pod(run.observed, serial))
}

/// Adds a replica once all earlier members run.
pub(super) fn grow(run: &Run<'_>) -> Option<Plan> {
    let is_bootstrapping = run.observed.pods.values().any(|pod| pod.mode == Mode::Bootstrap);
    let all_steady = run.member_list.members.values().all(|member| run.is_steady(member));
    if replicas(run).count() >= desired(run) || is_bootstrapping || !all_steady {
        return None;
    }
    let serial = adoption::unused_serial(run.observed);
    let add = Plan::act(Step::AddReadReplica { serial }, format!("adding {serial} as a read replica"));
    Some(add.only_if(Guard::Unused(serial)))
}

/// Explains why the replicas do not match the spec yet.
pub(super) fn pending(run: &Run<'_>) -> Option<Plan> {
    if let Some((_, serial, _)) = replicas(run).find(|(.., member)| !member.is_reachable()) {
        return Some(Plan::wait(format!("{serial}, a read replica, to become reachable")));
    }
    (replicas(run).count() < desired(run))
        .then(|| Plan::wait("all members to be healthy before a read replica is added"))
}
