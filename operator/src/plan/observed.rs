//! The planner's input: the desired state, the Kubernetes objects and the members' responses. Members are keyed by
//! serial or ID, never by list position.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::placement::Exclusions;

/// A member's sequence number, which names its Pod, disk and host. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Serial(pub u32);

/// A member's ID. The cluster assigns it and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

/// Identifies one version of a Kubernetes object. Recreating the object changes `uid`, and every update changes
/// `version` (`resourceVersion`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    pub uid: u128,
    pub version: u64,
}

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member {}", self.0)
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lead(serial) => write!(f, "transferring leadership to {serial}"),
            Self::Restart(old) if old.is_empty() => write!(f, "waiting for the last restarted member to rejoin"),
            Self::Restart(old) => write!(f, "Pods left to restart: {}", old.len()),
            Self::Replace(serial) => write!(f, "replacing {serial}"),
            Self::Compact(revision) => write!(f, "compacting history before revision {revision}"),
        }
    }
}

/// One observation of a cluster. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Observed {
    pub now_s: u64,
    pub desired: Desired,
    pub status: Status,
    pub disks: BTreeMap<Serial, Disk>,
    pub pods: BTreeMap<Serial, Pod>,
    pub cluster: Cluster,
    /// The nodes that members are allowed on. Empty if they are unknown, as without permission to list nodes.
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    pub location: Location,
    /// The node accepts new Pods: it is ready and not cordoned.
    pub open: bool,
}

/// The name of a node, and its zone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Location {
    pub node: String,
    pub zone: Option<String>,
}

/// The desired state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Desired {
    pub lifecycle: Lifecycle,
    /// The number of voters.
    pub replicas: u32,
    pub read_replicas: u32,
    /// Hash of the settings whose change requires a new Pod. It excludes the operator's version, so that operator
    /// upgrades restart no cluster.
    pub template: u64,
    /// Hash of a Pod's CPU and memory. It is separate because existing Pods record it separately.
    pub resources_hash: u64,
    /// Whether members may move to this template and these resources now.
    pub rollout: Rollout,
    /// Whether to finalize the upgrade to this template's version.
    pub finalize: bool,
    pub disk_bytes: u64,
    /// Retention policy for the disk of a removed member.
    pub when_scaled: Retention,
    /// Retention policy for all disks when the resource is deleted.
    pub when_deleted: Retention,
    /// Whether members that are lost may be replaced.
    pub repair: bool,
    /// A member that is unreachable for longer counts as lost. This exceeds the time that any operator call can be in
    /// flight, so an abandoned call cannot take effect later.
    pub lost_after_s: u64,
    /// How long the other members must have been ready before the next restart.
    pub min_ready_s: u64,
    pub recovery: Option<Recovery>,
    pub restore: Option<RestoreRequest>,
    /// The running requests, oldest first.
    pub requests: Vec<Request>,
}

impl Desired {
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision { template: self.template, resources_hash: self.resources_hash }
    }
}

/// Identifies the settings of a member's Pod, by the hashes of [`Desired`]. It is unrelated to the revisions of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Revision {
    pub template: u64,
    pub resources_hash: u64,
}

/// The members that a rollout has moved from the last Pod settings that worked ([`Status::working`]) to the settings
/// `to`. This record applies only while `to` is the desired revision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Moved {
    pub to: Revision,
    pub members: BTreeSet<Serial>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lifecycle {
    Running,
    /// The operator makes no changes.
    Paused,
    /// Pods are deleted and disks are kept.
    Hibernating,
    /// The resource is being deleted.
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Rollout {
    Now,
    /// Waiting for the described event, such as a maintenance window, other clusters or an approval.
    Held(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retention {
    Retain,
    Delete,
}

/// A request to create a new cluster from one member's data, losing the writes that this member lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Recovery {
    /// The request's UID, which ensures that it runs only once.
    pub request: u128,
    pub survivor: Serial,
}

/// A request to replace the cluster's data with a backup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RestoreRequest {
    /// The request's UID, which ensures that it runs only once.
    pub request: u128,
    pub replaces: ClusterId,
    /// The least time between the last old member and the first new one, if the user gave one.
    pub min_wait_s: Option<u64>,
    /// The longest TTL of a lock's holder, if the leader was asked and has answered.
    pub lock_ttl_s: Option<u64>,
    pub is_approved: bool,
    /// Why the restore has failed, or its data must not serve.
    pub objection: Option<String>,
}

/// A restore in progress, which replaces the cluster `old` with one that starts from the member `seed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Restoring {
    pub request: u128,
    pub old: ClusterId,
    pub seed: Serial,
    pub phase: RestorePhase,
    /// When the phase began.
    pub since_s: u64,
    /// The time between the last old member and the first new one. It is known from [`RestorePhase::Prepared`] on.
    pub wait_s: u64,
    /// The restore has interrupted other work, whose calls may still be in flight.
    pub interrupted: bool,
}

