//! `ConclaveBackup`: a single backup of a cluster.

#![allow(clippy::duplicated_attributes, reason = "columns of a table may have the same type")]

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::ResourceRequirements,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Place, is_default};

/// A single backup of a cluster. Deleting this resource does not delete the stored backup.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "conclave.dev",
    version = "v1alpha1",
    kind = "ConclaveBackup",
    doc = "A single backup of a cluster.",
    category = "conclave",
    namespaced,
    derive = "PartialEq",
    status = "BackupStatus",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Revision", type_ = "integer", json_path = ".status.revision"),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.bytes"),
    printcolumn(name = "Stored as", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 63")
        .message("the name must have at most 63 characters, because it is used as a label")
)]
#[x_kube(
    validation = Rule::new("self == oldSelf").message("a backup is immutable; create a new one")
)]
#[serde(rename_all = "camelCase")]
pub struct BackupSpec {
    /// Name of a `ConclaveCluster` in this namespace.
    #[schemars(length(min = 1, max = 40))]
    pub cluster: String,
    pub place: Place,
    /// Retention for the cluster's older backups in this location. If unset, all are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
    /// Overrides for the backup Pod, which otherwise follows the `pod` settings of the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pod: BackupPod,
}

/// Overrides for a backup Pod.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BackupPod {
    /// Extra labels.
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Extra annotations.
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    /// CPU and memory. Defaults to small requests and the limits of the members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
}

/// A backup is kept if either rule keeps it. The newest valid backup is always kept.
#[derive(KubeSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("has(self.last) || has(self.days)").message("set `last`, `days` or both")
)]
#[serde(rename_all = "camelCase")]
pub struct Keep {
    /// Keep this many of the newest backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub last: Option<i32>,
    /// Keep backups younger than this many days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub days: Option<i32>,
}

/// Observed state of the backup.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// `Pending`, `Running`, `Succeeded` or `Failed`.
    #[serde(default)]
    pub phase: BackupPhase,
    /// Number of Pods created for this backup.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub attempts: i32,
    /// Details of the current phase.
    #[serde(default)]
    pub message: String,
    /// Name of the stored backup, by which a restore selects it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Revision of the cluster in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// Raft index of the backup. Every write advances it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<i64>,
    /// Number of keys in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<i64>,
    /// Number of znodes in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub znodes: Option<i64>,
    /// Size of the backup in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<i64>,
    /// Start time. The backup contains every write acknowledged before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken: Option<Time>,
    /// The generation that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// `Ready`, `Reconciling` and `Stalled`, derived from the phase.
    #[serde(default, skip_serializing_if = "is_default")]
    #[x_kube(merge_strategy = kube::core::ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupPhase {
    /// Not started yet.
    #[default]
    Pending,
    Running,
    Succeeded,
    /// All attempts failed.
    Failed,
}

impl BackupPhase {
    /// Returns whether the phase is final.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}
