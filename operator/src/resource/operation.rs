//! `ConclaveOperation`: a one-off task on a cluster.

#![allow(clippy::duplicated_attributes, reason = "columns of a table may have the same type")]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{PreparedRestore, RestoreTask, is_default, time};

/// A task that runs once on a cluster. Create a new operation to repeat it.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "conclave.dev",
    version = "v1alpha1",
    kind = "ConclaveOperation",
    doc = "A task that runs once on a cluster.",
    category = "conclave",
    namespaced,
    derive = "PartialEq",
    status = "OperationStatus",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("self == oldSelf").message("an operation is immutable; create a new one")
)]
#[serde(rename_all = "camelCase")]
pub struct OperationSpec {
    /// Name of a `ConclaveCluster` in this namespace.
    #[schemars(length(min = 1, max = 40))]
    pub cluster: String,
    /// The task to run. Set exactly one of its fields.
    pub task: Task,
    /// Seconds after which a finished operation is deleted. If unset, it is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub ttl_seconds_after_finished: Option<i32>,
}

#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Task {
    /// Rebuilds the cluster from one member after a majority was lost permanently. Writes that it lacks are lost.
    RecoverQuorum(RecoverQuorum),
    /// Replaces the cluster's data with a backup, on new members. The old disks are kept.
    Restore(Box<RestoreTask>),
    /// Transfers leadership to a member.
    MoveLeader(MoveLeader),
    /// Recreates Pods on their disks, one at a time and the leader last.
    Restart(Restart),
    /// Replaces a member with a new one on a new disk.
    Replace(Replace),
    /// Discards old revisions. Current values are kept.
    Compact(Compact),
    /// Replaces the operator's CA and reissues all certificates.
    RotateAuthority(RotateAuthority),
}

#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("self.acceptDataLoss")
        .message("writes that reached only the lost members will be lost; confirm with `acceptDataLoss: true`")
        .field_path(".acceptDataLoss")
)]
#[serde(rename_all = "camelCase")]
pub struct RecoverQuorum {
    /// Pod name of the member whose data is kept, such as `orders-2`.
    #[schemars(length(min = 1, max = 63))]
    pub survivor: String,
    /// Must be true, to confirm that acknowledged writes may be lost.
    pub accept_data_loss: bool,
}

#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MoveLeader {
    /// Pod name of the new leader, such as `orders-2`.
    #[schemars(length(min = 1, max = 63))]
    pub to: String,
}

#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Restart {
    /// Pod name of the member, such as `orders-2`. If unset, all members restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub member: Option<String>,
}

#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replace {
    /// Pod name of the member, such as `orders-2`.
    #[schemars(length(min = 1, max = 63))]
    pub member: String,
}

#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Compact {
    /// Oldest revision to keep. Defaults to the current revision when the operation starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub revision: Option<i64>,
}

#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RotateAuthority {
    /// Seconds for which client certificates from the old CA remain valid. Allow two minutes for mounted Secrets to update.
    #[serde(default = "one_hour")]
    #[schemars(range(min = 0, max = 2_592_000))]
    pub client_seconds: i32,
}

fn one_hour() -> i32 {
    3_600
}

/// Observed state of the operation.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationStatus {
    /// `Pending`, `Running`, `Succeeded` or `Rejected`.
    pub phase: Phase,
    /// Details of the current phase.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Target revision of a compaction, fixed when it starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<PreparedRestore>,
    /// When the operation succeeded or was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at: Option<Time>,
    /// The generation that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// `Ready`, `Reconciling` and `Stalled`, derived from the phase.
    #[serde(default, skip_serializing_if = "is_default")]
    #[x_kube(merge_strategy = kube::core::ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Not started yet.
    #[default]
    Pending,
    Running,
    Succeeded,
    /// The operation will not run. The message gives the reason.
    Rejected,
}

impl OperationStatus {
    /// Builds a status. If `phase` is final, `now_s` (Unix seconds) becomes the finishing time.
    #[must_use]
    pub fn at(now_s: u64, phase: Phase, message: String) -> Self {
        let finished_at = if phase.is_finished() { time(now_s) } else { None };
        Self { phase, message, finished_at, ..Self::default() }
    }
}

impl Phase {
    /// Returns whether the phase is final.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Rejected)
    }
}
