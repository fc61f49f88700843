//! Decides when this process imports, and when it also exports.
//!
//! The Pods of one namespace elect a leader, for which no other namespace competes. That leader then queues for the
//! *name lock*, which all syncs with the installation's name share. Exports need it, because their keys have only that
//! name. Imports do not.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use conclave_client::{Backoff, Client, Error, KeyValue, Leader, Session, SessionOptions, status::is_quota_error};
use tokio::time::{Instant, sleep, timeout};

use super::{Metrics, export, flags::Settings, term::Term};

/// Bounds the wait to release the locks. After that, the session expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds a listing of a lock's queue.
const MAX_CANDIDATES: u32 = 1_000;
/// How often a leader without the name lock checks the name's owner.
const NAME_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Candidate {
    pub(super) settings: Settings,
    /// The UID of the sync's own namespace.
    pub(super) namespace_uid: String,
    pub(super) conclave: Client,
    pub(super) kubernetes: kube::Client,
    pub(super) metrics: Arc<Metrics>,
}

/// A session, and since when this process has been in contact with Conclave without a break.
pub(super) struct Presence {
    session: Session,
    since: Instant,
}

/// Releases both locks, and leaves their queues.
pub(super) async fn close(presence: &mut Option<Presence>) {
    if let Some(presence) = presence.take() {
        _ = timeout(CLOSE_TIMEOUT, presence.session.close()).await;
    }
}

/// Returns whether only another login can help, so that the Pod must not look ready.
fn needs_credentials(error: &Error) -> bool {
    match error {
        Error::Login(_) => true,
        Error::Refused { text, .. } => text.contains("user name is empty"),
        _ => false,
    }
}

impl Candidate {
    /// Leaves both queues, but stays present with a new session. Otherwise the next term would have to assume that
    /// Conclave was restored, and would keep departed instances in their Services for a while.
    pub(super) async fn stand_down(&self, presence: &mut Option<Presence>) {
        let since = presence.as_ref().map(|presence| presence.since);
        let begun = timeout(CLOSE_TIMEOUT, Session::begin(&self.conclave, SessionOptions::default())).await;
        close(presence).await;

        *presence = begun.ok().and_then(Result::ok).zip(since).map(|(session, since)| Presence { session, since });
    }

    /// Ends `presence` at the first break in the contact with Conclave.
    pub(super) async fn end_at_a_break(presence: &mut Option<Presence>) -> Infallible {
        if let Some(Presence { session, .. }) = presence {
            session.unprotected().await;
        }
        close(presence).await;
        pending().await
    }

    /// Leaves its current session in `presence`, for the caller to close.
    pub(super) async fn run(&self, presence: &mut Option<Presence>) -> Infallible {
        let mut backoff = Backoff::default();
        loop {
            let Err(error) = self.lead(presence).await;
            tracing::warn!(%error, lock = self.election(), "cannot get or keep the lock; retrying");
            close(presence).await;
            if needs_credentials(&error) {
                self.metrics.set_ready(false);
            }

            // A full store refuses the lock to every candidate, and that must not let the exports expire.
            if matches!(&error, Error::Refused { text, .. } if is_quota_error(text)) {
                export::renew_all(&self.conclave, &self.settings, Some(&self.namespace_uid)).await;
            }
            backoff.wait().await;
        }
    }

    fn election(&self) -> String {
        self.settings.election(&self.namespace_uid)
    }

    async fn campaign(&self, session: &Session, lock: String) -> Result<Leader, Error> {
        session.election(lock).campaign(format!("{} {}", self.settings.identity, self.namespace_uid)).await
    }

    /// Waits to be elected, and serves until a lock is lost.
    async fn lead(&self, presence: &mut Option<Presence>) -> Result<Infallible, Error> {
        let current = if let Some(kept) = presence.take() {
            kept
        } else {
            let session = Session::begin(&self.conclave, SessionOptions::default()).await?;
            Presence { session, since: Instant::now() }
        };
        let connected_since = current.since;
        let session = &presence.insert(current).session;

        tracing::info!(lock = self.election(), "waiting for the lock");
        let leader = tokio::select! {
            leader = self.campaign(session, self.election()) => Arc::new(leader?),
            Err(error) = self.become_ready_once_queued(session) => return Err(error),
            // A standby starts over too, so that `connected_since` tells how recently Conclave may have been restored.
            () = session.unprotected() => return Err(Error::SessionLost),
        };
        self.metrics.set_ready(true);

        let term = |name_lock| Arc::new(Term::new(self, Arc::clone(&leader), name_lock, connected_since));
        let serve = async {
            let name_lock = tokio::select! {
                name_lock = self.claim_name(session) => Arc::new(name_lock?),
                Err(error) = self.import_while_name_is_taken(session, term(None)) => return Err(error),
            };
            tracing::info!("leading");
            name_lock.run(term(Some(Arc::clone(&name_lock))).serve()).await?
        };
        leader.run(Box::pin(serve)).await?
    }

    async fn become_ready_once_queued(&self, session: &Session) -> Result<(), Error> {
        let lock = self.election();
        let mut backoff = Backoff::default();
        while !self.conclave.participants(&lock, MAX_CANDIDATES).await?.iter().any(|kv| kv.lease == session.id()) {
            backoff.wait().await;
        }
        self.metrics.set_ready(true);
        Ok(())
    }

    /// Waits for the name lock. It leaves the lock to a namesake that has exports, even while that one is away.
    async fn claim_name(&self, session: &Session) -> Result<Leader, Error> {
        loop {
            while self.has_namesake_exports().await? {
                sleep(NAME_CHECK_INTERVAL).await;
            }
            let name_lock = self.campaign(session, self.settings.name_lock()).await?;
            if !self.has_namesake_exports().await? {
                return Ok(name_lock);
            }
            name_lock.resign().await?;
        }
    }

    /// Serves `term` once it is clear that only a namesake keeps this process from the name lock.
    async fn import_while_name_is_taken(&self, session: &Session, term: Arc<Term>) -> Result<Infallible, Error> {
        loop {
            sleep(NAME_CHECK_INTERVAL).await;
            let (ahead, is_queued) = self.ahead_for_name(session).await?;
            let is_taken = (is_queued && !ahead.is_empty()) || self.has_namesake_exports().await?;
            if is_taken && !ahead.iter().any(|candidate| self.is_of_this_namespace(candidate)) {
                break;
            }
        }

        tracing::warn!("leading, but only importing: {}", self.settings.describe_taken_name());
        term.serve().await
    }

    /// Returns the candidates that get the name lock before this process, and whether this process is queued.
    async fn ahead_for_name(&self, session: &Session) -> Result<(Vec<KeyValue>, bool), Error> {
        let mut queue = self.conclave.participants(&self.settings.name_lock(), MAX_CANDIDATES).await?;
        let position = queue.iter().position(|candidate| candidate.lease == session.id());
        queue.truncate(position.unwrap_or(queue.len()));
        Ok((queue, position.is_some()))
    }

    fn is_of_this_namespace(&self, candidate: &KeyValue) -> bool {
        candidate.value.ends_with(self.namespace_uid.as_bytes())
    }

    /// A *namesake* is a sync with this installation's name, in another namespace or Kubernetes cluster. Restored
    /// exports do not count, because they usually list the Pods of a Kubernetes cluster that was lost.
    async fn has_namesake_exports(&self) -> Result<bool, Error> {
        let markers = export::markers(&self.conclave, &self.settings).await?;
        Ok(markers.iter().any(|(_, marker)| !marker.is_restored && marker.namespace_uid != self.namespace_uid))
    }
}
