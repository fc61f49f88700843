//! The backup and schedule controllers. They run concurrently with the cluster controller and never block it.
//!
//! A schedule creates `ConclaveBackup` resources (`schedules`). For each of those, [`next`] decides what to do, and
//! this module writes the status and creates or deletes the Pod.

use std::{fmt::Debug, sync::Arc, time::Duration};

use futures::StreamExt;
use k8s_openapi::{
    NamespaceResourceScope, api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
    core::DeserializeGuard,
    runtime::{
        Controller,
        controller::{self, Action},
        reflector::{ObjectRef, Store},
        watcher,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::{
    caches::{Cluster, api, watched},
    error::ReconcileError,
    now_s,
    ownership::check_name_conflict,
    platform::Platform,
    schedules,
};
use crate::{
    backup::{BackupAction, after_pod_rejection, next},
    manifest::{self, BACKUP, attempt_of},
    metrics::Metrics,
    report,
    resource::{BackupStatus, ConclaveBackup, ConclaveBackupSchedule, ConclaveCluster},
};

/// Retry delay after a stale read.
const STALE_RETRY_DELAY: Duration = Duration::from_millis(300);
const FAILURE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The state that both controllers share.
pub(super) struct Backups {
    pub(super) client: Client,
    pub(super) platform: Platform,
    pub(super) metrics: Arc<Metrics>,
    clusters: Store<Cluster>,
    pods: Store<Pod>,
}

/// Runs both controllers until `stop` completes.
pub(super) async fn run(
    client: Client,
    platform: Platform,
    namespace: Option<&str>,
    clusters: Store<Cluster>,
    metrics: Arc<Metrics>,
    stop: impl Future<Output = ()> + Clone + Send + Sync + 'static,
) {
    let (pods, changes) = watched(api(&client, namespace), watcher::Config::default().labels(BACKUP), backup_of);
    let backups = Arc::new(Backups { client: client.clone(), platform, metrics: Arc::clone(&metrics), clusters, pods });
    let backup_controller =
        Controller::new(api::<DeserializeGuard<ConclaveBackup>>(&client, namespace), watcher::Config::default())
            .reconcile_on(changes)
            .graceful_shutdown_on(stop.clone())
            .run(reconcile_backup, after_failure, Arc::clone(&backups));

    let schedules = api::<DeserializeGuard<ConclaveBackupSchedule>>(&client, namespace);
    let schedule_controller = Controller::new(schedules, watcher::Config::default())
        .owns(api::<DeserializeGuard<ConclaveBackup>>(&client, namespace), watcher::Config::default())
        .graceful_shutdown_on(stop)
        .run(reconcile_schedule, after_failure, backups);
    // Drop the metrics of deleted schedules. A deletion triggers no reconciliation, but every schedule has one queued,
    // which then fails with `ObjectNotFound`.
    let schedule_controller = schedule_controller.for_each(|result| {
        if let Err(controller::Error::ObjectNotFound(deleted)) = result {
            metrics.set_schedule(deleted.namespace.as_deref().unwrap_or_default(), &deleted.name, None);
        }
        std::future::ready(())
    });
    tokio::join!(backup_controller.for_each(async |_| ()), schedule_controller);
}

fn backup_of(pod: &Pod) -> Option<&str> {
    pod.labels().get(BACKUP).map(String::as_str)
}

pub(super) fn after_failure<K, C>(object: Arc<K>, error: &ReconcileError, _: Arc<C>) -> Action
where
    K: Resource<DynamicType = ()>,
{
    if error.is_stale() {
        return Action::requeue(STALE_RETRY_DELAY);
    }
    let kind = K::kind(&());
    let namespace = object.namespace();
    let name = object.name_any();
    tracing::warn!(%kind, namespace, name, %error, "reconciliation failed");
    Action::requeue(FAILURE_RETRY_DELAY)
}

async fn reconcile_schedule(
    schedule: Arc<DeserializeGuard<ConclaveBackupSchedule>>,
    backups: Arc<Backups>,
) -> Result<Action, ReconcileError> {
    schedules::reconcile(&backups, parsed(&schedule)?).await
}

async fn reconcile_backup(
    backup: Arc<DeserializeGuard<ConclaveBackup>>,
    backups: Arc<Backups>,
) -> Result<Action, ReconcileError> {
    backups.reconcile(parsed(&backup)?).await
}

/// Returns the resource, or why it cannot be parsed. The guard keeps one invalid resource from failing the watch.
fn parsed<K>(guarded: &DeserializeGuard<K>) -> Result<&K, ReconcileError> {
    guarded.0.as_ref().map_err(|invalid| ReconcileError::Invalid(invalid.error.clone()))
}

impl Backups {
    /// Returns the cluster with the last Pod settings that worked, so that a broken or unapproved change does not reach
    /// backup Pods. Returns `None` if the cluster is missing or cannot be parsed.
    pub(super) async fn cluster(&self, namespace: &str, name: &str) -> Option<ConclaveCluster> {
        _ = self.clusters.wait_until_ready().await;
        let guarded = self.clusters.get(&ObjectRef::new(name).within(namespace))?;
        let cluster = guarded.0.clone().ok()?;
        cluster.with_working_template().or(Some(cluster))
    }

    async fn reconcile(&self, backup: &ConclaveBackup) -> Result<Action, ReconcileError> {
        if backup.metadata.deletion_timestamp.is_some() {
            return Ok(Action::await_change());
        }

        // This fails only if the store's writer is dropped, and that lives as long as the controllers.
        _ = self.pods.wait_until_ready().await;
        let namespace = backup.namespace().unwrap_or_default();
        let cluster = self.cluster(&namespace, &backup.spec.cluster).await;
        let cluster = cluster.as_ref();
        let is_owned = |pod: &Pod| {
            pod.metadata.namespace == backup.metadata.namespace && backup_of(pod) == backup.metadata.name.as_deref()
        };
        // The Pod of an earlier attempt may still be terminating.
        let pod = self.pods.state_filter(is_owned).into_iter().max_by_key(|pod| attempt_of(pod));

        let next = next(backup, cluster, pod.as_deref(), now_s());
        let status = report::backup(backup, next.status, &Time(Timestamp::now()));
        if Some(&status) != backup.status.as_ref() {
            update_status(&self.client, backup, &status).await?;
        }

        match (next.action, pod, cluster) {
            (BackupAction::Requeue { after_s }, ..) => return Ok(Action::requeue(Duration::from_secs(after_s))),
            (BackupAction::DeletePod, Some(pod), _) => {
                let pods: Api<Pod> = Api::namespaced(self.client.clone(), &namespace);
                let same_pod = Preconditions { uid: pod.uid(), resource_version: None };
                pods.delete(&pod.name_any(), &DeleteParams::default().preconditions(same_pod)).await?;
            }
            (BackupAction::CreatePod { attempt }, _, Some(cluster)) => {
                self.start_attempt(cluster, backup, attempt).await?
            }
            _ => {}
        }
        Ok(Action::await_change())
    }

    /// Creates the backup Pod, unless the resource has changed since the decision. This avoids repeating a finished
    /// backup.
    async fn start_attempt(
        &self,
        cluster: &ConclaveCluster,
        backup: &ConclaveBackup,
        attempt: i32,
    ) -> Result<(), ReconcileError> {
        let namespace = backup.namespace().unwrap_or_default();
        let backup_api: Api<ConclaveBackup> = Api::namespaced(self.client.clone(), &namespace);
        if backup_api.get(&backup.name_any()).await?.resource_version() != backup.resource_version() {
            return Err(ReconcileError::Stale);
        }

        let pod = manifest::backup(cluster, backup, attempt);
        let default_resources = backup.spec.pod.resources.is_none();
        let created = self
            .platform
            .create_pod(&self.client, cluster, pod.clone(), default_resources, &PostParams::default())
            .await;
        // A Pod of this name may already exist. If it belongs to this backup, the cache was merely stale. Any other Pod
        // is a name conflict.
        let Err(error) = check_name_conflict(&self.client, &pod, BACKUP, created).await else { return Ok(()) };

        // Show causes such as a quota, a missing permission or a missing service account in the status.
        let old = backup.status.clone().unwrap_or_default();
        let status = BackupStatus { message: error.to_string(), ..old.clone() };
        // A rejected Pod uses up no attempt, so `after_pod_rejection` fails the backup after a time limit instead.
        let status = if error.is_rejection() { after_pod_rejection(backup, status, now_s()) } else { status };
        let status = report::backup(backup, status, &Time(Timestamp::now()));
        if !error.is_stale() && status != old {
            update_status(&self.client, backup, &status).await?;
        }
        Err(error)
    }
}

/// Writes the status, provided the object has not changed since it was read.
pub(super) async fn update_status<K, S>(client: &Client, object: &K, status: &S) -> Result<(), ReconcileError>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
    S: Serialize,
{
    let api: Api<K> = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let change = json!({ "metadata": { "resourceVersion": object.resource_version() }, "status": status });
    api.patch_status(&object.name_any(), &PatchParams::default(), &Patch::Merge(change)).await?;
    Ok(())
}
