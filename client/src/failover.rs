//! Chooses the member to talk to. The library and `conclavectl` share this policy.
//!
//! A member is *healthy* if it responds to a probe and knows a leader. A slow request is no reason to leave a healthy member,
//! so large reads and lock waits are never cut short. With a single endpoint there is no choice, and nothing is probed.

use std::{future::pending, time::Duration};

use conclave_proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Request, metadata::AsciiMetadataValue, transport::Channel};

use crate::{
    Endpoint, Error, TransportOptions,
    call::{AttemptOutcome, classify, is_broken, unary},
};

/// The head start of each endpoint over the next one.
const STAGGER: Duration = Duration::from_millis(250);
/// How long a request waits before its member is probed. The interval doubles up to the maximum.
const FIRST_PROBE: Duration = Duration::from_millis(500);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(4);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Ordered from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    /// The connection failed.
    Broken,
    /// The probe timed out.
    Silent,
    /// It has no leader, is shutting down or is a learner.
    Unavailable,
    Healthy,
}

/// An endpoint that accepted a connection.
struct Candidate {
    health: Health,
    index: usize,
    channel: Channel,
}

async fn probe(channel: &Channel, limit: Duration) -> Health {
    let mut request = Request::new(HealthCheckRequest::default());
    // Makes a member without a leader fail the request.
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    let response = unary::<_, HealthCheckResponse>(channel.clone(), "/grpc.health.v1.Health/Check", request);
    match timeout(limit, response).await {
        Err(_) => Health::Silent,
        Ok(Err(status)) if is_broken(&status) => Health::Broken,
        Ok(Err(status)) if matches!(classify(&status), AttemptOutcome::NotDone | AttemptOutcome::Lost) => {
            Health::Unavailable
        }
        // Any other response counts, even a rejection.
        Ok(_) => Health::Healthy,
    }
}

impl TransportOptions {
    /// Connects to the first healthy endpoint, starting at index `first`, or to the best one if none is healthy. Returns its index.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no endpoint accepts a connection; [`Error::NoEndpoint`].
    pub async fn dial_any(&self, endpoints: &[Endpoint], first: usize) -> Result<(usize, Channel), Error> {
        self.race(endpoints, first, endpoints.len()).await.map(|Candidate { index, channel, .. }| (index, channel))
    }

    /// Completes when the member at index `current` is unhealthy and another is healthy, and returns the other's index.
    ///
    /// Run it beside a request on `channel` that is safe to repeat. It never completes while the member stays healthy,
    /// and it changes nothing: the caller must switch to the returned endpoint.
    pub async fn failover(&self, endpoints: &[Endpoint], current: usize, channel: &Channel) -> usize {
        if endpoints.len() < 2 {
            return pending().await;
        }
        let mut interval = FIRST_PROBE;
        loop {
            sleep(interval).await;
            // Boxed, so that the future of every request stays small.
            if Box::pin(probe(channel, PROBE_TIMEOUT)).await == Health::Healthy {
                interval = (interval * 2).min(MAX_PROBE_INTERVAL);
            } else if let Ok(Candidate { health: Health::Healthy, index, .. }) =
                Box::pin(self.race(endpoints, current + 1, endpoints.len() - 1)).await
            {
                return index;
            }
        }
    }

    /// Dials and probes `count` endpoints from index `first`, starting one every [`STAGGER`] or when an attempt ends.
    /// Returns the first healthy one, or else the best.
    async fn race(&self, endpoints: &[Endpoint], first: usize, count: usize) -> Result<Candidate, Error> {
        let mut order = (0..count).map(|step| (first + step) % endpoints.len());
        let mut attempts = JoinSet::new();
        let mut best = Err(Error::NoEndpoint);
        loop {
            if let Some(index) = order.next() {
                let options = self.clone();
                let endpoint = endpoints[index].clone();
                let is_only = endpoints.len() == 1;
                attempts.spawn(async move {
                    let dialed = options.dial(&endpoint).await;
                    let channel = dialed.map_err(|why| Error::Unreachable { endpoint: endpoint.text, why })?;
                    let health = if is_only { Health::Healthy } else { probe(&channel, options.dial_timeout).await };
                    Ok(Candidate { health, index, channel })
                });
            }

            // Wait for an attempt to end, or for the head start to pass (`Err`). A healthy member is returned at once,
            // and any other outcome is kept if it is the best so far. A failure to connect ranks as `None`, below every
            // health.
            let rank = |outcome: &Result<Candidate, Error>| outcome.as_ref().ok().map(|found| found.health);
            match timeout(STAGGER, attempts.join_next()).await {
                Ok(Some(Ok(outcome))) if rank(&outcome) == Some(Health::Healthy) => return outcome,
                Ok(Some(Ok(outcome))) if best.is_err() || rank(&outcome) > rank(&best) => best = outcome,
                // All attempts have ended.
                Ok(None) => return best,
                // All attempts have started, and the best member is unavailable. That is probably an election, so do
                // not wait for the member whose silence caused it.
                Err(_) if order.len() == 0 && rank(&best) == Some(Health::Unavailable) => return best,
                // The head start is over, or an attempt ended without a better result.
                _ => {}
            }
        }
    }
}
