//! Converts the resource's spec and status into planner input.

use kube::ResourceExt;

use crate::{
    manifest::{disk_bytes, resources_hash, template},
    plan::{Desired, Lifecycle, Retention, Revision, Rollout, Status},
    resource::{self, ConclaveCluster, Strategy, Unreadable, read_version},
};

/// Annotation: the generation approved for rollout under the `Supervised` strategy.
pub const ROLL_OUT: &str = "conclave.dev/roll-out";

/// Returns the desired state, without one-off operations, which are separate resources.
///
/// # Errors
/// Fails if the disk size is invalid.
pub fn desired(cluster: &ConclaveCluster) -> Result<Desired, Unreadable> {
    let spec = &cluster.spec;
    let lifecycle = if cluster.metadata.deletion_timestamp.is_some() {
        Lifecycle::Deleted
    } else if spec.paused {
        Lifecycle::Paused
    } else if spec.hibernate {
        Lifecycle::Hibernating
    } else {
        Lifecycle::Running
    };

    Ok(Desired {
        lifecycle,
        replicas: spec.replicas.unsigned_abs(),
        read_replicas: spec.read_replicas.unsigned_abs(),
        template: template(cluster),
        resources_hash: resources_hash(cluster),
        rollout: rollout(cluster),
        finalize: spec.finalize_version.as_ref() == Some(&spec.version),
        disk_bytes: disk_bytes(&spec.storage.size).ok_or_else(|| Unreadable::Size(cluster.name_any()))?,
        when_scaled: spec.storage.when_scaled.into(),
        when_deleted: spec.storage.when_deleted.into(),
        repair: spec.repair.replace,
        lost_after_s: spec.repair.silent_seconds.unsigned_abs().into(),
        min_ready_s: spec.update.min_ready_seconds.unsigned_abs().into(),
        recovery: None,
        restore: None,
        requests: Vec::new(),
    })
}

/// Decides whether members may be updated now. `Held` describes what the update is waiting for.
fn rollout(cluster: &ConclaveCluster) -> Rollout {
    let generation = cluster.metadata.generation.unwrap_or_default().to_string();
    if cluster.spec.update.strategy == Strategy::Auto || cluster.annotations().get(ROLL_OUT) == Some(&generation) {
        return Rollout::Now;
    }
    let name = cluster.name_any();
    Rollout::Held(format!("approval with `kubectl annotate ccl {name} --overwrite {ROLL_OUT}={generation}`"))
}

/// Reads the planner's saved state from the resource's status.
///
/// # Errors
/// Fails if this operator version cannot interpret the status.
pub fn status(cluster: &ConclaveCluster) -> Result<Status, Unreadable> {
    let resource_version = read_version(cluster.metadata.resource_version.as_deref().unwrap_or_default())?;
    let Some(progress) = cluster.status.as_ref().and_then(|status| status.progress.as_ref()) else {
        return Ok(Status::new(resource_version));
    };
    // The *working* revision is the last Pod template and resources on which all voters were ready.
    let working = cluster.with_working_template();
    let working =
        working.map(|working| Revision { template: template(&working), resources_hash: resources_hash(&working) });
    Ok(Status { working, ..progress.read(resource_version)? })
}

impl From<resource::Retention> for Retention {
    fn from(retention: resource::Retention) -> Self {
        match retention {
            resource::Retention::Retain => Self::Retain,
            resource::Retention::Delete => Self::Delete,
        }
    }
}
