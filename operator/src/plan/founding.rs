//! How a cluster begins: by one seed, once.

use super::{
    observed::{DiskState, Mode, Observed, PodState, Retention, Serial, Stage, Status},
    step::{Plan, Reason, Step},
    upkeep,
};

/// Disks that are there before there was a cluster hold somebody's data: of a resource that was deleted and made again, or
/// restored without its status. To begin beside them would show an empty store to clients who had a full one.
pub(super) fn begin(seen: &Observed) -> Plan {
    if let Some(serial) = seen.disks.keys().next() {
        return Plan::blocked(
            Reason::DisksOfBefore,
            format!("there is no cluster yet, but the disk of {serial} is there"),
            "give this cluster another name; or, if nobody needs what is on these disks, delete their claims",
        );
    }
    let seed = seen.status.next_serial;
    let (next_serial, stage) = (Serial(seed.0 + 1), Stage::Founding { seed });
    let status = Status { next_serial, stage, ..seen.status.clone() };
    Plan::act(Step::Note(status), format!("{seed} is to begin the cluster; the others join it one by one"))
}

pub(super) fn go_on(seen: &Observed, seed: Serial) -> Plan {
    if let Some(plan) = upkeep::delete_ended(seen).or_else(|| upkeep::await_backoff(seen)) {
        return plan;
    }
    match seen.disks.get(&seed).map(|disk| disk.state) {
        None => {
            let bytes = seen.wanted.disk_bytes;
            return Plan::act(Step::CreateDisk { serial: seed, bytes }, format!("{seed} needs a disk to begin on"));
        }
        Some(DiskState::Leaving) => return Plan::wait("the seed's disk to be deleted"),
        // Nothing was ever served from it.
        Some(DiskState::Lost) => {
            let gone = seen.let_go(seed, Retention::Delete, "the seed's disk was lost before anything was on it");
            return gone.unwrap_or_else(|| Plan::wait("the seed's disk to be deleted"));
        }
        Some(DiskState::Sound) => {}
    }
    let Some(pod) = seen.pods.get(&seed) else {
        return Plan::act(Step::CreatePod { serial: seed, mode: Mode::Found }, format!("{seed} begins the cluster"));
    };
    if pod.state == PodState::Refused {
        return Plan::blocked(
            Reason::BootstrapFailed,
            "the seed cannot begin the cluster",
            "read its log; if nobody needs what is on the disk, delete this resource and its claims, and make it again",
        );
    }
    if pod.state == PodState::Waiting && seen.is_of_before(pod) {
        let again = seen.delete_pod(seed, "the seed's Pod does not run, and another one is asked for by now");
        return again.unwrap_or_else(|| Plan::wait("the seed's Pod to be deleted"));
    }
    latch(seen, seed, seen.status.recovered).unwrap_or_else(|| Plan::wait(format!("{seed} to begin the cluster")))
}

/// Notes the id of the cluster in which this member has the only vote (a learner may have come by a call that was late), and before that on its disk who has run there. From here on the
/// cluster is, whatever is lost.
pub(super) fn latch(seen: &Observed, only: Serial, recovered: Option<u128>) -> Option<Plan> {
    let roster = seen.roster()?;
    let Some((id, _)) = roster.find(only).filter(|_| roster.voters().all(|(_, voter)| voter.serial == Some(only)))
    else {
        return Some(Plan::blocked(
            Reason::NotAlone,
            format!("{only} was to be alone in a new cluster, and one of {} members answers", roster.members.len()),
            "find out who else uses this cluster's addresses (`conclavectl member list`)",
        ));
    };
    if let Some(mark) = seen.mark_disk(only, id) {
        return Some(mark);
    }
    let stage = Stage::Running { cluster: roster.cluster, operation: None };
    let status = Status { stage, recovered, ..seen.status.clone() };
    Some(Plan::act(Step::Note(status), format!("cluster {:x} has begun; nobody begins one again", roster.cluster.0)))
}
