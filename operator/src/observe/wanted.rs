//! Converts the resource's spec and status into planner input.

use kube::ResourceExt;

use crate::{
    manifest::{disk_bytes, room, template},
    plan::{Life, Retention, Rollout, Serial, Stage, Status, Wanted},
    resource::{self, ConclaveCluster, Strategy, Unreadable, read_version},
};

/// Annotation: the generation approved for rollout under the `Supervised` strategy.
pub const ROLL_OUT: &str = "conclave.dev/roll-out";

/// Returns the desired state, without one-off operations, which are separate resources.
///
/// # Errors
/// Fails if the disk size is invalid.
pub fn wanted(cluster: &ConclaveCluster) -> Result<Wanted, Unreadable> {
    let spec = &cluster.spec;
    let life = match spec {
        _ if cluster.metadata.deletion_timestamp.is_some() => Life::Deleted,
        spec if spec.paused => Life::Paused,
        spec if spec.hibernate => Life::Hibernating,
        _ => Life::Running,
    };
    Ok(Wanted {
        life,
        replicas: spec.replicas.unsigned_abs(),
        template: template(cluster),
        room: room(cluster),
        rollout: rollout(cluster),
        disk_bytes: disk_bytes(&spec.storage.size).ok_or_else(|| Unreadable::Size(cluster.name_any()))?,
        when_scaled: spec.storage.when_scaled.into(),
        when_deleted: spec.storage.when_deleted.into(),
        repair: spec.repair.replace,
        patience_s: spec.repair.silent_seconds.unsigned_abs().into(),
        min_ready_s: spec.update.min_ready_seconds.unsigned_abs().into(),
        recovery: None,
        requests: Vec::new(),
    })
}

fn rollout(cluster: &ConclaveCluster) -> Rollout {
    let generation = cluster.metadata.generation.unwrap_or_default().to_string();
    if cluster.spec.update.strategy == Strategy::Auto || cluster.annotations().get(ROLL_OUT) == Some(&generation) {
        return Rollout::Now;
    }
    let name = cluster.name_any();
    Rollout::Held(format!("approval with `kubectl annotate ccl {name} --overwrite {ROLL_OUT}={generation}`"))
}

/// # Errors
/// Fails if this operator version cannot interpret the status.
pub fn status(cluster: &ConclaveCluster) -> Result<Status, Unreadable> {
    let version = read_version(cluster.metadata.resource_version.as_deref().unwrap_or_default())?;
    match cluster.status.as_ref().and_then(|status| status.progress.as_ref()) {
        Some(progress) => progress.read(version),
        None => Ok(Status { version, next_serial: Serial(0), stage: Stage::New, suspected_s: None, recovered: None }),
    }
}

impl From<resource::Retention> for Retention {
    fn from(retention: resource::Retention) -> Self {
        match retention {
            resource::Retention::Retain => Self::Retain,
            resource::Retention::Delete => Self::Delete,
        }
    }
}
