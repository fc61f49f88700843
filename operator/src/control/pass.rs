//! One reconciliation of one cluster.
//!
//! A pass updates the certificates, observes the cluster, applies its Services and disruption budget, and executes at
//! most one planned step. It then updates the users, the status and the *operations*: the `ConclaveOperation`
//! resources, with which an administrator requests a task such as a recovery.
//!
//! An error is *stale* if the pass acted on an outdated view. That is normal, so the pass is soon repeated without
//! reporting it, unless the step was stale [`MAX_STALE_STEPS`] times in a row.

use std::time::Duration;

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, Preconditions},
    runtime::events::EventType,
};

use super::{
    ClusterMemory, Operator,
    backups::update_status,
    error::{OLDEST_VERSION, ReconcileError},
    live,
    observation::Observation,
    obstacles::obstacles,
    retention::has_finalizer,
    status::Outcome,
};
use crate::{
    certificates::{self, Unusable},
    members::UnreachableSince,
    observe::{Objects, has_outlived_ttl, progress_of},
    plan::{Plan, PlannedStep, Stage, Step, plan},
    report,
    resource::{ConclaveCluster, ConclaveOperation, Retention, Task, TlsMode},
};

/// A step that is stale this many times in a row counts as failed.
const MAX_STALE_STEPS: u32 = 20;

/// Requeue delay after a step. Watches report changes to objects, but not to members.
const STEP_DELAY: Duration = Duration::from_millis(300);
/// Poll interval while members join or restart, which no watch reports.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval when idle. It bounds the time to detect a lost member.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

impl Operator {
    /// Reconciles a cluster once, and returns when to do so again. Returns `None` if the cluster is gone.
    ///
    /// # Errors
    /// If the state cannot be read, the step fails, or the status cannot be written. Other failures are only reported.
    pub(super) async fn pass(
        &self,
        cluster: &ConclaveCluster,
        memory: &mut ClusterMemory,
    ) -> Result<Option<Duration>, ReconcileError> {
        let deleted = cluster.metadata.deletion_timestamp.is_some();
        // Without the finalizer, Kubernetes deletes the Pods, and `follow_deletions` decides about the disks.
        if deleted && !has_finalizer(cluster) {
            return Ok(None);
        }
        if self.awaits_deletions(cluster) {
            return Ok(Some(STEP_DELAY));
        }

        let is_too_old = !deleted && cluster.may_run_version_before(OLDEST_VERSION);
        let is_managed = !deleted && !cluster.spec.paused && !is_too_old;
        let mut objects = self.caches.objects(cluster).await;
        let mut outcome = Outcome::default();
        // The operator needs the certificates to query the members.
        if is_managed && cluster.spec.tls.mode != TlsMode::Disabled {
            let withheld = memory.withheld_certificates(&objects);
            outcome.certificates = Some(self.reconcile_certificates(&mut objects, &withheld).await);
            outcome.issuer_error = self.publish_issuer(&mut objects).await.err();
        }
        // A paused cluster can be deleted too, so a change to `Retain` must reach the CA's owner and the finalizer.
        let is_retained = cluster.spec.storage.when_deleted == Retention::Retain;
        if is_managed || (!deleted && is_retained) {
            outcome.failures.extend(self.sync_ca_owner(&mut objects).await.err());
        }
        if is_too_old {
            return self.refuse_old_version(cluster).await;
        }

        let observation = self.observe(cluster, objects, memory).await?;
        if let (Some(state @ Ok(_)), Some(refusal)) = (&mut outcome.certificates, &observation.responses.refusal) {
            *state = Err(Unusable::Refused(refusal.clone()).into());
        }
        if !deleted {
            match self.sync_finalizer(cluster).await {
                // The finalizer changed, and with it the resource version that later writes depend on.
                Ok(true) => return Ok(Some(STEP_DELAY)),
                Ok(false) => {}
                Err(error) => outcome.failures.push(error),
            }
        }
        if is_managed {
            outcome.failures.extend(self.apply_supporting_objects(&observation).await);
        }

        let plan = plan(&observation.observed);
        // For a deleted cluster, `Settled` means that the teardown is complete, so remove the finalizer.
        if deleted && plan == Plan::Settled {
            match self.set_finalizer(cluster, /* should_be_present */ false).await {
                Ok(()) => return Ok(None),
                Err(error) => outcome.failures.push(error),
            }
        }
        if let Plan::Act(planned) = &plan {
            outcome.step_error = self.execute_step(cluster, planned, &mut memory.unreachable).await.err();
        }

        // Retry a stale step without writing the status, because that write would make the next attempt stale too.
        let is_stale = outcome.step_error.as_ref().is_some_and(ReconcileError::is_stale);
        memory.stale_steps = if is_stale { memory.stale_steps.saturating_add(1) } else { 0 };
        if is_stale && memory.stale_steps < MAX_STALE_STEPS {
            return Ok(Some(STEP_DELAY));
        }
        self.finish_pass(&observation, &plan, outcome, memory).await
    }

