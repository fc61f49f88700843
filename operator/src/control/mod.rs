//! The reconcile loop: observes a cluster, gets one step from [`plan`](crate::plan), executes it, and repeats.
//!
//! One reconciliation of one cluster is called a *pass*.
//!
//! Observation uses the watch [`caches`] and the members' responses, so it puts no load on the API server. Objects are
//! read directly ([`live`]) only before a step.
//!
//! # Invariants
//!
//! - A step's preconditions hold for the state read just before it. Where possible, the API server enforces them too:
//!   deletions specify the UID and resource version, and status and label updates specify the resource version.
//! - A cluster's steps run one at a time. The preconditions make concurrent operators safe; leader election ([`lease`])
//!   only avoids conflicts.
//! - A cluster that matches its spec causes no writes.
//! - An unreadable resource affects no other cluster.
//!
//! This module makes no decisions about members or their data.

mod backups;
mod caches;
mod certify;
mod continuous;
mod copies;
mod error;
mod issuer;
mod lease;
mod live;
mod observation;
mod obstacles;
mod ownership;
mod pass;
mod passwords;
mod platform;
mod restores;
mod retention;
mod schedules;
mod status;
mod steps;
mod supporting;
mod users;

pub(crate) use caches::api;
pub use lease::{Lease, Lost};
pub use live::{nodes, read, read_namespaced};
pub use observation::Observation;

use std::{collections::HashMap, future::Future, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, future::join, stream};
use kube::{
    Api, Client, ResourceExt,
    api::ListParams,
    core::DeserializeGuard,
    runtime::{
        Controller,
        controller::{Action, Config},
        events::{Recorder, Reporter},
        reflector::{self, ObjectRef, Store},
        watcher,
    },
};
use tokio::sync::Mutex;

use crate::{
    access::PasswordChanges, certificates::domain, members::UnreachableSince, metrics::Metrics, observe::Backoff,
    resource::ConclaveCluster,
};
use caches::Caches;
use copies::CopyCaches;
use error::ReconcileError;
use issuer::IssuerCache;
use observation::now_s;
use platform::Platform;
use users::AppliedAccess;

/// Maximum number of concurrent reconciliations. They mostly wait for members.
const CONCURRENCY: u16 = 16;
/// Changes to a cluster that come within this time cause only one pass.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The back-off is this, doubled for each consecutive failure.
const BASE_PAUSE: Duration = Duration::from_millis(250);
/// Keeps the doubling from overflowing.
const MAX_COUNTED_FAILURES: u32 = 16;
/// Maximum back-off after repeated failures. It also bounds how long a lost member or an alarm goes unnoticed meanwhile.
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// Retry delay when clusters cannot be listed.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Namespace and name.
type ClusterKey = (String, String);

struct Operator {
    client: Client,
    platform: Platform,
    caches: Caches,
    /// `None` unless delivery is enabled.
    copies: Option<CopyCaches>,
    issuer: IssuerCache,
    clusters: Store<DeserializeGuard<ConclaveCluster>>,
    /// The clusters in the operator's own namespace, as far as `follow_deletions` has handled their changes.
    followed_clusters: Store<DeserializeGuard<ConclaveCluster>>,
    recorder: Recorder,
    metrics: Arc<Metrics>,
    /// The Kubernetes cluster domain.
    domain: String,
    memory: Mutex<HashMap<ClusterKey, ClusterMemory>>,
}

/// In-memory state for one cluster. It is safe to lose on restart.
#[derive(Clone, Default)]
struct ClusterMemory {
    unreachable: UnreachableSince,
    /// Delays the recreation of Pods that keep terminating.
    backoff: Backoff,
    /// Consecutive steps that failed because their view was out of date.
    stale_steps: u32,
    /// The users, roles and passwords that were last applied to the cluster.
    applied_access: Option<AppliedAccess>,
    /// `None` until they are read from the cluster's status.
    password_changes: Option<PasswordChanges>,
    /// Consecutive failed reconciliations.
    failures: u32,
}

