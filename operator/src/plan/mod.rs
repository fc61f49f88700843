//! The planner: maps an observation of a cluster to one next step and its reason.
//!
//! [`plan`] is pure and deterministic, and its only clock is `now_s`. `observed` defines its input, and `step` its
//! output. For an existing cluster, `running` tries a list of rules in priority order until one applies. The cluster is
//! observed again after each step, so no rule assumes that an earlier step succeeded.
//!
//! A *serial* is the operator's sequence number for a member, and the *seed* is a cluster's first member. A *revision*
//! identifies the settings of a Pod, and the *working revision* is the last one on which all voters were ready.
//!
//! A disk is *labelled* with the member and cluster IDs once its member has run on it. Later Pods on that disk only
//! resume that member, and reject an empty disk.
//!
//! An *operation* (`Operation`) is the planner's own record, in the cluster's status, that it is adding, removing or
//! restarting one member. A user's `ConclaveOperation` resource is a different thing, here called a *request*.
//!
//! # Example
//!
//! A user raises `replicas` of a cluster with the members 0 to 2. Each row is one call of [`plan`].
//!
//! | Observation | Plan |
//! |---|---|
//! | Too few voters, and no operation | [`Step::WriteStatus`] records the operation "add member 3" |
//! | The leader does not list member 3 | [`Step::AddLearner`] |
//! | It has no disk | [`Step::CreateDisk`] |
//! | It has no Pod | [`Step::CreatePod`] |
//! | It runs, and its disk has no label | [`Step::MarkDisk`] |
//! | It lags | [`Plan::Wait`] |
//! | It has caught up | [`Step::Promote`] |
//! | It votes | [`Step::WriteStatus`] ends the operation |
//!
//! An operator that crashes between two rows makes the same observation after its restart, and continues there.
//!
//! # Invariants
//! `tests/model_checker.rs` checks these exhaustively for small clusters, with delayed Pods, disks and calls, stale
//! views and operator crashes.
//!
//! - *A cluster is bootstrapped once.* [`Mode::Bootstrap`] is used only in [`Stage::Bootstrapping`], which is never re-entered.
//!   A Pod in that mode has no peers and serves no clients. It is replaced as soon as the cluster ID is known, because
//!   the kubelet would restart it even on a wiped disk.
//! - *Unreachable does not mean absent.* Without a leader, no member is added, removed or replaced, and no disk is
//!   deleted. Missing Pods are still created, all at once, so that a leader can be elected.
//! - *Quorum is preserved.* Just before a member is stopped or removed, the leader confirms that the quorum does not
//!   need it.
//! - *Voters stay spread.* No replacement lowers the number of node or zone failures that the cluster survives, and
//!   scaling gives no node or zone a majority (`placement`). A voter whose disk is lost or deleted counts as failed.
//! - *A bad change costs at most one voter.* Only the rollout takes a member off the working revision (`trial`), and a
//!   serving Pod is removed only while the others are ready.
//! - *A member never moves to another disk.* A member that lost its disk is replaced under a new serial.
//! - *One [`Operation`] runs at a time, and is recorded before it starts.* If it is abandoned, the planner waits for
//!   [`Desired::lost_after_s`], because a call from a crashed operator may still arrive.
//! - *Every deletion specifies the UID and resource version* ([`Guard`]), so a delayed call cannot hit a newer object.
//! - *Two clusters never serve together.* A recovery or restore starts its first server only when all old Pods are gone.
//! - *The target size comes from the spec*, never from observation.
//!
//! # Cluster lifecycle
//!
//! 1. A seed bootstraps the cluster alone (`bootstrap`). The cluster ID is recorded, and the Pod is replaced by one that
//!    rejects an empty disk.
//! 2. Members are added one at a time (`scaling`): recorded, added as a learner, given a disk and Pod, labelled and
//!    promoted (`addition`).
//! 3. Missing Pods are recreated (`maintenance`), members with lost disks are replaced (`repair`), and outdated Pods are
//!    replaced, followers first (`restart`), with the revision that `trial` chooses. `rollout` does the rest of an
//!    update: it replaces broken Pods, and records the new working revision.
//! 4. A lost quorum is recovered only when a user names the survivor (`recovery`), and never while the cluster is merely
//!    [`Cluster::Unverified`] or [`Cluster::Unreachable`].
//! 5. A backup replaces the data on request (`restore`).
//! 6. Users request compactions, leadership transfers, restarts and replacements (`requests`). The last two are carried
//!    out as operations, so they wait for the current operation to end.
//! 7. The cluster hibernates or is deleted (`shutdown`). Disks are deleted only on request.
//! 8. A new resource that finds the disks of one earlier cluster resumes that cluster, or continues its
//!    bootstrap (`adoption`).
//!
//! In addition, `read_replicas` maintains members that never vote, `budget` computes the disruption budget, and `trust`
//! plans CA rotation.
//!
//! I/O, Pod manifests, Services and backups are handled elsewhere. The server itself ensures that a member ID is bound
//! to one disk, a removed member exits, and a stopping leader transfers leadership (`docs/internals/peer-protocol.md`).