/// The phase of a restore. The status stores these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
pub enum RestorePhase {
    Preparing,
    Prepared,
    Stopping,
    Waiting,
    Starting,
    Cancelling,
}

impl RestorePhase {
    /// Returns whether the restore can still be cancelled, and therefore needs its request.
    #[must_use]
    pub const fn can_be_cancelled(self) -> bool {
        matches!(self, Self::Preparing | Self::Prepared)
    }
}

/// How a restore has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RestoreResult {
    pub request: u128,
    /// `None` if it has succeeded.
    pub failure: Option<String>,
}

/// A one-off operation other than a recovery or restore. Its result is observable, so its progress is not recorded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    Lead(Serial),
    /// Restart these members, whose Pods predate the request.
    Restart(BTreeSet<Serial>),
    /// Replace this member with a new one.
    Replace(Serial),
    /// Discard history before this revision.
    Compact(i64),
}

/// The operator's only persistent state, written to the resource's status before acting.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// The resource version, which blocks writes and steps based on a stale read.
    pub version: u64,
    pub next_serial: Serial,
    pub stage: Stage,
    /// When a member was last replaced only because it was unreachable. Such replacements are rate-limited.
    pub suspected_s: Option<u64>,
    /// When a learner was last removed because it was slow or found no node. Further attempts are rate-limited.
    pub failed_join_s: Option<u64>,
    /// The UID of the last completed recovery.
    pub recovered: Option<u128>,
    pub last_restore: Option<RestoreResult>,
    /// The last revision on which all voters were ready.
    pub working: Option<Revision>,
    pub moved: Option<Moved>,
    /// The voter that the current operation replaces, if its Pod must not be recreated although its claim exists.
    pub lost_voter: Option<Serial>,
}

