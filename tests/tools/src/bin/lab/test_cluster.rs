//! One `ConclaveCluster`, as its user sees it.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use conclave_operator::{
    manifest::{CLIENT_PORT, Names},
    resource::{ConclaveCluster, ConclaveOperation, OperationSpec, Phase, RecoverQuorum, Task},
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use kube::{
    Api, Client,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::Value;

/// Timeout for operations that copy little data. Generous, as speed is not under test.
pub(super) const BOUND: Duration = Duration::from_secs(180);
/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct TestCluster {
    pub name: String,
    pub clusters: Api<ConclaveCluster>,
    pub pods: Api<Pod>,
    pub claims: Api<PersistentVolumeClaim>,
    pub operations: Api<ConclaveOperation>,
    services: Api<Service>,
}

impl TestCluster {
    #[must_use]
    pub(crate) fn new(client: &Client, namespace: &str, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            clusters: Api::namespaced(client.clone(), namespace),
            pods: Api::namespaced(client.clone(), namespace),
            claims: Api::namespaced(client.clone(), namespace),
            operations: Api::namespaced(client.clone(), namespace),
            services: Api::namespaced(client.clone(), namespace),
        }
    }

    /// # Errors
    /// Fails if the API server rejects the request.
    pub(crate) async fn create(&self, spec: Value) -> Result<()> {
        let cluster = ConclaveCluster::new(&self.name, serde_json::from_value(spec)?);
        self.clusters.create(&PostParams::default(), &cluster).await?;
        Ok(())
    }

    /// Merges this into the specification.
    ///
    /// # Errors
    /// Fails if the API server rejects the request.
    pub(crate) async fn change(&self, spec: Value) -> Result<()> {
        let change = Patch::Merge(serde_json::json!({ "spec": spec }));
        self.clusters.patch(&self.name, &PatchParams::default(), &change).await?;
        Ok(())
    }

    /// # Errors
    /// If it is not there.
    pub(crate) async fn get(&self) -> Result<ConclaveCluster> {
        Ok(self.clusters.get(&self.name).await?)
    }

    /// Waits until the current spec is reconciled, and returns the time taken.
    ///
    /// # Errors
    /// Fails with the last status after `bound`.
    pub(crate) async fn settled(&self, bound: Duration) -> Result<Duration> {
        self.until("to settle", bound, async |cluster| is_settled(cluster).then_some(())).await
    }

    /// Waits for a condition on the resource, and returns the time taken.
    ///
    /// # Errors
    /// Fails with the last status after `bound`.
    pub(crate) async fn until(
        &self,
        description: &str,
        bound: Duration,
        is_true: impl AsyncFn(&ConclaveCluster) -> Option<()>,
    ) -> Result<Duration> {
        let started = Instant::now();
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        loop {
            ticker.tick().await;
            // Tolerate API server restarts.
            let cluster = match self.get().await {
                Err(_) if started.elapsed() <= bound => continue,
                result => result?,
            };
            if is_true(&cluster).await.is_some() {
                return Ok(started.elapsed());
            }
            if started.elapsed() > bound {
                let status = serde_json::to_string_pretty(&cluster.status)?;
                bail!("{} needs longer than {bound:?} {description}: {status}", self.name);
            }
        }
    }

    /// Creates an operation. `kept_s` is its TTL after completion; `None` keeps it forever.
    ///
    /// # Errors
    /// Fails if the API server rejects it.
    pub(crate) async fn send_request(&self, request: &str, task: Task, kept_s: Option<i32>) -> Result<()> {
        let spec = OperationSpec { cluster: self.name.clone(), task, ttl_seconds_after_finished: kept_s };
        self.operations.create(&PostParams::default(), &ConclaveOperation::new(request, spec)).await?;
        Ok(())
    }

    /// Recovers quorum from one member and returns the final phase.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(crate) async fn recover(&self, request: &str, survivor: &str) -> Result<Phase> {
        let task = Task::RecoverQuorum(RecoverQuorum { survivor: survivor.to_owned(), accept_data_loss: true });
        self.order(request, task, BOUND).await
    }

    /// Runs an operation and returns its final phase.
    ///
    /// # Errors
    /// Fails on timeout.
    pub(crate) async fn order(&self, request: &str, task: Task, bound: Duration) -> Result<Phase> {
        self.send_request(request, task, None).await?;
        let phase = async || Some(self.operations.get(request).await.ok()?.status?.phase);
        self.until("to finish an operation", bound, async |_| phase().await?.is_finished().then_some(())).await?;
        phase().await.context("not found")
    }

    /// Returns the in-cluster client URL.
    ///
    /// # Errors
    /// Fails if the service is missing.
    pub(crate) async fn url(&self) -> Result<String> {
        let service = self.services.get(&self.name).await?;
        let address = service.spec.and_then(|spec| spec.cluster_ip).context("the service has no address")?;
        let address = SocketAddr::new(address.parse()?, CLIENT_PORT);
        Ok(Names::of(&self.get().await?).client_url_at(address))
    }

    /// Lists the members' Pods.
    ///
    /// # Errors
    /// Fails if the API server rejects the request.
    pub(crate) async fn members(&self) -> Result<Vec<Pod>> {
        let ours = ListParams::default().labels(&format!("conclave.dev/cluster={}", self.name));
        Ok(self.pods.list(&ours).await?.items)
    }

    /// Returns the leader's Pod name from the status.
    ///
    /// # Errors
    /// Fails if there is no leader.
    pub(crate) async fn leader(&self) -> Result<String> {
        self.get().await?.status.and_then(|status| status.leader).context("no leader")
    }

    /// Deletes a Pod without a grace period, as if its node lost power.
    ///
    /// # Errors
    /// Fails if the API server rejects the request.
    pub(crate) async fn kill_pod(&self, name: &str) -> Result<()> {
        self.pods.delete(name, &DeleteParams::default().grace_period(0)).await?;
        Ok(())
    }
}

/// Returns whether the latest spec is reconciled.
pub(super) fn is_settled(cluster: &ConclaveCluster) -> bool {
    cluster.status.as_ref().is_some_and(|status| {
        let rests = status.conditions.iter().any(|one| one.type_ == "Progressing" && one.reason == "Settled");
        rests && status.observed_generation == cluster.metadata.generation
    })
}
