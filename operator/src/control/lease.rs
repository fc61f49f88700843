//! Leader election among operators, using a Kubernetes `Lease`. It only avoids duplicate work: each step's
//! preconditions already make concurrent operators safe.

use std::time::Duration;

use k8s_openapi::{
    api::coordination::v1::{Lease as Record, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta},
    jiff::Timestamp,
};
use kube::{Api, Client, api::PostParams};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The lease expires if it is not renewed for this long.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// A leader that cannot renew for this long stops, before another operator can take over.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const RETRY_PERIOD: Duration = Duration::from_secs(2);

pub struct Lease {
    api: Api<Record>,
    name: String,
    identity: String,
    /// The last observed record and when it first appeared. The record's own timestamps come from another clock and are
    /// not trusted.
    seen: Option<(LeaseSpec, Instant)>,
    /// When the last successful attempt to hold the lease started.
    renewed_at: Instant,
}

/// Another operator may have become the leader.
#[derive(Debug, thiserror::Error)]
#[error("the lease could not be renewed in time, so another operator may have taken over")]
pub struct Lost;

impl Lease {
    /// `identity` must be unique to this process.
    #[must_use]
    pub fn new(client: &Client, namespace: &str, name: &str, identity: &str) -> Self {
        let api = Api::namespaced(client.clone(), namespace);
        Self { api, name: name.to_owned(), identity: identity.to_owned(), seen: None, renewed_at: Instant::now() }
    }

    /// Waits until this process is the leader.
    pub async fn acquire(&mut self) {
        let mut logged_holder = None;
        loop {
            match timeout(RENEW_DEADLINE, self.try_acquire_or_renew()).await {
                Ok(Ok(true)) => return,
                Ok(Ok(false)) => {
                    let holder = self.seen.as_ref().and_then(|(spec, _)| spec.holder_identity.clone());
                    if logged_holder != holder {
                        tracing::info!(holder, "another operator holds the lease; waiting");
                        logged_holder = holder;
                    }
                }
                Ok(Err(error)) => tracing::warn!(%error, "cannot acquire the lease"),
                Err(_) => tracing::warn!("cannot acquire the lease: the API server did not respond in time"),
            }
            sleep(RETRY_PERIOD).await;
        }
    }

    /// Renews the lease until it is lost or renewal has failed for too long.
    pub async fn keep(&mut self) -> Lost {
        loop {
            // Each renewal advances `renewed_at`, and with it the deadline.
            let deadline = self.renewed_at + RENEW_DEADLINE;
            let is_renewed = timeout_at(deadline, self.renew()).await.unwrap_or(false);
            if !is_renewed {
                return Lost;
            }
        }
    }

    /// Retries until the lease is renewed. Returns false if another process holds it. A slow attempt is not
    /// abandoned, because the next one would be as slow and have less time.
    async fn renew(&mut self) -> bool {
        loop {
            sleep(RETRY_PERIOD).await;
            match self.try_acquire_or_renew().await {
                Ok(held) => return held,
                Err(error) => tracing::warn!(%error, "cannot renew the lease"),
            }
        }
    }

    /// Releases the lease, so that the next leader need not wait for it to expire.
    pub async fn release(mut self) {
        let Ok(Some(mut record)) = self.api.get_opt(&self.name).await else { return };
        let spec = record.spec.get_or_insert_default();
        if spec.holder_identity.as_ref() == Some(&self.identity) {
            spec.holder_identity = None;
            self.seen = None;
            _ = self.api.replace(&self.name, &PostParams::default(), &record).await;
        }
    }

    /// Acquires or renews the lease. Returns false if another process holds it. A write conflict is an error to retry:
    /// the other writer may be an earlier attempt of this process whose response was lost.
    async fn try_acquire_or_renew(&mut self) -> Result<bool, kube::Error> {
        let started = Instant::now();
        let Some(mut record) = self.api.get_opt(&self.name).await? else {
            let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
            let record = Record { metadata, spec: Some(self.renewed_spec(&LeaseSpec::default())) };
            self.api.create(&PostParams::default(), &record).await?;
            self.renewed_at = started;
            return Ok(true);
        };

        // Every renewal changes the record, so one that stays the same for `LEASE_DURATION` has expired.
        let spec = record.spec.unwrap_or_default();
        if self.seen.as_ref().is_none_or(|(observed, _)| *observed != spec) {
            self.seen = Some((spec.clone(), Instant::now()));
        }
        let is_expired = self.seen.as_ref().is_some_and(|(_, since)| since.elapsed() >= LEASE_DURATION);
        let is_free = spec.holder_identity.as_ref().is_none_or(|holder| holder.is_empty() || *holder == self.identity);
        if !is_free && !is_expired {
            return Ok(false);
        }

        record.spec = Some(self.renewed_spec(&spec));
        self.api.replace(&self.name, &PostParams::default(), &record).await?;
        self.renewed_at = started;
        Ok(true)
    }

    fn renewed_spec(&self, old: &LeaseSpec) -> LeaseSpec {
        let now = Some(MicroTime(Timestamp::now()));
        let is_mine = old.holder_identity.as_ref() == Some(&self.identity);
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
            acquire_time: if is_mine { old.acquire_time.clone() } else { now.clone() },
            lease_transitions: Some(old.lease_transitions.unwrap_or(0) + i32::from(!is_mine)),
            renew_time: now,
            ..LeaseSpec::default()
        }
    }
}
