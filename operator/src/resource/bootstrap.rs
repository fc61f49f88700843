//! The initial data of a new cluster.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::{Place, is_default};

#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bootstrap {
    /// Starts from stored data. Revisions continue above those of the original cluster and of earlier restores, and can exceed 32 bits.
    pub restore: Restore,
}

#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("[has(self.toRevision), has(self.toTime), has(self.toIndex), has(self.toEnd) && self.toEnd].filter(x, x).size() <= 1")
        .message("set at most one of `toRevision`, `toTime`, `toIndex` and `toEnd`"),
    validation = Rule::new("!has(self.toEnd) || !self.toEnd || has(self.backup)").message("`toEnd` requires `backup`"),
    validation = Rule::new(
        "!has(self.snapshot) || !(has(self.backup) || has(self.clusterId) || has(self.toRevision) || has(self.toTime) || has(self.toIndex))"
    )
        .message("`snapshot` cannot be combined with `backup`, `clusterId`, `toRevision`, `toTime` or `toIndex`")
)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    pub place: Place,
    /// ID of the cluster to restore, from its `status.clusterId`. Needed if the location holds backups of more than one cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^[0-9a-f]{1,16}$"), length(max = 16))]
    pub cluster_id: Option<String>,
    /// Name of a file from `etcdctl snapshot save` in this location, to restore instead of a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^[A-Za-z0-9_][A-Za-z0-9._:+=-]*$"), length(max = 500))]
    pub snapshot: Option<String>,
    /// Name of the stored backup. Defaults to the newest valid one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^conclave-[0-9]{8}T[0-9]{6}Z-[0-9]{19}-[0-9a-f]{16}$"), length(max = 63))]
    pub backup: Option<String>,
    /// Restores exactly the writes up to this revision. Needs a continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub to_revision: Option<i64>,
    /// Restores exactly the writes up to this RFC 3339 time, such as `2026-12-24T17:29:59Z`. Needs a continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        regex(pattern = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:]{8}(\.[0-9]+)?(Z|[+-][0-9:]{5})$"),
        length(max = 40)
    )]
    pub to_time: Option<String>,
    /// Restores exactly the writes up to this Raft index. Unlike a revision, it also counts ZooKeeper writes. Needs a continuous backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub to_index: Option<i64>,
    /// Restores `backup` and all increments that follow it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub to_end: bool,
    /// Proceeds even if newer data is unusable, or another history of the cluster might be the one that you want.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_incomplete: bool,
}
