//! The operator's persistent state, as stored in the resource's status. It must survive upgrades, so the format has a
//! version and a golden file (`tests/golden/progress.jsonl`). IDs are strings, because JSON has no 64-bit integers.
//!
//! The field and variant names are part of that format, so some differ from the planner's: `Founding` is
//! `Bootstrapping`, `remade` is `recreated`, and `instead_of` is `replaces`.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::plan::{
    ClusterId, MemberId, Moved, Operation, OperationKind, Recovery, RestorePhase, RestoreResult, Restoring, Revision,
    Serial, Stage, Stamp, Status,
};

/// The format version. There is only one so far.
const FORMAT_VERSION: i32 = 1;

/// Stored form of the planner's status.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Format version of this record.
    pub form: i32,
    /// Number of the next new member.
    pub next_serial: u32,
    /// Lifecycle stage. Unset until the cluster is bootstrapped or adopted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<StageRecord>,
    /// When an unreachable member was last replaced, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspected: Option<u64>,
    /// When a new member last failed to join, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_join: Option<u64>,
    /// UID of the last completed recovery operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_restore: Option<RestoreRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutRecord>,
    /// Number of a lost member that stays stopped while it is replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_voter: Option<u32>,
}

/// The last restore operation that has ended.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// UID of the operation.
    pub request: String,
    /// Why it was cancelled. Unset if it has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

impl RestoreRecord {
    fn of(result: &RestoreResult) -> Self {
        Self { request: write_uid(result.request), failure: result.failure.clone() }
    }

    fn read(&self) -> Result<RestoreResult, Unreadable> {
        Ok(RestoreResult { request: read_uid(&self.request)?, failure: self.failure.clone() })
    }
}

/// The rollout in progress.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RolloutRecord {
    /// Hash of the new Pod settings, without their resources.
    pub template: String,
    /// Hash of the new resources.
    pub resources: String,
    /// Numbers of the members that get the new settings.
    pub members: Vec<u32>,
}

impl RolloutRecord {
    fn of(moved: &Moved) -> Self {
        let members = moved.members.iter().map(|serial| serial.0).collect();
        Self { template: write_id(moved.to.template), resources: write_id(moved.to.resources_hash), members }
    }

    fn read(&self) -> Result<Moved, Unreadable> {
        let to = Revision { template: read_id(&self.template)?, resources_hash: read_id(&self.resources)? };
        Ok(Moved { to, members: self.members.iter().copied().map(Serial).collect() })
    }
}

/// Lifecycle stage of the cluster.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum StageRecord {
    /// The cluster is being bootstrapped.
    Founding {
        /// Number of the first member.
        seed: u32,
    },
    /// A lost quorum is being recovered.
    Recovering {
        /// UID of the recovery operation.
        request: String,
        /// Number of the surviving member.
        survivor: u32,
        /// ID of the lost cluster.
        lost: String,
        /// Whether the survivor's data has been converted.
        remade: bool,
    },
    /// A backup is replacing the cluster's data.
    Restoring {
        /// UID of the restore operation.
        request: String,
        /// ID of the cluster that is replaced.
        old: String,
        /// Number of the first new member.
        seed: u32,
        /// How far the restore has come.
        phase: RestorePhase,
        /// When the phase began, in Unix seconds.
        since: u64,
        /// Seconds between the last old member and the first new one.
        wait: u64,
        /// Whether the restore has interrupted other work.
        interrupted: bool,
    },
    /// The cluster exists.
    Running {
        /// The cluster ID.
        cluster: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        operation: Option<OperationRecord>,
    },
}

/// The membership change or restart in progress.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationRecord {
    /// Start time in Unix seconds.
    pub since: u64,
    pub kind: KindRecord,
}

/// The kind of change.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum KindRecord {
    /// A voter is being added.
    Add {
        /// Number of the new member.
        serial: u32,
        /// ID of the member that it replaces.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        instead_of: Option<String>,
    },
    /// A member is being removed.
    Remove {
        /// The member ID.
        member: String,
    },
    /// A Pod is being replaced.
    Restart {
        /// Number of the member.
        serial: u32,
        /// UID of the old Pod.
        pod: String,
        /// Resource version of the old Pod.
        version: String,
    },
    /// Requests of an abandoned change may still arrive.
    Quiet {},
}

/// State that this operator cannot interpret. It takes no step for the affected cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error(
        "`status.progress` has format {0}, but this operator supports up to {FORMAT_VERSION}; run the version that wrote it, or a later one"
    )]
    Form(i32),
    #[error("{0:?} is not a valid ID; check `status.progress` and the labels of the claims for manual edits")]
    Id(String),
    #[error("the storage size of {0} is not a valid quantity")]
    Size(String),
    #[error("Pod {0} has the labels of a member but is not one; delete it or remove the labels")]
    Pod(String),
    #[error(
        "claim {claim} holds the member {peer_url}; a disk can only be reused with the same namespace, cluster name and TLS setting"
    )]
    MovedDisk { claim: String, peer_url: String },
}

