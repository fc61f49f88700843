//! What the planner is told: what is asked for, what Kubernetes holds, and what the members say. Everything is keyed by the
//! serial or the id of a member, never by its place in a list.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// Counts the members that a cluster ever had. Pod, disk and host name of a member are named by it, and it is never given
/// to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Serial(pub u32);

/// Under which a member counts in its cluster; the cluster gives it out, and never twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

/// One state of one object of Kubernetes: another object of the same name has another `uid`, and each change gives another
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

/// One look at everything. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Observed {
    pub now_s: u64,
    pub wanted: Wanted,
    pub status: Status,
    pub disks: BTreeMap<Serial, Disk>,
    pub pods: BTreeMap<Serial, Pod>,
    pub cluster: Cluster,
}

/// What the resource asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Wanted {
    pub life: Life,
    pub replicas: u32,
    /// Hash of all that a Pod is made of and that takes a new Pod to change. The operator's own version is no part of it, or
    /// each upgrade of the operator would restart every cluster.
    pub template: u64,
    /// Hash of the processor and memory that a Pod is given, which those that run can be given in place.
    pub room: u64,
    /// Whether Pods that run may be exchanged for the sake of their template now.
    pub rollout: Rollout,
    pub disk_bytes: u64,
    /// What becomes of the disk of a member that has left.
    pub when_scaled: Retention,
    /// What becomes of all disks when the resource is deleted.
    pub when_deleted: Retention,
    /// Whether members that are lost may be replaced.
    pub repair: bool,
    /// Who is silent for longer is lost. Longer than any call of an operator can be under way, so that nothing is given up
    /// which may still happen.
    pub patience_s: u64,
    /// For how long the others must have run before the next one is restarted.
    pub min_ready_s: u64,
    pub recovery: Option<Recovery>,
    /// Those that have begun and are not over, the oldest first.
    pub requests: Vec<Request>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Life {
    Running,
    /// Nothing is touched.
    Paused,
    /// Disks without Pods.
    Hibernating,
    /// The resource is being deleted.
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Rollout {
    Now,
    /// Until what, in words: a maintenance window, the clusters before it, a person.
    Held(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retention {
    Retain,
    Delete,
}

/// Somebody asks for a new cluster out of what one member holds, and accepts that what only the others had is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Recovery {
    /// The uid of the request: each is carried out once.
    pub request: u128,
    pub survivor: Serial,
}

/// Something else that people want done once. Each asks for what can be seen, so nothing is noted of what was done for it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    Lead(Serial),
    /// New Pods for these: those who were meant and whose Pods are still those of before.
    Restart(BTreeSet<Serial>),
    /// Another member takes its place.
    Replace(Serial),
    /// No revision before this one can be read afterwards.
    Compact(i64),
}

/// What operators note, in the status of the cluster's resource, before they act. The only memory that they have.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// Of the whole resource, so that whoever read an older one can neither note anything nor act by it.
    pub version: u64,
    pub next_serial: Serial,
    pub stage: Stage,
    /// When a member was last given up on suspicion.
    pub suspected_s: Option<u64>,
    /// The last recovery that was carried out.
    pub recovered: Option<u128>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Stage {
    /// There is no cluster and never was one.
    New,
    /// The seed may begin a cluster. This is the only stage in which anybody may.
    Founding { seed: Serial },
    /// The survivor's folder is being made into a new cluster; `remade` once that is done. `lost` is the one that it was of.
    Recovering { recovery: Recovery, lost: ClusterId, remade: bool },
    /// There is a cluster, and whatever is missing is missing: it is never begun again.
    Running { cluster: ClusterId, operation: Option<Operation> },
}

/// What is under way with a member; one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Operation {
    pub since_s: u64,
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A new member comes; with `instead_of` it takes that one's vote.
    Add {
        serial: Serial,
        instead_of: Option<MemberId>,
    },
    Remove {
        member: MemberId,
    },
    /// This Pod, in this state, is exchanged for a new one on the same disk.
    Restart {
        serial: Serial,
        pod: Stamp,
    },
    /// Nothing. An operation was given up, and a call of it may still be under way.
    Quiet,
}