impl Status {
    /// The status of a resource that no operator has acted on.
    #[must_use]
    pub fn new(version: u64) -> Self {
        Self {
            version,
            next_serial: Serial(0),
            stage: Stage::New,
            suspected_s: None,
            failed_join_s: None,
            recovered: None,
            last_restore: None,
            working: None,
            moved: None,
            lost_voter: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Stage {
    /// No cluster has been bootstrapped yet.
    New,
    /// The first member, `seed`, may bootstrap a cluster. No other stage allows that.
    Bootstrapping { seed: Serial },
    /// The survivor's data directory is being converted from cluster `lost` into a new cluster. `recreated` is set once
    /// that is done.
    Recovering { recovery: Recovery, lost: ClusterId, recreated: bool },
    /// A backup is replacing the cluster's data.
    Restoring(Restoring),
    /// The cluster exists and is never bootstrapped again, even if its data is lost.
    Running { cluster: ClusterId, operation: Option<Operation> },
}

impl Stage {
    /// Returns whether the recorded cluster is meant to serve clients.
    #[must_use]
    pub fn serves_clients(&self) -> bool {
        match self {
            Self::Running { .. } => true,
            Self::Restoring(Restoring { phase, .. }) => phase.can_be_cancelled() || *phase == RestorePhase::Cancelling,
            Self::New | Self::Bootstrapping { .. } | Self::Recovering { .. } => false,
        }
    }
}

/// The member operation in progress. Only one runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Operation {
    pub since_s: u64,
    pub kind: OperationKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OperationKind {
    /// Add a member, which replaces the voter `replaces` if that is set.
    Add {
        serial: Serial,
        replaces: Option<MemberId>,
    },
    Remove {
        member: MemberId,
    },
    /// Replace this exact version of the Pod, keeping its disk.
    Restart {
        serial: Serial,
        pod: Stamp,
    },
    /// Wait, because a call of an abandoned operation may still be in flight.
    Quiet,
}

/// A member's `PersistentVolumeClaim`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Disk {
    pub stamp: Stamp,
    /// The member that has run on the disk, from its label. No other member will use it.
    pub member: Option<MemberId>,
    /// The cluster of that member. Old claims lack this label.
    pub cluster: Option<ClusterId>,
    /// The requested size. The provisioner is responsible for growing the file system.
    pub bytes: u64,
    /// The disk is labelled as retained, and no member runs on it.
    pub retained: bool,
    /// The disk was created for a read replica.
    pub read_replica: bool,
    /// The disk was created for a seed, whose cluster has not been recorded.
    pub seed: bool,
    /// The disk is such a seed's, and was created for another `bootstrap` than the resource has.
    pub other_bootstrap: bool,
    /// The disk is such a seed's and has no volume, so a new resource may delete it.
    pub disposable: bool,
    pub state: DiskState,
    /// Where the member last ran. The Pod of a member whose node is drained does not tell.
    pub location: Option<Location>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DiskState {
    Intact,
    /// The underlying volume is permanently gone.
    Lost,
    /// The claim is being deleted.
    Leaving,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pod {
    pub stamp: Stamp,
    pub mode: Mode,
    pub template: u64,
    /// Hash of the Pod's resources, or `None` if they are unknown.
    pub resources_hash: Option<u64>,
    pub state: PodState,
    /// When the Pod entered this state.
    pub since_s: u64,
    /// Since when the Pod has been ready. Services route only to ready Pods.
    pub ready_since_s: Option<u64>,
    /// Kubernetes reports why the Pod or one of its containers cannot run.
    pub failing: bool,
    /// The Pod keeps clients out until authentication is on, which is no longer needed.
    pub needless_auth_guard: bool,
    /// The node is deleted or marked out of service, so the Pod is no longer running.
    pub node_gone: bool,
    /// `None` if the Pod is not scheduled, or its node was deleted.
    pub location: Option<Location>,
    /// The required exclusions with which the Pod was created.
    pub exclusions: Option<Box<Exclusions>>,
    /// How many learners the server admits while it leads.
    pub max_learners: u32,
}

impl Pod {
    #[must_use]
    pub fn has(&self, revision: Revision) -> bool {
        self.template == revision.template && self.resources_hash == Some(revision.resources_hash)
    }
}

/// The server's start mode. It is fixed in the Pod's arguments, so it also applies to every restart by the kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Bootstraps a cluster if the disk is empty, and resumes otherwise. The Pod gets no client traffic, and is
    /// replaced as soon as the cluster ID is known. Each Pod has a random token, so a second bootstrap caused by a
    /// delayed call is detected by its different cluster ID.
    Bootstrap,
    /// Obtains its identity from the cluster if the disk is empty. It is rejected if the ID has run on another disk.
    Join,
    /// Rejects an empty disk and, if the ID is known, another member's disk.
    Resume(Option<MemberId>),
    /// Converts the disk's data into a new cluster, then exits.
    Recover,
    /// Restores a backup onto an empty disk, then exits.
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PodState {
    /// No container is running: the Pod is unscheduled, lacks its image, or is crash-looping.
    Waiting,
    Running,
    /// A recovery or restore Pod that finished its work.
    Done,
    /// Any other Pod in phase `Failed` or `Succeeded`, for example after an eviction or a node shutdown. The kubelet never
    /// restarts it, and it says nothing about the disk.
    Ended {
        /// Its predecessors ended too, so it is not recreated yet.
        backing_off: bool,
    },
    /// The server reports that the disk does not hold its member's data, or a restore or recovery failed. A restart
    /// will not help.
    Rejected,
    /// The Pod is being deleted, and may still be running.
    Leaving,
}

/// The cluster's state as reported by its members.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Cluster {
    /// No leader responds. The membership is unknown, not empty.
    Silent { since_s: u64 },
    /// No leader responds, but there may be one: the operator cannot log in to a member.
    Unverified { since_s: u64, cause: String },
    /// No leader has responded for a long time, but there may be one, because a Pod is ready.
    Unreachable { since_s: u64, cause: String },
    /// Members of different clusters respond.
    Split(Vec<ClusterId>),
    /// The membership, from a leader that has just confirmed its leadership.
    HasLeader(MemberList),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MemberList {
    pub cluster: ClusterId,
    pub leader: MemberId,
    pub db_bytes: u64,
    /// The newest revision of the keys. `compacted` is the oldest readable one.
    pub revision: i64,
    pub compacted: i64,
    /// All voters support a feature level that the cluster does not use yet.
    pub finalizable: bool,
    pub members: BTreeMap<MemberId, ListedMember>,
}

/// A member, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ListedMember {
    /// Derived from the host name. `None` if the operator did not add the member.
    pub serial: Option<Serial>,
    pub voter: bool,
    /// A learner that serves clients and is never promoted.
    pub read_replica: bool,
    /// The member has started at least once, so a disk holds its ID.
    pub started: bool,
    /// When the member became unreachable.
    pub silent_since_s: Option<u64>,
    /// The number of log entries that the member lacks.
    pub lag: u64,
    /// The learner has caught up enough to be promoted.
    pub ready: bool,
    /// Its data differs from the others' (the alarm CORRUPT).
    pub corrupt: bool,
    /// The leader's responses to `CanStop` and `CanRemove`, with the reason for a rejection.
    pub stop: Result<(), QuorumRisk>,
    pub remove: Result<(), QuorumRisk>,
}

/// Why the quorum may need a member, which therefore cannot be stopped or removed now.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{0}")]
pub struct QuorumRisk(pub String);

impl ListedMember {
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.silent_since_s.is_none()
    }
}

impl MemberList {
    #[must_use]
    pub fn find(&self, serial: Serial) -> Option<(MemberId, &ListedMember)> {
        self.members.iter().find(|(_, member)| member.serial == Some(serial)).map(|(id, member)| (*id, member))
    }

    pub fn voters(&self) -> impl Iterator<Item = (MemberId, &ListedMember)> {
        self.members.iter().filter(|(_, member)| member.voter).map(|(id, member)| (*id, member))
    }

    /// Checks whether a member may be stopped temporarily. A sole voter always may, because waiting cannot avoid the
    /// outage.
    ///
    /// # Errors
    /// Returns the reason why it may not.
    pub fn may_stop(&self, id: MemberId) -> Result<(), QuorumRisk> {
        let Some(member) = self.members.get(&id) else { return Ok(()) };
        let is_sole_voter = self.voters().all(|(voter, _)| voter == id);
        if is_sole_voter { Ok(()) } else { member.stop.clone() }
    }

    /// # Errors
    /// Returns the reason why the member may not be removed.
    pub fn may_remove(&self, id: MemberId) -> Result<(), QuorumRisk> {
        self.members.get(&id).map_or(Ok(()), |member| member.remove.clone())
    }
}

impl Observed {
    /// Returns the membership, if a leader responded.
    #[must_use]
    pub fn member_list(&self) -> Option<&MemberList> {
        if let Cluster::HasLeader(member_list) = &self.cluster { Some(member_list) } else { None }
    }

    /// Returns whether the Pod has been ready for `min_ready_s`.
    pub(super) fn has_met_min_ready_seconds(&self, pod: &Pod) -> bool {
        pod.state == PodState::Running
            && pod.ready_since_s.is_some_and(|since_s| self.has_passed(since_s, self.desired.min_ready_s))
    }

    /// Returns whether a requested restart of this member is pending.
    pub(super) fn should_restart(&self, serial: Serial) -> bool {
        self.desired.requests.iter().any(|request| matches!(request, Request::Restart(old) if old.contains(&serial)))
    }

    /// Returns whether the member's claim was deleted. Its data then lasts only as long as its Pod.
    pub(super) fn is_disk_leaving(&self, serial: Serial) -> bool {
        self.disks.get(&serial).is_some_and(|disk| disk.state == DiskState::Leaving)
    }

    /// Returns whether the member's server is not running, and waiting is unlikely to help.
    pub(super) fn is_stuck(&self, serial: Serial) -> bool {
        self.pods.get(&serial).is_some_and(|pod| match pod.state {
            PodState::Rejected | PodState::Ended { backing_off: true } => true,
            PodState::Waiting => pod.failing || self.has_passed(pod.since_s, self.desired.lost_after_s),
            _ => false,
        })
    }

    pub(super) fn has_passed(&self, since_s: u64, seconds: u64) -> bool {
        self.now_s.saturating_sub(since_s) >= seconds
    }
}
