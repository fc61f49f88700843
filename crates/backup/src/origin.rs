//! Chooses the data for a restore in a location that is shared with other clusters, or with etcd's snapshots.

use std::{collections::BTreeMap, fs::OpenOptions, io::Write, os::unix::fs::OpenOptionsExt, path::Path};

use super::{BackupError, Inventory, Location, download::CHUNK_BYTES, store_error::Operation};

impl Inventory {
    /// Fails if `cluster` has no backups here. An `unattended` restore, whose warnings go unread, also fails if there is more
    /// than one cluster to choose from.
    pub fn check_origin(&self, cluster: Option<&str>, unattended: bool) -> Result<(), BackupError> {
        let newest: BTreeMap<_, _> =
            self.bases().map(|base| (base.backup.cluster.as_str(), &base.backup.name)).collect();
        let predecessors = self.histories.last().map(|history| self.damaged_predecessors(history)).unwrap_or_default();
        let problem = match cluster {
            Some(id) if !newest.contains_key(id) => format!("no backup of cluster {id}"),
            None if unattended && newest.len() > 1 => "backups of more than one cluster".to_owned(),
            None if unattended && !predecessors.is_empty() => {
                format!("{}, which may be of another cluster", predecessors[0])
            }
            _ => return Ok(()),
        };
        let found: Vec<_> = newest.iter().map(|(id, name)| format!("{id} (newest: {name})")).collect();
        let hint = if cluster.is_some() {
            "Check the location, because the data in it is another cluster's. If you mean that data, as after a restore, choose it with \
             --cluster-id (`restore.clusterId` on Kubernetes)."
        } else {
            "Name a backup, or choose a cluster with --cluster-id (`restore.clusterId` on Kubernetes)."
        };
        Err(BackupError::new(format!("the location holds {problem}; found [{}]", found.join(", "))).hint(hint))
    }
}

impl Location {
    /// Copies a snapshot file from this location to `file`, which must not exist.
    pub async fn download_snapshot(&self, name: &str, file: &Path) -> Result<(), BackupError> {
        if self.keys.are_set() {
            return Err(BackupError::invalid_option(
                "snapshot files are not encrypted; leave out --encryption-key-file",
            ));
        }
        let missing = || BackupError::new(format!("{} has no file {name}", self.display()));
        let object = self.head(name).await?.ok_or_else(missing)?;
        let cannot_write =
            |error: std::io::Error| BackupError::new(format!("cannot write {}: {error}", file.display()));
        let mut out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).map_err(cannot_write)?;
        let mut from = 0;
        while from < object.bytes {
            let to = object.bytes.min(from + CHUNK_BYTES);
            let bytes = self
                .read_chunk(&object, from, to)
                .await
                .map_err(|error| self.failed_on(&object.path, Operation::Reading, &error))?;
            out.write_all(&bytes).map_err(cannot_write)?;
            from = to;
        }
        Ok(())
    }
}
