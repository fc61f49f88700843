//! The task that restores a cluster in place, and the description of restored data.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Restore, is_default};

/// Annotation of a `ConclaveOperation`: with the value `true`, a restore with `needsApproval` continues.
pub const APPROVED: &str = "conclave.dev/approved";

#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreTask {
    #[serde(flatten)]
    pub source: Restore,
    /// The cluster's current `status.clusterId`. A restore changes it, so a copy of this operation is rejected afterwards.
    #[schemars(regex(pattern = "^[0-9a-f]{1,16}$"), length(max = 16))]
    pub replaces: String,
    /// The latest time at which the restore may begin, so that a recreated operation cannot run days later.
    pub not_after: Time,
    /// Least number of seconds between the last old member and the first new one. The operator raises it to the longest TTL
    /// of a lock's holder. Required if the cluster has no leader to tell that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub wait_seconds: Option<i32>,
    /// Restores the last stored state before `toTime` if no increments reach that time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub or_earlier: bool,
    /// Raises the backup's revision by this amount. Needed only if the operation is rejected with a message that asks for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub bump_revision: Option<i64>,
    /// Once `status.restore` shows the data, waits up to an hour for the annotation `conclave.dev/approved: "true"`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_approval: bool,
}

/// The stored data that was restored.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoredBackup {
    /// Name of the full backup or snapshot file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The data has every write up to this time. Unset for a snapshot file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// The revision that the data had in its own cluster.
    pub revision: i64,
    /// The Raft index of the data.
    pub index: i64,
}

impl std::fmt::Display for RestoredBackup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at revision {}", self.name.as_deref().unwrap_or("a backup"), self.revision)?;
        self.time.iter().try_for_each(|Time(time)| write!(f, ", with the writes up to {time}"))
    }
}

/// A restore whose data is ready on a new disk.
#[derive(JsonSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreparedRestore {
    pub backup: RestoredBackup,
    /// Seconds between the last old member and the first new one.
    pub wait_seconds: i64,
}
