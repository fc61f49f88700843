//! The planner's output: one step and its preconditions.
//!
//! A *serial* is a member's sequence number, which names its Pod and its *disk* (a PersistentVolumeClaim).

use super::observed::{
    ClusterId, DiskState, MemberId, Mode, Observed, PodState, Request, Retention, Serial, Stage, Stamp, Status,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Plan {
    Act(Box<PlannedStep>),
    /// Waiting for the described event. Any observed change runs the planner again.
    Wait(String),
    /// Manual intervention is required.
    Blocked(Blocked),
    /// The cluster matches its spec.
    Settled,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PlannedStep {
    pub step: Step,
    /// A human-readable reason.
    pub reason: String,
    pub guards: Vec<Guard>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Blocked {
    pub reason: Reason,
    pub message: String,
    pub remedy: String,
}

/// The reason of a condition in the resource's status. The names are API: `docs/operator.md` has a runbook for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    NoReplicas,
    /// Disks of an earlier cluster exist and cannot be adopted.
    DisksOfBefore,
    /// Hibernation would destroy the data on deleted claims.
    DisksDeleted,
    BootstrapFailed,
    /// The first member of a new or recovered cluster is not its only voter.
    NotAlone,
    SplitBrain,
    QuorumLost,
    /// The operator cannot log in, so it cannot tell whether the cluster has a quorum.
    Unverified,
    /// A Pod is ready, but no leader responds to the operator.
    Unreachable,
    NoSuchSurvivor,
    RecoveryFailed,
    /// The old members are stopped, and the restored one cannot start.
    RestoreFailed,
    RepairDisabled,
    PodsDoNotStart,
    UnknownMember,
}

impl Reason {
    pub const ALL: [Self; 15] = [
        Self::NoReplicas,
        Self::DisksOfBefore,
        Self::DisksDeleted,
        Self::BootstrapFailed,
        Self::NotAlone,
        Self::SplitBrain,
        Self::QuorumLost,
        Self::Unverified,
        Self::Unreachable,
        Self::NoSuchSurvivor,
        Self::RecoveryFailed,
        Self::RestoreFailed,
        Self::RepairDisabled,
        Self::PodsDoNotStart,
        Self::UnknownMember,
    ];

    /// Returns the condition that this reason affects.
    #[must_use]
    pub const fn condition(self) -> &'static str {
        match self {
            Self::DisksOfBefore | Self::DisksDeleted => "StorageReady",
            Self::NotAlone | Self::SplitBrain => "ClusterIDConsistent",
            Self::BootstrapFailed
            | Self::QuorumLost
            | Self::Unverified
            | Self::Unreachable
            | Self::NoSuchSurvivor
            | Self::RecoveryFailed
            | Self::RestoreFailed => "Available",
            Self::NoReplicas | Self::PodsDoNotStart => "Progressing",
            Self::RepairDisabled => "Degraded",
            Self::UnknownMember => "MembersReady",
        }
    }
}

/// One write, to Kubernetes or to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::large_enum_variant, reason = "a reconcile pass makes only one step")]
pub enum Step {
    /// Writes the status, provided the resource version is unchanged.
    WriteStatus(Status),
    /// Like all create steps, fails if the name exists.
    CreateDisk {
        serial: Serial,
        bytes: u64,
        read_replica: bool,
        /// Labels the disk as a seed's until [`Step::MarkDisk`].
        seed: bool,
    },
    /// Creates a disk that is labelled as retained, so that no server starts on it.
    CreateKeptDisk {
        serial: Serial,
        bytes: u64,
    },
    /// Labels the disk with the member that runs on it, and records where its Pod runs.
    MarkDisk {
        serial: Serial,
        cluster: ClusterId,
        member: MemberId,
    },
    GrowDisk {
        serial: Serial,
        bytes: u64,
    },
    /// Labels the disk as retained.
    KeepDisk {
        serial: Serial,
    },
    /// Removes that label.
    ActivateDisk {
        serial: Serial,
    },
    DeleteDisk {
        serial: Serial,
    },
    /// Creates a Pod with the revision of [`Observed::revision_for`].
    CreatePod {
        serial: Serial,
        mode: Mode,
    },
    /// Deletes the Pod. `force` skips waiting for its node, which is gone.
    DeletePod {
        serial: Serial,
        force: bool,
    },
    AddLearner {
        serial: Serial,
    },
    AddReadReplica {
        serial: Serial,
    },
    Promote {
        member: MemberId,
    },
    /// The learner takes the voter's place in one step.
    Replace {
        old: MemberId,
        new: MemberId,
    },
    RemoveMember {
        member: MemberId,
    },
    MoveLeader {
        to: MemberId,
    },
    /// Discards all history before this revision.
    Compact {
        revision: i64,
    },
    /// Raises the cluster's feature level, after which its members cannot return to an earlier version.
    FinalizeUpgrade,
}

/// A precondition that must still hold when the step executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Guard {
    /// The resource has this version, so neither its spec nor its status has changed.
    Status(u64),
    /// The disk still has this UID and resource version.
    Disk(Serial, Stamp),
    /// The Pod still has this UID and resource version.
    Pod(Serial, Stamp),
    /// The cluster has a leader, and this serial is not in the membership.
    Unlisted(Serial),
    /// There is no disk and no Pod of this serial.
    Unused(Serial),
    /// There is no other Pod of this cluster.
    OnlyPod(Serial),
    /// The Pod's node is gone, so the Pod is no longer running.
    NodeGone(Serial),
    /// The cluster can do without this member for a while (`MemberList::may_stop`).
    MayStop(MemberId),
    /// The cluster can do without this member permanently (`MemberList::may_remove`).
    MayRemove(MemberId),
    /// The leadership request is still open. A finished request must not be repeated if the member loses leadership
    /// again.
    LeadershipRequested(Serial),
}