impl Progress {
    #[must_use]
    pub fn of(status: &Status) -> Self {
        let stage = match status.stage {
            Stage::New => None,
            Stage::Bootstrapping { seed } => Some(StageRecord::Founding { seed: seed.0 }),
            Stage::Recovering { recovery, lost, recreated } => Some(StageRecord::Recovering {
                request: write_uid(recovery.request),
                survivor: recovery.survivor.0,
                lost: write_id(lost.0),
                remade: recreated,
            }),
            Stage::Restoring(Restoring { request, old, seed, phase, since_s, wait_s, interrupted }) => {
                Some(StageRecord::Restoring {
                    request: write_uid(request),
                    old: write_id(old.0),
                    seed: seed.0,
                    phase,
                    since: since_s,
                    wait: wait_s,
                    interrupted,
                })
            }
            Stage::Running { cluster, operation } => Some(StageRecord::Running {
                cluster: write_id(cluster.0),
                operation: operation
                    .map(|Operation { since_s, kind }| OperationRecord { since: since_s, kind: kind.into() }),
            }),
        };
        Self {
            form: FORMAT_VERSION,
            next_serial: status.next_serial.0,
            stage,
            suspected: status.suspected_s,
            failed_join: status.failed_join_s,
            recovered: status.recovered.map(write_uid),
            last_restore: status.last_restore.as_ref().map(RestoreRecord::of),
            rollout: status.moved.as_ref().map(RolloutRecord::of),
            lost_voter: status.lost_voter.map(|serial| serial.0),
        }
    }

    /// Parses the stored status, except for the working revision, which `status.workingTemplate` holds.
    /// `version` is the resource's `resourceVersion`.
    ///
    /// # Errors
    /// See [`Unreadable`].
    pub fn read(&self, version: u64) -> Result<Status, Unreadable> {
        if self.form != FORMAT_VERSION {
            return Err(Unreadable::Form(self.form));
        }
        let stage = match &self.stage {
            None => Stage::New,
            Some(StageRecord::Founding { seed }) => Stage::Bootstrapping { seed: Serial(*seed) },
            Some(StageRecord::Recovering { request, survivor, lost, remade }) => Stage::Recovering {
                recovery: Recovery { request: read_uid(request)?, survivor: Serial(*survivor) },
                lost: ClusterId(read_id(lost)?),
                recreated: *remade,
            },
            Some(StageRecord::Restoring { request, old, seed, phase, since, wait, interrupted }) => {
                Stage::Restoring(Restoring {
                    request: read_uid(request)?,
                    old: ClusterId(read_id(old)?),
                    seed: Serial(*seed),
                    phase: *phase,
                    since_s: *since,
                    wait_s: *wait,
                    interrupted: *interrupted,
                })
            }
            Some(StageRecord::Running { cluster, operation }) => Stage::Running {
                cluster: ClusterId(read_id(cluster)?),
                operation: operation.as_ref().map(OperationRecord::read).transpose()?,
            },
        };
        Ok(Status {
            version,
            next_serial: Serial(self.next_serial),
            stage,
            suspected_s: self.suspected,
            failed_join_s: self.failed_join,
            recovered: self.recovered.as_deref().map(read_uid).transpose()?,
            last_restore: self.last_restore.as_ref().map(RestoreRecord::read).transpose()?,
            working: None,
            lost_voter: self.lost_voter.map(Serial),
            moved: self.rollout.as_ref().map(RolloutRecord::read).transpose()?,
        })
    }
}

impl OperationRecord {
    fn read(&self) -> Result<Operation, Unreadable> {
        let kind = match &self.kind {
            KindRecord::Add { serial, instead_of } => OperationKind::Add {
                serial: Serial(*serial),
                replaces: instead_of.as_deref().map(read_id).transpose()?.map(MemberId),
            },
            KindRecord::Remove { member } => OperationKind::Remove { member: MemberId(read_id(member)?) },
            KindRecord::Restart { serial, pod, version } => {
                let stamp = Stamp { uid: read_uid(pod)?, version: read_version(version)? };
                OperationKind::Restart { serial: Serial(*serial), pod: stamp }
            }
            KindRecord::Quiet {} => OperationKind::Quiet,
        };
        Ok(Operation { since_s: self.since, kind })
    }
}

impl From<OperationKind> for KindRecord {
    fn from(kind: OperationKind) -> Self {
        match kind {
            OperationKind::Add { serial, replaces } => {
                Self::Add { serial: serial.0, instead_of: replaces.map(|member| write_id(member.0)) }
            }
            OperationKind::Remove { member } => Self::Remove { member: write_id(member.0) },
            OperationKind::Restart { serial, pod } => {
                Self::Restart { serial: serial.0, pod: write_uid(pod.uid), version: pod.version.to_string() }
            }
            OperationKind::Quiet => Self::Quiet {},
        }
    }
}

/// Formats an ID as `etcdctl` does.
pub(crate) fn write_id(id: u64) -> String {
    format!("{id:x}")
}

/// # Errors
/// Fails unless the text is a hexadecimal ID.
pub(crate) fn read_id(text: &str) -> Result<u64, Unreadable> {
    u64::from_str_radix(text, 16).map_err(|_| Unreadable::Id(text.to_owned()))
}

/// Formats a Kubernetes UID: 8-4-4-4-12 hexadecimal digits.
pub(crate) fn write_uid(uid: u128) -> String {
    let digits = format!("{uid:032x}");
    [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-")
}

/// # Errors
/// If it is not a UUID.
pub(crate) fn read_uid(text: &str) -> Result<u128, Unreadable> {
    let bad = || Unreadable::Id(text.to_owned());
    let read = u128::from_str_radix(&text.replace('-', ""), 16).map_err(|_| bad())?;
    if write_uid(read) == text.to_lowercase() { Ok(read) } else { Err(bad()) }
}

/// # Errors
/// Fails if the text is not a number. Resource versions have always been numeric, and Kubernetes guarantees it since 1.35.
pub(crate) fn read_version(text: &str) -> Result<u64, Unreadable> {
    text.parse().map_err(|_| Unreadable::Id(text.to_owned()))
}
