//! One period of leadership, and what its tasks share. Each term lists both sides afresh.

use std::{convert::Infallible, sync::Arc, time::Duration};

use conclave_client::{Client, Error, Get, Leader, RequestOp};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Metrics,
    candidate::Candidate,
    export::{self, Leases},
    flags::Settings,
    import::PodWatches,
    scope::{self, View},
};

/// The limit on concurrent requests for slices. Each needs a connection of its own.
const SLICE_REQUESTS: usize = 32;
const EVENT_REQUESTS: usize = 4;
/// The limit on concurrent listings of Conclave's keys, which bounds their memory.
const LISTINGS: usize = 16;
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const METRIC_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Term {
    pub(super) settings: Settings,
    /// The UID of the sync's own namespace.
    pub(super) namespace_uid: String,
    pub(super) conclave: Client,
    pub(super) kubernetes: kube::Client,
    pub(super) metrics: Arc<Metrics>,
    leader: Arc<Leader>,
    /// Without it, the term only imports.
    name_lock: Option<Arc<Leader>>,
    /// Since when this process has been in contact with Conclave without a break.
    pub(super) connected_since: Instant,
    pub(super) leases: Leases,
    pub(super) pods: PodWatches,
    pub(super) slice_requests: Semaphore,
    pub(super) event_requests: Semaphore,
    pub(super) listings: Semaphore,
}

impl Term {
    pub(super) fn new(
        candidate: &Candidate,
        leader: Arc<Leader>,
        name_lock: Option<Arc<Leader>>,
        connected_since: Instant,
    ) -> Self {
        Self {
            settings: candidate.settings.clone(),
            namespace_uid: candidate.namespace_uid.clone(),
            conclave: candidate.conclave.clone(),
            kubernetes: candidate.kubernetes.clone(),
            metrics: Arc::clone(&candidate.metrics),
            leader,
            name_lock,
            connected_since,
            leases: Leases::default(),
            pods: PodWatches::default(),
            slice_requests: Semaphore::new(SLICE_REQUESTS),
            event_requests: Semaphore::new(EVENT_REQUESTS),
            listings: Semaphore::new(LISTINGS),
        }
    }

    pub(super) fn may_export(&self) -> bool {
        self.name_lock.is_some()
    }

    /// Syncs until the future is dropped, which ends all its tasks.
    pub(super) async fn serve(self: &Arc<Self>) -> Result<Infallible, Error> {
        let mut markers =
            if self.may_export() { export::markers(&self.conclave, &self.settings).await? } else { Vec::new() };
        for (service, marker) in &markers {
            self.leases.insert(marker.lease, service);
        }
        let _leading = self.metrics.lead();

        let mut tasks = JoinSet::new();
        for namespace in &self.settings.scopes {
            let inherited;
            (inherited, markers) = markers
                .into_iter()
                .partition(|(service, _)| namespace.as_ref().is_none_or(|namespace| *namespace == service.namespace));
            tasks.spawn(scope::run(Arc::clone(self), namespace.clone(), inherited));
        }
        // The other markers are from namespaces that are no longer watched, so their Services count as deleted.
        for (service, marker) in markers {
            let (_, view) = watch::channel(View { is_listed: true, ..View::default() });
            tasks.spawn(export::run(Arc::clone(self), service, view, Some(marker)));
        }

        loop {
            tokio::select! {
                Some(ended) = tasks.join_next() => ended.expect("no task of the sync panics"),
                () = sleep(METRIC_INTERVAL) => {}
            }
            self.metrics.set_oldest_renewal(self.leases.oldest_renewal());
        }
    }

    /// Applies `operations` to Conclave, if this process still holds the name lock. Returns the revision.
    pub(super) async fn commit(&self, operations: Vec<RequestOp>) -> Result<i64, Error> {
        let name_lock = self.name_lock.as_ref().ok_or(Error::Fenced)?;
        let fenced = self.conclave.transaction().when(name_lock.guard().fence());
        let outcome = operations.into_iter().fold(fenced, |txn, operation| txn.then(operation)).commit().await?;
        if outcome.succeeded { Ok(outcome.revision) } else { Err(Error::Fenced) }
    }

    /// Asks Conclave whether this process still leads. The news that its key was deleted may still be on its way.
    pub(super) async fn confirm_leadership(&self) -> Result<(), Error> {
        let guard = self.leader.guard();
        // The read makes the comparison linearizable.
        let outcome =
            self.conclave.transaction().when(guard.fence()).then(Get::key(guard.key().clone())).commit().await?;
        if outcome.succeeded { Ok(()) } else { Err(Error::Fenced) }
    }

    /// Sends a request to the API server once `limit` admits it, if this process still leads.
    pub(super) async fn request<T>(
        &self,
        limit: &Semaphore,
        request: impl Future<Output = kube::Result<T>>,
    ) -> kube::Result<T> {
        let _permit = limit.acquire().await;
        if self.leader.should_stop() || self.name_lock.as_ref().is_some_and(|lock| lock.should_stop()) {
            return Err(kube::Error::Service(Error::Fenced.into()));
        }
        let response = timeout(REQUEST_TIMEOUT, request).await;
        response.unwrap_or_else(|_| Err(kube::Error::Service("the API server did not respond in time".into())))
    }
}