/// Manages the clusters in one or all namespaces until `stop` completes, then finishes the work in progress.
///
/// # Errors
/// Fails if the CRDs are not installed.
pub async fn run(
    client: Client,
    namespace: Option<&str>,
    delivers: bool,
    identity: &str,
    metrics: Arc<Metrics>,
    stop: impl Future<Output = ()> + Send + Sync + 'static,
) -> Result<(), kube::Error> {
    let clusters: Api<DeserializeGuard<ConclaveCluster>> = caches::api(&client, namespace);
    let stop = stop.shared();
    let platform = tokio::select! {
        platform = wait_for_api_server(&client, &clusters) => platform?,
        () = stop.clone() => return Ok(()),
    };

    let (caches, triggers) = Caches::watch(&client, namespace, platform.may_list_nodes);
    let (copies, copy_changes) = delivers.then(|| CopyCaches::watch(&client, namespace)).unzip();
    let reporter = Reporter { controller: "conclave-operator".to_owned(), instance: Some(identity.to_owned()) };
    let config = Config::default().concurrency(CONCURRENCY).debounce(DEBOUNCE);
    let controller = Controller::new(clusters, watcher::Config::default())
        .with_config(config)
        .reconcile_on(triggers)
        .reconcile_on(stream::iter(copy_changes).flatten())
        .graceful_shutdown_on(stop.clone());
    let backups =
        backups::run(client.clone(), platform, namespace, controller.store(), Arc::clone(&metrics), stop.clone());
    let users = users::run(client.clone(), namespace, controller.store(), stop.clone());
    let (followed_clusters, followed) = reflector::store();
    let operator = Arc::new(Operator {
        client: client.clone(),
        platform,
        caches,
        copies,
        issuer: IssuerCache::default(),
        clusters: controller.store(),
        followed_clusters,
        recorder: Recorder::new(client, reporter),
        metrics,
        domain: domain(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()).to_owned(),
        memory: Mutex::default(),
    });

    tracing::info!(namespace = namespace.unwrap_or("all"), "managing clusters");
    let reconciling = controller.run(reconcile, after_failure, Arc::clone(&operator)).for_each(async |result| {
        if let Err(error) = result {
            tracing::debug!(%error, "reconciliation ended early");
        }
    });
    let cleaning = async {
        tokio::select! {
            _ = join(operator.withdraw_orphaned_copies(namespace), operator.follow_deletions(namespace, followed)) => {}
            () = stop => {}
        }
    };
    tokio::join!(reconciling, backups, users, cleaning);
    Ok(())
}

/// Waits until clusters can be listed, logging failures that a controller would retry silently. Exiting while the API
/// server starts would incur a growing restart back-off.
async fn wait_for_api_server(
    client: &Client,
    clusters: &Api<DeserializeGuard<ConclaveCluster>>,
) -> Result<Platform, kube::Error> {
    loop {
        let attempt = async {
            clusters.list_metadata(&ListParams::default().limit(1)).await?;
            Platform::detect(client).await
        };
        match attempt.await {
            Ok(platform) => return Ok(platform),
            // The CRDs are not installed.
            Err(kube::Error::Api(status)) if status.is_not_found() => return Err(kube::Error::Api(status)),
            Err(error) => {
                tracing::warn!(%error, "cannot reach the API server or list clusters; retrying");
                tokio::time::sleep(LIST_RETRY_DELAY).await;
            }
        }
    }
}

async fn reconcile(
    cluster: Arc<DeserializeGuard<ConclaveCluster>>,
    operator: Arc<Operator>,
) -> Result<Action, ReconcileError> {
    let cluster = match &cluster.0 {
        Ok(cluster) => cluster,
        Err(invalid) => {
            let error = ReconcileError::Invalid(invalid.error.clone());
            operator.report_invalid(&invalid.metadata, &error).await?;
            return Err(error);
        }
    };

    let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    operator.metrics.record_reconciliation();
    // The pass works on a copy, so that the lock is not held while it waits for members.
    let mut memory = operator.memory.lock().await.get(&key).cloned().unwrap_or_default();
    let result = operator.pass(cluster, &mut memory).await;
    if result.is_ok() {
        memory.failures = 0;
    }
    let mut memories = operator.memory.lock().await;
    memories.insert(key, memory);
    let requeue_after = result?;

    // A pass returns no delay if its cluster is being deleted. The final removal of a cluster triggers no
    // reconciliation, so the pass of any other cluster also drops the state of those that are gone.
    let is_deleted = requeue_after.is_none();
    if is_deleted || memories.len() > operator.clusters.len() {
        let is_present =
            |namespace: &str, name: &str| operator.clusters.get(&ObjectRef::new(name).within(namespace)).is_some();
        memories.retain(|(namespace, name), _| is_present(namespace, name));
        operator.metrics.retain(is_present);
    }
    Ok(requeue_after.map_or_else(Action::await_change, Action::requeue))
}

/// Requeues the cluster with exponential back-off.
fn after_failure(
    cluster: Arc<DeserializeGuard<ConclaveCluster>>,
    error: &ReconcileError,
    operator: Arc<Operator>,
) -> Action {
    let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    operator.metrics.record_failure();

    // The memory lock is held only briefly. If it is contended, this failure is not counted and gets the shortest
    // pause.
    let failures = operator.memory.try_lock().map_or(1, |mut memories| {
        let memory = memories.entry(key.clone()).or_default();
        memory.failures = (memory.failures + 1).min(MAX_COUNTED_FAILURES);
        memory.failures
    });
    let pause = MAX_PAUSE.min(BASE_PAUSE * 2_u32.pow(failures));
    let (namespace, name) = key;
    tracing::warn!(namespace, cluster = name, %error, pause_s = pause.as_secs_f32(), "reconciliation failed");
    Action::requeue(pause)
}
