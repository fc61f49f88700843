//! The sync: copies between Kubernetes' Services and Conclave's catalog, as an ordinary client of both.
//!
//! A process is a `candidate` while it has `contact` with the API server, and serves a `term` while it leads. In a term,
//! `scope` watches the Services and EndpointSlices of each namespace, and starts one task for each `import` and `export`.
//! Their decisions are in the two `plan` modules, which do no I/O.
//!
//! An installation keeps these keys:
//!
//! | Key | Purpose |
//! |---|---|
//! | `conclave-sync/INSTALLATION/leaders/UID/…` | The election among the Pods of one namespace |
//! | `conclave-sync/INSTALLATION/lock/…` | The *name lock*, which the leader needs for exports |
//! | `conclave-sync/INSTALLATION/exports/NAMESPACE/SERVICE` | A *marker*, which tells the next leader the name and lease of an export |
//! | `NAME/INSTALLATION-ADDRESS` | An exported record |
//!
//! The locks' values and the markers end with the UID of the sync's own namespace. It tells apart installations that
//! were given one name, and survives a reinstallation.
//!
//! # Invariants
//!
//! - A task writes only after both sides are completely listed. An error is never an empty list.
//! - Writes to Conclave are fenced by the name lock. A write to Kubernetes starts only while the process leads.
//! - A process that the API server does not answer leaves both queues, and only renews the exports.
//! - Services share no task and no lease, so the failure of one affects no other.
//! - The work for a change does not grow with the number of instances. Only tags are read again and again.
//! - The end of a term removes nothing, and a term that finds both sides equal writes nothing.

mod candidate;
mod contact;
mod export;
mod feed;
mod flags;
mod import;
mod intent;
mod metrics;
mod problem;
mod scope;
mod slice;
mod state;
mod tally;
mod term;

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use conclave_client::{Backoff, Client, Error};
use tokio::time::sleep;

use self::{
    candidate::{Candidate, Presence},
    flags::Settings,
};
pub use self::{flags::Flags, metrics::Metrics};

/// Syncs whenever this process leads, until `stop` completes.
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

    let mut presence = None;
    tokio::select! {
        never = Box::pin(stand_while_answered(settings, conclave, kubernetes, metrics, &mut presence)) => match never {},
        () = stop => {}
    }
    candidate::close(&mut presence).await;
    Ok(())
}

/// Stands for election whenever the API server answers. It leaves its current session in `presence`.
async fn stand_while_answered(
    settings: Settings,
    conclave: Client,
    kubernetes: kube::Client,
    metrics: Arc<Metrics>,
    presence: &mut Option<Presence>,
) -> Infallible {
    let namespace_uid = renew_until_answered(&conclave, &settings, &kubernetes, None).await;
    let candidate = Candidate { settings, namespace_uid, conclave, kubernetes, metrics };
    let Candidate { settings, namespace_uid, conclave, kubernetes, .. } = &candidate;
    loop {
        tokio::select! {
            never = candidate.run(presence) => match never {},
            () = contact::until_silent(kubernetes) => {}
        }

        tracing::warn!(
            "the API server has not answered for {:?}; leaving the work to another Pod",
            contact::SILENCE_LIMIT
        );
        candidate.stand_down(presence).await;
        tokio::select! {
            _ = renew_until_answered(conclave, settings, kubernetes, Some(namespace_uid)) => {}
            never = Candidate::end_at_a_break(presence) => match never {},
        }
    }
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

/// Keeps the exports alive, since no other Pod may reach the API server either. Returns the UID of the sync's namespace.
async fn renew_until_answered(
    conclave: &Client,
    settings: &Settings,
    kubernetes: &kube::Client,
    namespace_uid: Option<&str>,
) -> String {
    let mut answer = pin!(contact::until_answered(kubernetes));
    // At a start, the API server usually answers before this pause ends.
    let mut pause = if namespace_uid.is_none() { Duration::from_secs(1) } else { Duration::ZERO };
    loop {
        let renewal = async {
            sleep(pause).await;
            export::renew_all(conclave, settings, namespace_uid).await;
        };
        tokio::select! {
            uid = &mut answer => return uid,
            () = renewal => {}
        }
        pause = settings.renewal_interval();
    }
}
