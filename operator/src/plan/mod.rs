//! What to do next for a cluster: everything that is known in, one step out, with the reason in words.
//!
//! [`plan`] is a function. It knows no clock but `now_s`, reads and writes nothing, and answers the same question the same
//! way. Rules are asked in order, and the first that has something to say decides; each is a function that can be read alone.
//! After its step everything is looked at again, so no rule relies on what another one did before.
//!
//! # Invariants
//! Shown by `tests/model_checker.rs`, which walks through everything that can happen to small clusters: Pods, disks and calls
//! that come late, views that are old, operators that die.
//!
//! - *A cluster begins once.* [`Mode::Found`] is given in [`Stage::Founding`] only, and nothing leads back there. A Pod with
//!   that mode never has company and never serves: it is exchanged as soon as the cluster is known, because the kubelet would
//!   start it again on a disk that was emptied.
//! - *Not heard of is not absent.* Without a leader nobody is added, removed or replaced, and no disk is deleted. Pods are
//!   still made, all at once, because that is how a leader comes back.
//! - *A quorum stays.* Who is stopped or removed is not needed for one, by the leader's own answer, asked again right before.
//! - *What has run on a disk is never run on another one.* A member that lost its disk is replaced under a new serial.
//! - *One thing at a time, noted before it is begun* ([`Operation`]). A note is carried out; or it is given up, and
//!   then nothing is done for [`Wanted::patience_s`], because a call that an operator made before it died may still arrive.
//! - *Whatever deletes names the very object*, by uid and version ([`Guard`]); a call that comes late finds another one.
//! - *The size is what was asked for*, never what was seen.
//!
//! # Life of a cluster
//! 1. A seed founds it alone (`founding`). Its id is noted, its Pod is exchanged for one that refuses an empty disk.
//! 2. Members are added one by one (`sizes`): noted, listed as a learner, given disk and Pod, marked, promoted (`operation`).
//! 3. Pods that vanish are made again (`upkeep`), members whose disk is lost are replaced (`repair`), Pods of an old template
//!    are exchanged, followers first (`sizes`).
//! 4. A majority that is lost stays lost until a person names the survivor (`recovery`).
//! 5. What people want done once is done beside all that, one thing after the other (`requests`).
//! 6. It hibernates, or ends (`ending`); disks are deleted only if that was asked for.
//! 7. A new resource that finds the disks of one earlier cluster resumes that cluster (`adoption`).
//!
//! Beside it two smaller answers: how many voters an eviction must leave (`budget`), and how an authority for certificates is
//! exchanged (`trust`).
//!
//! # Not here
//! Who reads and writes; how a Pod looks; services and backups. What the server makes sure of by itself: an id runs
//! on one disk for ever, a removed member ends, a leader that stops hands over (`docs/peer-protocol.md`).

mod observed;
mod step;
mod trust;

mod adoption;
mod budget;
mod ending;
mod founding;
mod operation;
mod recovery;
mod repair;
mod requests;
mod running;
mod sizes;
mod upkeep;

pub use budget::min_available;
pub use observed::{
    Cluster, ClusterId, Disk, DiskState, Kind, Life, Listed, MemberId, Mode, Observed, Operation, Pod, PodState,
    Recovery, Request, Retention, Rollout, Roster, Serial, Stage, Stamp, Status, Wanted,
};
pub use requests::{Answer, answer};
pub use step::{Act, Blocked, Guard, Plan, Reason, Step};
pub use trust::{Authority, Papers, Rotation, Trust, rotate};

/// The next step. Total: whatever is seen, there is an answer.
#[must_use]
pub fn plan(seen: &Observed) -> Plan {
    let plan = match (&seen.wanted.life, &seen.status.stage) {
        (Life::Deleted, _) => ending::tear_down(seen),
        (Life::Paused, _) => Plan::wait("`paused` to be set to false"),
        (Life::Hibernating, _) => ending::hibernate(seen),
        (Life::Running, _) if seen.wanted.replicas == 0 => Plan::blocked(
            Reason::NoReplicas,
            "`replicas` is 0",
            "set `replicas` to 1, 3 or 5; to stop all Pods and keep the data, set `hibernate`",
        ),
        (Life::Running, Stage::New) if seen.disks.is_empty() => founding::begin(seen),
        (Life::Running, Stage::New) => adoption::adopt(seen),
        (Life::Running, Stage::Founding { seed }) => founding::go_on(seen, *seed),
        (Life::Running, Stage::Recovering { recovery, lost, remade }) => {
            recovery::go_on(seen, *recovery, *lost, *remade)
        }
        (Life::Running, Stage::Running { cluster, operation }) => running::go_on(seen, *cluster, operation.as_ref()),
    };
    // Whoever has an old view of what is asked for, or of what was noted, does nothing by it.
    plan.only_if(Guard::Status(seen.status.version))
}