    /// Reports that the cluster is stalled, and returns when to look at it again.
    async fn refuse_old_version(&self, cluster: &ConclaveCluster) -> Result<Option<Duration>, ReconcileError> {
        let error = ReconcileError::TooOld(cluster.oldest_version().to_owned());
        self.report_invalid(&cluster.metadata, &error).await?;
        Ok(Some(IDLE_INTERVAL))
    }

    /// Updates operations, users and the cluster's status, and returns when to reconcile again.
    async fn finish_pass(
        &self,
        observation: &Observation,
        plan: &Plan,
        mut outcome: Outcome,
        memory: &mut ClusterMemory,
    ) -> Result<Option<Duration>, ReconcileError> {
        let cluster = &observation.objects.cluster;
        outcome.failures.extend(self.update_operations(observation).await.err());
        if cluster.metadata.deletion_timestamp.is_none() {
            let delivery = self.deliver(&observation.objects).await;
            let obstacles = obstacles(&observation.objects, outcome.issuer_error.as_ref(), &delivery);
            outcome.failures.extend(delivery.withdrawal_error);
            outcome.failures.extend(self.reconcile_users(observation, obstacles, memory).await.err());
        }

        let retry_soon = outcome.failures.iter().any(ReconcileError::is_stale);
        outcome.failures.retain(|failure| !failure.is_stale());
        match self.report(observation, plan, &outcome, memory).await {
            Err(error) if error.is_stale() => return Ok(Some(STEP_DELAY)),
            reported => reported?,
        }

        match outcome.step_error {
            // An object of another owner has the name that the step needs. No watch reports its deletion, so keep
            // polling.
            Some(ReconcileError::NameConflict { .. }) => return Ok(Some(IDLE_INTERVAL)),
            Some(error) => return Err(error),
            None => {}
        }
        // The remaining failures are not returned, because the resulting back-off would delay the repair of members.
        for error in &outcome.failures {
            self.metrics.record_failure();
            tracing::warn!(namespace = cluster.namespace(), cluster = cluster.name_any(), %error, "reconciliation failed");
        }
        Ok(Some(match plan {
            Plan::Act(_) => STEP_DELAY,
            Plan::Blocked(_) | Plan::Settled if !retry_soon => IDLE_INTERVAL,
            Plan::Wait(_) | Plan::Blocked(_) | Plan::Settled => WAITING_INTERVAL,
        }))
    }

    /// Queries the members. A state that cannot be interpreted is reported in the status.
    async fn observe(
        &self,
        cluster: &ConclaveCluster,
        objects: Objects,
        memory: &mut ClusterMemory,
    ) -> Result<Observation, ReconcileError> {
        let mut observation = match Observation::query(objects.urls(), objects, &mut memory.unreachable).await {
            Ok(observation) => observation,
            Err(unreadable) => {
                let error = unreadable.into();
                self.report_invalid(&cluster.metadata, &error).await?;
                return Err(error);
            }
        };
        observation.observed.nodes = self.caches.eligible_nodes(cluster);
        // Marks the Pods that keep terminating, so that the planner waits before it recreates them.
        memory.backoff.apply(&mut observation.observed);
        observation.add_lock_ttl().await;
        // Time during which the operator may not recreate Pods does not count against a member or the quorum.
        if cluster.spec.paused || cluster.spec.hibernate || observation.observed.status.stage == Stage::New {
            memory.unreachable = UnreachableSince::default();
        }
        Ok(observation)
    }