/// A claim of a disk (PersistentVolumeClaim).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Disk {
    pub stamp: Stamp,
    /// Which member has run on it, as its label says. Nobody else ever will.
    pub member: Option<MemberId>,
    /// The cluster of that member. Older operators did not record it.
    pub cluster: Option<ClusterId>,
    /// Asked for; that the file system has grown is the provisioner's affair.
    pub bytes: u64,
    /// Its label says that it is kept for people, and no member runs on it.
    pub kept: bool,
    pub state: DiskState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DiskState {
    Sound,
    /// What it claimed is gone for good.
    Lost,
    /// It is being deleted.
    Leaving,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pod {
    pub stamp: Stamp,
    pub mode: Mode,
    pub template: u64,
    /// None: Kubernetes cannot give it other ones in place.
    pub room: Option<u64>,
    pub state: PodState,
    /// Since when it is in this state.
    pub since_s: u64,
    /// Its node is deleted, or marked as out of service: nothing runs there any more.
    pub node_gone: bool,
    pub zone: String,
}

/// How the server in a Pod starts. It stands in the Pod's arguments, which last as long as the Pod and are good for every
/// restart that the kubelet makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Begins a cluster if the disk is empty, and goes on with what is on it otherwise. Clients are not let in there, and the
    /// Pod is exchanged as soon as the cluster is known. The token is drawn for each Pod that is made, so that a cluster that
    /// another one begins, made by a call that came late, has another id and is found out.
    Found,
    /// Asks the cluster who it is if the disk is empty, and is refused if the id has run on another disk.
    Join,
    /// Refuses an empty disk, and one of another member if that is known.
    Resume(Option<MemberId>),
    /// Makes a new cluster out of what the disk holds, and ends.
    Recover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PodState {
    /// No container runs: no node, no image, or a crash after another.
    Waiting,
    Running,
    /// A recovery Pod that finished its work.
    Done,
    /// Any other Pod in phase `Failed` or `Succeeded`, for example after an eviction or a node shutdown. The kubelet never
    /// restarts it, and it says nothing about the disk.
    Ended {
        /// Its predecessors ended too, so it is not recreated yet.
        backing_off: bool,
    },
    /// It ended because of what is on its disk, or is not (exit code 78): no restart will help.
    Refused,
    /// It is being deleted, and may run until that is done.
    Leaving,
}

/// What the members say of themselves.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Cluster {
    /// Nobody answers for a majority. Which members there are is not known, which does not mean that there are none.
    Silent { since_s: u64 },
    /// Members of different clusters answer.
    Split(Vec<ClusterId>),
    /// A leader that has just proven itself says who belongs to it.
    Led(Roster),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Roster {
    pub cluster: ClusterId,
    pub leader: MemberId,
    pub db_bytes: u64,
    /// The newest one, and the oldest that can still be read.
    pub revision: i64,
    pub compacted: i64,
    pub members: BTreeMap<MemberId, Listed>,
}

/// A member, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Listed {
    /// By its host name; none if it is not one of the operator's.
    pub serial: Option<Serial>,
    pub voter: bool,
    /// It has run: a disk has its id.
    pub started: bool,
    /// Since when it was not heard of.
    pub silent_since_s: Option<u64>,
    /// Entries of the log that it lacks.
    pub lag: u64,
    /// A learner that has enough of the log to vote.
    pub ready: bool,
    /// Its data differs from the others' (the alarm CORRUPT).
    pub corrupt: bool,
    /// The leader's answer to `CanStop` and `CanRemove`: why not, if not.
    pub stop: Result<(), String>,
    pub remove: Result<(), String>,
}

impl Listed {
    #[must_use]
    pub fn is_heard(&self) -> bool {
        self.silent_since_s.is_none()
    }
}

impl Roster {
    #[must_use]
    pub fn find(&self, serial: Serial) -> Option<(MemberId, &Listed)> {
        self.members.iter().find(|(_, member)| member.serial == Some(serial)).map(|(id, member)| (*id, member))
    }

    pub fn voters(&self) -> impl Iterator<Item = (MemberId, &Listed)> {
        self.members.iter().filter(|(_, member)| member.voter).map(|(id, member)| (*id, member))
    }

    /// Whether a member may be stopped for a while. The only voter may: nobody else could serve meanwhile, whenever it is.
    ///
    /// # Errors
    /// Why not, in words.
    pub fn may_stop(&self, id: MemberId) -> Result<(), String> {
        let alone = self.voters().all(|(voter, _)| voter == id);
        self.members.get(&id).map_or(Ok(()), |member| if alone { Ok(()) } else { member.stop.clone() })
    }

    /// # Errors
    /// Why it may not be removed, in words.
    pub fn may_remove(&self, id: MemberId) -> Result<(), String> {
        self.members.get(&id).map_or(Ok(()), |member| member.remove.clone())
    }
}

impl Observed {
    /// If a leader answers.
    #[must_use]
    pub fn roster(&self) -> Option<&Roster> {
        if let Cluster::Led(roster) = &self.cluster { Some(roster) } else { None }
    }

    /// Another Pod would be made by now.
    pub(super) fn is_of_before(&self, pod: &Pod) -> bool {
        pod.template != self.wanted.template || pod.room != Some(self.wanted.room)
    }

    /// Somebody asked for a new Pod, and it still has the old one.
    pub(super) fn is_to_restart(&self, serial: Serial) -> bool {
        self.wanted.requests.iter().any(|request| matches!(request, Request::Restart(old) if old.contains(&serial)))
    }

    pub(super) fn has_passed(&self, since_s: u64, seconds: u64) -> bool {
        self.now_s.saturating_sub(since_s) >= seconds
    }
}