impl Guard {
    /// Checks the precondition against `live`, which must come from the API server and the leader, not from a cache. If
    /// no leader responded, `live` has no member list, and no precondition on the membership holds.
    #[must_use]
    pub fn holds(&self, live: &Observed) -> bool {
        match *self {
            Self::Status(version) => live.status.version == version,
            Self::Disk(serial, stamp) => live.disks.get(&serial).is_some_and(|disk| disk.stamp == stamp),
            Self::Pod(serial, stamp) => live.pods.get(&serial).is_some_and(|pod| pod.stamp == stamp),
            Self::Unlisted(serial) => live.member_list().is_some_and(|member_list| member_list.find(serial).is_none()),
            Self::Unused(serial) => !live.disks.contains_key(&serial) && !live.pods.contains_key(&serial),
            Self::OnlyPod(serial) => live.pods.keys().all(|other| *other == serial),
            Self::NodeGone(serial) => live.pods.get(&serial).is_some_and(|pod| pod.node_gone),
            Self::MayStop(id) => live.member_list().is_some_and(|member_list| member_list.may_stop(id).is_ok()),
            Self::MayRemove(id) => live.member_list().is_some_and(|member_list| member_list.may_remove(id).is_ok()),
            Self::LeadershipRequested(serial) => live.desired.requests.contains(&Request::Lead(serial)),
        }
    }

    /// Returns whether the API server enforces the precondition as part of the step's write, however late that arrives.
    /// The operator can check the other preconditions only just before it sends the write.
    #[must_use]
    pub fn is_enforced_by(&self, step: &Step) -> bool {
        match self {
            Self::Status(_) => matches!(step, Step::WriteStatus(_)),
            Self::Disk(..) | Self::Pod(..) => true,
            _ => false,
        }
    }
}

impl Plan {
    pub(super) fn act(step: Step, reason: impl Into<String>) -> Self {
        Self::Act(Box::new(PlannedStep { step, reason: reason.into(), guards: Vec::new() }))
    }

    pub(super) fn wait(description: impl Into<String>) -> Self {
        Self::Wait(description.into())
    }

    pub(super) fn blocked(reason: Reason, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::Blocked(Blocked { reason, message: message.into(), remedy: remedy.into() })
    }

    /// Adds a precondition to a step. Other plans are returned unchanged.
    pub(super) fn only_if(mut self, guard: Guard) -> Self {
        if let Self::Act(act) = &mut self {
            act.guards.push(guard);
        }
        self
    }
}

/// Steps shared by several rules, each with its mandatory preconditions.
impl Observed {
    /// Deletes a Pod. Returns `None` if it is already terminating and its node may still respond.
    pub(super) fn delete_pod(&self, serial: Serial, reason: impl Into<String>) -> Option<Plan> {
        let pod = self.pods.get(&serial)?;
        let force = pod.state == PodState::Leaving;
        let delete = Plan::act(Step::DeletePod { serial, force }, reason).only_if(Guard::Pod(serial, pod.stamp));
        if !force {
            return Some(delete);
        }
        // A terminating Pod may still run, so it is deleted by force only when its node is gone.
        pod.node_gone.then(|| delete.only_if(Guard::NodeGone(serial)))
    }

    /// Applies `retention` to an unused disk. Returns `None` if that is done or in progress.
    pub(super) fn release_disk(&self, serial: Serial, retention: Retention, reason: impl Into<String>) -> Option<Plan> {
        let disk = self.disks.get(&serial).filter(|disk| !disk.retained && disk.state != DiskState::Leaving)?;
        let step = match retention {
            Retention::Retain => Step::KeepDisk { serial },
            Retention::Delete => Step::DeleteDisk { serial },
        };
        Some(Plan::act(step, reason).only_if(Guard::Disk(serial, disk.stamp)))
    }

    /// Labels the disk with its member and location, unless those are already correct.
    pub(super) fn label_disk(&self, serial: Serial, member: MemberId) -> Option<Plan> {
        let cluster = self.member_list()?.cluster;
        let disk = self.disks.get(&serial)?;
        let has_identity = (disk.cluster, disk.member) == (Some(cluster), Some(member));
        // A late call of an abandoned restore can label the disk of a member that runs again. It would get no new Pod.
        if has_identity && disk.retained {
            let plan =
                Plan::act(Step::ActivateDisk { serial }, format!("activating the disk of {serial}, which is in use"));
            return Some(plan.only_if(Guard::Disk(serial, disk.stamp)));
        }
        if has_identity && disk.location.as_ref() == self.location_of(serial) {
            return None;
        }
        let reason = format!("recording the identity and node of {serial} on its disk");
        Some(Plan::act(Step::MarkDisk { serial, cluster, member }, reason).only_if(Guard::Disk(serial, disk.stamp)))
    }

    /// Writes the status with another stage.
    pub(super) fn enter_stage(&self, stage: Stage, reason: impl Into<String>) -> Plan {
        Plan::act(Step::WriteStatus(Status { stage, ..self.status.clone() }), reason)
    }
}
