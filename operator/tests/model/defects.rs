//! Defects of other operators, injected to validate the checker, which must find each one. The numbers refer to
//! `tests/failure_modes.rs`.

use conclave_operator::plan::{
    Cluster, DiskState, Guard, Mode, Observed, Plan, PlannedStep, PodState, Retention, Serial, Stage, Step, plan,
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
    /// A Pod counts as ready as soon as its server runs.
    ReadinessIgnored,
    /// Every new Pod gets the desired template.
    NewestTemplateForAll,
    /// Placement is left to the scheduler.
    PlacementIgnored,
    /// The fourth voter is promoted before the fifth has its data.
    PromotedAlone,
    /// The disk of a restore is not labelled as retained.
    SeedNotKept,
    /// A restore stops the old members while a call may still create one of their Pods.
    LateCallsIgnored,
}

impl Defect {
    pub(crate) fn plan(self, observed: &Observed) -> Plan {
        let mut view = observed.clone();
        match self {
            Self::SeedForLife if matches!(observed.status.stage, Stage::Running { .. }) => {
                let seeds = view.pods.values_mut().filter(|pod| pod.mode == Mode::Bootstrap);
                seeds.for_each(|pod| pod.mode = Mode::Resume(None));
            }
            Self::SilenceIsAbsence => {
                let silent = matches!(observed.cluster, Cluster::Silent { .. });
                if let Some(seed) = observed.disks.keys().next().filter(|_| silent) {
                    view.status.stage = Stage::Bootstrapping { seed: *seed };
                }
            }
            Self::SizeAsSeen => {
                let reachable = observed
                    .member_list()
                    .map(|member_list| member_list.voters().filter(|(_, member)| member.is_reachable()).count());
                view.desired.replicas = reachable.map_or(view.desired.replicas, |reachable| reachable.max(1) as u32);
            }
            Self::DiskMadeAgain => {
                if let Some((step, guard)) = recreate_disk(observed) {
                    let guards = vec![guard, Guard::Status(observed.status.version)];
                    return Plan::Act(Box::new(PlannedStep { step, reason: "its disk is lost".to_owned(), guards }));
                }
            }
            Self::EndedPodsIgnored => {
                let ended = view.pods.values_mut().filter(|pod| matches!(pod.state, PodState::Ended { .. }));
                ended.for_each(|pod| pod.state = PodState::Waiting);
            }
            Self::ReadinessIgnored => view.pods.values_mut().for_each(|pod| pod.ready_since_s = Some(pod.since_s)),
            Self::PlacementIgnored => {
                view.pods.values_mut().for_each(|pod| pod.location = None);
                view.disks.values_mut().for_each(|disk| disk.location = None);
            }
            Self::PromotedAlone => view.pods.values_mut().for_each(|pod| pod.max_learners = 1),
            Self::LateCallsIgnored => view.pods.values_mut().for_each(|pod| pod.since_s = 0),
            Self::DiskNotKept => view.desired.when_scaled = Retention::Delete,
            Self::NoQuorumAsked => {
                if let Cluster::HasLeader(member_list) = &mut view.cluster {
                    member_list.members.values_mut().for_each(|member| (member.stop, member.remove) = (Ok(()), Ok(())));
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
                    *mode = Mode::Bootstrap;
                }
                Plan::Act(planned)
            }
            Plan::Act(mut planned) if self == Self::SeedNotKept => {
                if let Step::CreateKeptDisk { serial, bytes } = planned.step {
                    planned.step = Step::CreateDisk { serial, bytes, read_replica: false, seed: false };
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
            Self::OldStatus => matches!(guard, Guard::Status(_)) && !guard.is_enforced_by(step),
            Self::NoQuorumAsked => matches!(guard, Guard::MayStop(_) | Guard::MayRemove(_)),
            _ => false,
        }
    }
}

/// Replaces the Pod, claim and disk of a started member in turn.
fn recreate_disk(observed: &Observed) -> Option<(Step, Guard)> {
    let members = observed.member_list()?.members.values().filter(|member| member.started);
    let has_disk = |serial: &Serial| observed.disks.get(serial).is_some_and(|disk| disk.state == DiskState::Intact);
    let serial = members.filter_map(|member| member.serial).find(|serial| !has_disk(serial))?;
    let create = (Step::CreateDisk { serial, bytes: 1, read_replica: false, seed: false }, Guard::Unused(serial));
    let delete = observed.disks.get(&serial).map(|disk| (Step::DeleteDisk { serial }, Guard::Disk(serial, disk.stamp)));
    let stop =
        observed.pods.get(&serial).map(|pod| (Step::DeletePod { serial, force: false }, Guard::Pod(serial, pod.stamp)));
    Some(stop.or(delete).unwrap_or(create))
}
