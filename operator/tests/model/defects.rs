//! Defects of other operators, injected to validate the checker, which must find each one. The numbers refer to
//! `tests/failure_modes.rs`.

use conclave_operator::plan::{
    Act, Cluster, DiskState, Guard, Mode, Observed, Plan, PodState, Retention, Serial, Stage, Step, plan,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// F1: the seed's Pod stays in bootstrap mode.
    SeedForLife,
    /// F3: an unreachable cluster is treated as absent.
    SilenceIsAbsence,
    /// F4: all members start in the same way.
    SameModeForAll,
    /// F6: the desired size follows the observed size.
    SizeAsSeen,
    /// F9: a member that lost its disk gets another one.
    DiskMadeAgain,
    /// F10: disks of removed members are deleted, regardless of the retention policy.
    DiskNotKept,
    /// F12: deletions identify objects only by name.
    NoStamps,
    /// F12: the status version is not checked.
    OldStatus,
    /// F7: quorum is not checked.
    NoQuorumAsked,
    /// A recorded operation is abandoned as soon as it stalls.
    GivesUpAtOnce,
    /// A terminal Pod is treated as one that the kubelet will restart.
    EndedPodsIgnored,
}

impl Defect {
    pub(crate) fn plan(self, seen: &Observed) -> Plan {
        let mut view = seen.clone();
        match self {
            Self::SeedForLife if matches!(seen.status.stage, Stage::Running { .. }) => {
                let seeds = view.pods.values_mut().filter(|pod| pod.mode == Mode::Found);
                seeds.for_each(|pod| pod.mode = Mode::Resume(None));
            }
            Self::SilenceIsAbsence => {
                let silent = matches!(seen.cluster, Cluster::Silent { .. });
                if let Some(seed) = seen.disks.keys().next().filter(|_| silent) {
                    view.status.stage = Stage::Founding { seed: *seed };
                }
            }
            Self::SizeAsSeen => {
                let heard = seen.roster().map(|roster| roster.voters().filter(|(_, member)| member.is_heard()).count());
                view.wanted.replicas = heard.map_or(view.wanted.replicas, |heard| heard.max(1) as u32);
            }
            Self::DiskMadeAgain => {
                if let Some((step, guard)) = make_disk_again(seen) {
                    let guards = vec![guard, Guard::Status(seen.status.version)];
                    return Plan::Act(Box::new(Act { step, why: "its disk is lost".to_owned(), guards }));
                }
            }
            Self::EndedPodsIgnored => {
                let ended = view.pods.values_mut().filter(|pod| matches!(pod.state, PodState::Ended { .. }));
                ended.for_each(|pod| pod.state = PodState::Waiting);
            }
            Self::DiskNotKept => view.wanted.when_scaled = Retention::Delete,
            Self::NoQuorumAsked => {
                if let Cluster::Led(roster) = &mut view.cluster {
                    roster.members.values_mut().for_each(|member| (member.stop, member.remove) = (Ok(()), Ok(())));
                }
            }
            Self::GivesUpAtOnce => {
                if let Stage::Running { operation: Some(operation), .. } = &mut view.status.stage {
                    operation.since_s = 0;
                }
            }
            _ => {}
        }
        match plan(&view) {
            Plan::Act(mut planned) if self == Self::SameModeForAll => {
                if let Step::CreatePod { mode, .. } = &mut planned.step {
                    *mode = Mode::Found;
                }
                Plan::Act(planned)
            }
            planned => planned,
        }
    }

    /// Returns whether the defect skips this guard. The API server still rejects a stale status write.
    pub(crate) fn forgets(self, guard: &Guard, step: &Step) -> bool {
        match self {
            Self::NoStamps => matches!(guard, Guard::Disk(..) | Guard::Pod(..)),
            Self::OldStatus => matches!(guard, Guard::Status(_)) && !guard.travels_with(step),
            Self::NoQuorumAsked => matches!(guard, Guard::MayStop(_) | Guard::MayRemove(_)),
            _ => false,
        }
    }
}

/// Replaces the Pod, claim and disk of a started member in turn.
fn make_disk_again(seen: &Observed) -> Option<(Step, Guard)> {
    let members = seen.roster()?.members.values().filter(|member| member.started);
    let has_disk = |serial: &Serial| seen.disks.get(serial).is_some_and(|disk| disk.state == DiskState::Sound);
    let serial = members.filter_map(|member| member.serial).find(|serial| !has_disk(serial))?;
    let create = (Step::CreateDisk { serial, bytes: 1 }, Guard::Unused(serial));
    let delete = seen.disks.get(&serial).map(|disk| (Step::DeleteDisk { serial }, Guard::Disk(serial, disk.stamp)));
    let stop =
        seen.pods.get(&serial).map(|pod| (Step::DeletePod { serial, force: false }, Guard::Pod(serial, pod.stamp)));
    Some(stop.or(delete).unwrap_or(create))
}
