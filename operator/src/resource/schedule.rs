//! `ConclaveBackupSchedule`: when backups are taken.

#![allow(clippy::duplicated_attributes, reason = "columns of a table may have the same type")]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use super::{BackupPod, Keep, Place, is_default};

/// Backs up a cluster on a schedule or continuously.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "conclave.dev",
    version = "v1alpha1",
    kind = "ConclaveBackupSchedule",
    doc = "Scheduled or continuous backups of a cluster.",
    category = "conclave",
    namespaced,
    derive = "PartialEq",
    status = "ScheduleStatus",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Schedule", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "Suspended", type_ = "boolean", json_path = ".spec.suspend"),
    printcolumn(name = "Last", type_ = "date", json_path = ".status.lastTime"),
    printcolumn(name = "Stored", type_ = "date", json_path = ".status.lastSuccessTime", priority = 1),
    printcolumn(name = "Restorable from", type_ = "string", json_path = ".status.restorable.fromTime", priority = 1),
    printcolumn(name = "Restorable to", type_ = "string", json_path = ".status.restorable.toTime", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 50")
        .message("the name must have at most 50 characters, because backup names are derived from it")
)]
#[x_kube(
    validation = Rule::new("has(self.schedule) != has(self.continuous)").message("set exactly one of `schedule` and `continuous`")
)]
#[serde(rename_all = "camelCase")]
pub struct ScheduleSpec {
    /// Cron schedule in UTC (minute, hour, day, month, weekday). `0 */6 * * *` runs every six hours.
    #[schemars(
        regex(pattern = r"^[0-9*/,-]+ [0-9*/,-]+ [0-9*/,LW-]+ [0-9A-Za-z*/,-]+ [0-9A-Za-z*/,#-]+$"),
        length(max = 100)
    )]
    #[serde(default, skip_serializing_if = "is_default")]
    pub schedule: String,
    /// Starts no new backups while true.
    #[serde(default)]
    pub suspend: bool,
    /// Name of a `ConclaveCluster` in this namespace.
    #[schemars(length(min = 1, max = 40))]
    pub cluster: String,
    pub place: Place,
    /// Retention for the cluster's older backups in this location. If unset, all are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
    /// Number of finished `ConclaveBackup` resources to keep. Stored backups are not affected.
    #[serde(default = "ten")]
    #[schemars(range(min = 1, max = 100))]
    pub history_limit: i32,
    /// Overrides for the backup Pod, which otherwise follows the `pod` settings of the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pod: BackupPod,
    /// Backs up continuously instead of on a `schedule`, which allows a restore to any time or revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continuous: Option<Continuous>,
}

/// A long-running Pod stores full backups and the changes between them.
#[derive(KubeSchema, Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Continuous {
    /// Seconds between full backups.
    #[schemars(range(min = 60, max = 2_592_000))]
    pub full_every_seconds: i32,
    /// Seconds between increments. A restore can lose this much of the newest writes.
    #[serde(default = "ten")]
    #[schemars(range(min = 1, max = 300))]
    pub increment_every_seconds: i32,
}

/// Observed state of the schedule.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScheduleStatus {
    /// The last scheduled time for which a backup was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_time: Option<Time>,
    /// Time of the newest data that this schedule has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success_time: Option<Time>,
    /// `Scheduled`, `Ready`, `Reconciling` and `Stalled`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = kube::core::ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
    /// The generation that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    // `None` is written too, so that a merge patch clears the old span.
    pub restorable: Option<Restorable>,
}

/// The unbroken span that a running continuous backup can restore. The location may hold older spans too.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restorable {
    /// Revision of the span's oldest full backup.
    pub from_revision: i64,
    /// Time of that backup.
    pub from_time: Time,
    /// The newest stored revision.
    pub to_revision: i64,
    /// When that revision was stored.
    pub to_time: Time,
    /// Raft index of the oldest full backup.
    pub from_index: Option<i64>,
    /// The newest stored Raft index. Every write advances it.
    pub to_index: Option<i64>,
}

fn ten() -> i32 {
    10
}