    /// Rereads the state, and executes the step if its preconditions still hold.
    async fn execute_step(
        &self,
        cluster: &ConclaveCluster,
        planned: &PlannedStep,
        unreachable: &mut UnreachableSince,
    ) -> Result<(), ReconcileError> {
        let namespace = cluster.namespace().unwrap_or_default();
        let name = cluster.name_any();
        let objects = live::read(&self.client, &namespace, &name).await?.ok_or(ReconcileError::Stale)?;
        let mut observation = Observation::query(objects.urls(), objects, unreachable).await?;
        observation.observed.nodes = self.caches.eligible_nodes(cluster);
        if let Some(guard) = planned.guards.iter().find(|guard| !guard.holds(&observation.observed)) {
            tracing::debug!(namespace, cluster = name, ?guard, step = ?planned.step, "step skipped because its precondition no longer holds");
            return Err(ReconcileError::Stale);
        }

        observation.execute(&self.client, self.platform, &planned.step).await?;
        self.metrics.record_step(step_name(&planned.step));
        tracing::info!(namespace, cluster = name, step = ?planned.step, why = planned.reason, "took a step");
        self.publish_event(&cluster.metadata, EventType::Normal, step_name(&planned.step), &planned.reason).await;
        if let Step::WriteStatus(status) = &planned.step
            && let Some(backup) = observation.completed_restore(&status.stage)
        {
            self.publish_event(&cluster.metadata, EventType::Normal, "Restored", &format!("restored {backup}")).await;
        }
        Ok(())
    }

    /// Updates the status of unfinished operations, and deletes those that have outlived their TTL.
    ///
    /// A write fails if the operation has changed since it was read. Otherwise an outdated view could mark an operation
    /// as accepted again, and it would run twice.
    async fn update_operations(&self, observation: &Observation) -> Result<(), ReconcileError> {
        for operation in &observation.objects.operations {
            let old = operation.status.clone().unwrap_or_default();
            if has_outlived_ttl(operation, observation.observed.now_s) {
                let api: Api<ConclaveOperation> =
                    Api::namespaced(self.client.clone(), &operation.namespace().unwrap_or_default());
                let unchanged = Preconditions { uid: operation.uid(), resource_version: operation.resource_version() };
                api.delete(&operation.name_any(), &DeleteParams::default().preconditions(unchanged)).await?;
            } else if !old.phase.is_finished() {
                let new = match operation.spec.task {
                    Task::RotateAuthority(_) => {
                        certificates::progress_of(operation, &observation.objects, observation.observed.now_s)
                    }
                    _ => progress_of(operation, &observation.objects, &observation.observed)?,
                };
                let new = report::operation(operation, new, &Time(Timestamp::now()));
                if new != old {
                    update_status(&self.client, operation, &new).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn api(&self, cluster: &ConclaveCluster) -> Api<ConclaveCluster> {
        Api::namespaced(self.client.clone(), &cluster.namespace().unwrap_or_default())
    }
}

/// Returns the step's name in events and metrics.
fn step_name(step: &Step) -> &'static str {
    match step {
        Step::WriteStatus(_) => "Decided",
        Step::CreateDisk { .. } | Step::CreateKeptDisk { .. } => "DiskCreated",
        Step::MarkDisk { .. } => "DiskMarked",
        Step::GrowDisk { .. } => "DiskGrown",
        Step::KeepDisk { .. } => "DiskKept",
        Step::ActivateDisk { .. } => "DiskActivated",
        Step::DeleteDisk { .. } => "DiskDeleted",
        Step::CreatePod { .. } => "PodCreated",
        Step::DeletePod { .. } => "PodDeleted",
        Step::AddLearner { .. } => "LearnerAdded",
        Step::AddReadReplica { .. } => "ReadReplicaAdded",
        Step::Promote { .. } => "MemberPromoted",
        Step::Replace { .. } => "MemberReplaced",
        Step::RemoveMember { .. } => "MemberRemoved",
        Step::MoveLeader { .. } => "LeaderMoved",
        Step::Compact { .. } => "HistoryCompacted",
        Step::FinalizeUpgrade => "UpgradeFinalized",
    }
}
