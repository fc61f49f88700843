//! The parts of a pass that concern restores: the TTLs of locks, and the status fields that describe restored data.
//!
//! The *seed* is the first member of a bootstrapped or restored cluster.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::observation::Observation;
use crate::{
    certificates::credentials,
    manifest::bootstrap_hash,
    members::longest_lock_ttl_s,
    observe::{BOOTSTRAP, MEMBER, RETAINED_LABEL, RestoreReport},
    plan::{RestorePhase, Restoring, Stage, needs_lock_ttl},
    resource::{ClusterStatus, RestoredBackup, time},
};

/// The default of `--zookeeper-max-session-timeout`. A ZooKeeper client keeps its locks for its session's timeout.
const ZOOKEEPER_SESSION_S: u64 = 40;

impl Observation {
    /// Asks the leader for the longest TTL of a lock's holder, if the planner needs it.
    pub(super) async fn add_lock_ttl(&mut self) {
        let Some(leader_view) = self.responses.leader_view.as_ref().filter(|_| needs_lock_ttl(&self.observed)) else {
            return;
        };
        let cluster = &self.objects.cluster;
        let tls = credentials(&self.objects, self.observed.now_s);
        let ttl_s = longest_lock_ttl_s(&leader_view.url, tls.as_ref()).await.inspect_err(|error| {
            tracing::warn!(namespace = cluster.namespace(), cluster = cluster.name_any(), %error, "cannot list locks");
        });

        let least_s = if cluster.spec.zookeeper.enabled { ZOOKEEPER_SESSION_S } else { 0 };
        if let Some(request) = &mut self.observed.desired.restore {
            request.lock_ttl_s = ttl_s.ok().map(|ttl_s| ttl_s.max(least_s));
        }
    }

    /// Returns the hash of the `bootstrap` from which the members' data descends. Each new claim inherits it.
    pub(super) fn bootstrap_of_disks(&self) -> Option<String> {
        let is_active = |claim: &&PersistentVolumeClaim| {
            claim.labels().contains_key(MEMBER) && !claim.labels().contains_key(RETAINED_LABEL)
        };
        self.objects.claims.iter().filter(is_active).find_map(|claim| claim.annotations().get(BOOTSTRAP).cloned())
    }

    /// Returns the restored data, if entering the stage `next` completes a restore.
    pub(super) fn completed_restore(&self, next: &Stage) -> Option<RestoredBackup> {
        match (&self.observed.status.stage, next) {
            (Stage::Bootstrapping { seed }, Stage::Running { .. }) => {
                RestoreReport::of(&self.objects, *seed).map(|report| report.backup)
            }
            (Stage::Restoring(Restoring { phase: RestorePhase::Starting, .. }), Stage::Running { .. }) => {
                self.objects.cluster.status.as_ref()?.prepared_backup.clone()
            }
            _ => None,
        }
    }

    /// Updates the fields of `stored` that must change in the same write as the stage, which becomes `next`.
    pub(super) fn record_origin(&self, stored: &mut ClusterStatus, next: &Stage) {
        if let Some(backup) = self.completed_restore(next) {
            stored.restored_backup = Some(backup);
        }
        stored.prepared_backup = match next {
            Stage::Restoring(Restoring { phase: RestorePhase::Prepared, seed, .. }) => {
                RestoreReport::of(&self.objects, *seed).map(|report| report.backup)
            }
            Stage::Restoring(Restoring { phase: RestorePhase::Preparing | RestorePhase::Cancelling, .. }) => None,
            Stage::Restoring(_) => stored.prepared_backup.take(),
            _ => None,
        };

        let Stage::Running { cluster, .. } = next else { return };
        match self.observed.status.stage {
            Stage::Recovering { lost: old, .. } | Stage::Restoring(Restoring { old, .. }) if old != *cluster => {
                stored.replaced_at = time(self.observed.now_s);
                // The new data has its own users and passwords, and may have another setting.
                stored.auth_enabled = None;
            }
            Stage::New if let Some(requested) = bootstrap_hash(&self.objects.cluster) => {
                stored.restore_skipped = true;
                // A reinstall with unchanged values finds the disks that its own `bootstrap` has filled.
                stored.restore_missed = (self.bootstrap_of_disks() != Some(requested)).then_some(true);
            }
            _ => {}
        }
    }
}