mod observed;
mod placement;
mod step;
mod trial;
mod trust;

mod addition;
mod adoption;
mod bootstrap;
mod budget;
mod maintenance;
mod operation;
mod read_replicas;
mod recovery;
mod repair;
mod requests;
mod restart;
mod restore;
mod rollout;
mod running;
mod scaling;
mod shutdown;

pub use budget::min_available;
pub use observed::{
    Cluster, ClusterId, Desired, Disk, DiskState, Lifecycle, ListedMember, Location, MemberId, MemberList, Mode, Moved,
    Node, Observed, Operation, OperationKind, Pod, PodState, QuorumRisk, Recovery, Request, RestorePhase,
    RestoreRequest, RestoreResult, Restoring, Retention, Revision, Rollout, Serial, Stage, Stamp, Status,
};
pub use placement::Exclusions;
pub use requests::{RequestStatus, request_status};
pub use restore::needs_lock_ttl;
pub use step::{Blocked, Guard, Plan, PlannedStep, Reason, Step};
pub use trust::{CaFingerprint, CertificateSet, Rotation, Trust, rotate};

/// Returns the next step. Every observation yields a plan.
#[must_use]
pub fn plan(observed: &Observed) -> Plan {
    let plan = match (&observed.desired.lifecycle, &observed.status.stage) {
        (Lifecycle::Deleted, _) => shutdown::tear_down(observed),
        (Lifecycle::Paused, _) => Plan::wait("`paused` to be set to false"),
        (Lifecycle::Hibernating, _) => shutdown::hibernate(observed),
        (Lifecycle::Running, _) if observed.desired.replicas == 0 => Plan::blocked(
            Reason::NoReplicas,
            "`replicas` is 0",
            "set `replicas` to 1, 3 or 5; to stop all Pods and keep the data, set `hibernate`",
        ),
        (Lifecycle::Running, Stage::New) if observed.disks.is_empty() => {
            bootstrap::begin(observed, observed.status.next_serial)
        }
        (Lifecycle::Running, Stage::New) => adoption::adopt(observed),
        (Lifecycle::Running, Stage::Bootstrapping { seed }) => bootstrap::advance(observed, *seed),
        (Lifecycle::Running, Stage::Recovering { recovery, lost, recreated }) => {
            recovery::advance(observed, *recovery, *lost, *recreated)
        }
        (Lifecycle::Running, Stage::Restoring(restoring)) => restore::advance(observed, *restoring),
        (Lifecycle::Running, Stage::Running { cluster, operation }) => {
            restore::begin(observed, *cluster, /* interrupts */ operation.is_some())
                .unwrap_or_else(|| running::advance(observed, *cluster, operation.as_ref()))
        }
    };
    // Never act on a stale spec or status.
    plan.only_if(Guard::Status(observed.status.version))
}
