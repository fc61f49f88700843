//! The sync: copies between Kubernetes' Services and Conclave's catalog, as an ordinary client of both.
//!
//! The process that holds the lock serves a `term`. In it, `scope` watches the Services and EndpointSlices of each
//! namespace, and starts one task for each `import` and `export`. Their decisions are in the two `plan` modules, which
//! do no I/O.
//!
//! An installation keeps these keys:
//!
//! | Key | Purpose |
//! |---|---|
//! | `conclave-sync/INSTALLATION/lock/…` | The lock |
//! | `conclave-sync/INSTALLATION/exports/NAMESPACE/SERVICE` | A *marker*, which tells the next leader the name and lease of an export |
//! | `NAME/INSTALLATION-ADDRESS` | An exported record |
//!
//! The lock's value and the markers end with the UID of the sync's own namespace. It tells apart installations that
//! were given one name, and survives a reinstallation.
//!
//! # Invariants
//!
//! - A task writes only after both sides are completely listed. An error is never an empty list.
//! - Writes to Conclave are fenced by the lock. A write to Kubernetes starts only while the lock is held.
//! - Services share no task and no lease, so the failure of one affects no other.
//! - The work for a change does not grow with the number of instances.
//! - The end of a term removes nothing, and a term that finds both sides equal writes nothing.

mod export;
mod feed;
mod flags;
mod import;
mod intent;
mod metrics;
mod problem;
mod scope;
mod slice;
mod tally;
mod term;

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use conclave_client::{Backoff, Client, Error, Session, SessionOptions, status::is_quota_error};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use tokio::time::{Instant, sleep, timeout};

pub use self::{flags::Flags, metrics::Metrics};
use self::{
    flags::Settings,
    term::{REQUEST_TIMEOUT, Term},
};

/// Bounds the wait to release the lock. After that, the session expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds a listing of the lock's queue.
const MAX_CANDIDATES: u32 = 1_000;

/// Syncs whenever this process holds the lock, until `stop` completes.
///
/// # Errors
/// Fails if a flag or the file that it names is unusable. Everything else is retried.
pub async fn run(
    flags: &Flags,
    kubernetes: kube::Client,
    metrics: Arc<Metrics>,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let settings = flags.settings(kubernetes.default_namespace());
    metrics.export_ttl.set(settings.export_ttl.as_secs().cast_signed());

    let mut stop = pin!(stop);
    let conclave = tokio::select! {
        conclave = connect(flags) => conclave?,
        () = &mut stop => return Ok(()),
    };

    let namespace_uid = tokio::select! {
        uid = own_namespace_uid(&kubernetes) => uid,
        never = keep_renewing(&conclave, &settings) => match never {},
        () = &mut stop => return Ok(()),
    };

    let candidate = Candidate { settings, namespace_uid, conclave, kubernetes, metrics };
    let mut session = None;
    tokio::select! {
        () = candidate.run(&mut session) => {}
        () = stop => {}
    }
    close(&mut session).await;
    Ok(())
}

async fn connect(flags: &Flags) -> Result<Client, Error> {
    let options = flags.client_options()?;
    let mut backoff = Backoff::default();
    loop {
        match options.clone().connect().await {
            Ok(client) => return Ok(client),
            Err(error @ (Error::NoEndpoint | Error::BadEndpoint(_))) => return Err(error),
            Err(error) => tracing::warn!(%error, "cannot connect to Conclave; retrying"),
        }
        backoff.wait().await;
    }
}

async fn own_namespace_uid(kubernetes: &kube::Client) -> String {
    let namespace = kubernetes.default_namespace();
    let namespaces = Api::<Namespace>::all(kubernetes.clone());
    let mut backoff = Backoff::default();
    loop {
        let error = match timeout(REQUEST_TIMEOUT, namespaces.get(namespace)).await {
            Ok(Ok(found)) => return found.uid().unwrap_or_default(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, namespace, "cannot get the sync's own namespace; retrying");
        backoff.wait().await;
    }
}

/// Keeps the exports alive for a process that starts while the API server is down.
async fn keep_renewing(conclave: &Client, settings: &Settings) -> Infallible {
    // Usually, the API server answers before this pause ends.
    sleep(Duration::from_secs(1)).await;
    loop {
        export::renew_all(conclave, settings).await;
        sleep(settings.renewal_interval()).await;
    }
}

async fn close(session: &mut Option<Session>) {
    if let Some(session) = session.take() {
        _ = timeout(CLOSE_TIMEOUT, session.close()).await;
    }
}

struct Candidate {
    settings: Settings,
    namespace_uid: String,
    conclave: Client,
    kubernetes: kube::Client,
    metrics: Arc<Metrics>,
}

impl Candidate {
    /// Never returns. It leaves its current session in `session`, for the caller to close.
    async fn run(&self, session: &mut Option<Session>) {
        let mut backoff = Backoff::default();
        loop {
            let Err(error) = self.lead(session).await;
            tracing::warn!(%error, lock = self.settings.lock(), "cannot get or keep the lock; retrying");
            close(session).await;

            // A full store refuses the lock to every candidate, and that must not let the exports expire.
            if matches!(&error, Error::Refused { text, .. } if is_quota_error(text)) {
                export::renew_all(&self.conclave, &self.settings).await;
            }
            backoff.wait().await;
        }
    }

    /// Waits for the lock, and serves one term.
    async fn lead(&self, session: &mut Option<Session>) -> Result<Infallible, Error> {
        self.check_name().await?;
        let session = session.insert(Session::begin(&self.conclave, SessionOptions::default()).await?);
        let connected_since = Instant::now();

        tracing::info!(lock = self.settings.lock(), "waiting for the lock");
        let election = session.election(self.settings.lock());
        let leader = tokio::select! {
            leader = election.campaign(format!("{} {}", self.settings.identity, self.namespace_uid)) => leader?,
            Err(error) = self.become_ready_once_queued(session) => return Err(error),
            // A standby starts over too, so that `connected_since` tells how recently Conclave may have been restored.
            () = session.unprotected() => return Err(Error::SessionLost),
        };

        self.check_name().await?;
        self.metrics.set_ready(true);

        tracing::info!("leading");
        let term = Arc::new(Term::new(self, leader, connected_since));
        term.leader.run(term.serve()).await?
    }

    async fn become_ready_once_queued(&self, session: &Session) -> Result<(), Error> {
        let lock = self.settings.lock();
        let mut backoff = Backoff::default();
        while !self.conclave.participants(&lock, MAX_CANDIDATES).await?.iter().any(|kv| kv.lease == session.id()) {
            backoff.wait().await;
        }
        self.check_name().await?;
        self.metrics.set_ready(true);
        Ok(())
    }

    /// Fails if the lock or an export belongs to another installation with this name.
    async fn check_name(&self) -> Result<(), Error> {
        let holder = self.conclave.leader(&self.settings.lock()).await?;
        let markers = export::markers(&self.conclave, &self.settings).await?;
        if holder.is_none_or(|holder| holder.value.ends_with(self.namespace_uid.as_bytes()))
            && markers.iter().all(|(_, marker)| marker.namespace_uid == self.namespace_uid)
        {
            return Ok(());
        }

        self.metrics.set_ready(false);
        Err(Error::BadArgument(format!(
            "the installation name {} is in use by a sync in another namespace or Kubernetes cluster; choose another \
             name, or if that sync is gone for good, wait until its exports expire or run \
             `conclavectl del --prefix {}`",
            self.settings.installation,
            self.settings.marker_prefix(),
        )))
    }
}
