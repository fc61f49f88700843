//! Keeps the node's `serfHealth` check alive.
//!
//! That is a TTL check, so a heartbeat only renews a lease and writes nothing to the log. A new leader restarts the TTL,
//! so time without a quorum does not count.

use std::time::Duration;

use bytes::Bytes;
use conclave_registry::{Health, liveness};
use futures::future::join_all;
use http::Method;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Machine, Token};
use crate::{ApiError, api::Request, encoded, log::warn};

/// Outlasts a restart, or two silent members in a row.
pub(super) const LIVENESS_TTL: Duration = Duration::from_secs(11);
const INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Machine {
    /// The request that shows the machine to be alive. It needs write permission on the node.
    pub(crate) fn heartbeat(&self, token: &Token) -> Request {
        let path = format!("agent/check/pass/{}?note={}", liveness::CHECK_ID, encoded(liveness::ALIVE_OUTPUT));
        let request = self.link.request(Method::PUT, &path, token, Bytes::new());
        Request { node: self.link.node.clone().or_else(|| self.node.claimed.borrow().clone()), ..request }
    }

    /// Sends heartbeats, which also find out whether the current member works. Never completes.
    pub(super) async fn stay_alive(&self) {
        let mut was_cut_off = false;
        let mut last_contact = Instant::now();
        loop {
            let started = Instant::now();
            let outcome = self.beat(/* may_have_failed */ last_contact.elapsed() > LIVENESS_TTL).await;

            let is_cut_off = outcome.as_ref().is_err_and(ApiError::is_transient);
            match outcome {
                Err(error) if is_cut_off && !was_cut_off => warn(format_args!("{error}; trying the next member")),
                // In both cases, the cluster may have lost registrations.
                Err(error) if error.has_status(404) => self.round_due.notify_one(),
                _ if was_cut_off && !is_cut_off => self.round_due.notify_one(),
                _ => {}
            }
            was_cut_off = is_cut_off;
            if !is_cut_off {
                last_contact = started;
            }
            sleep_until(started + if is_cut_off { RETRY_INTERVAL } else { INTERVAL }).await;
        }
    }

    async fn beat(&self, may_have_failed: bool) -> Result<(), ApiError> {
        if !self.node.is_token_denied.get() {
            match self.beat_with_token(may_have_failed).await {
                Err(error) if error.has_status(403) && self.node.claimed.borrow().is_some() => {
                    self.node.warn_once(&format!("this machine's token may no longer write its node: {error}"));
                }
                outcome => return outcome,
            }
        }
        self.beat_with_secret().await
    }

    async fn beat_with_token(&self, may_have_failed: bool) -> Result<(), ApiError> {
        let api = &self.link.api;
        let read = self.link.request(Method::GET, "health/checks/consul", &Token::Own, Bytes::new());
        if self.node.claimed.borrow().is_none() {
            return api.test_contact(&read).await;
        }

        // The heartbeat would return the node's instances to service, including those that have failed meanwhile.
        if may_have_failed {
            api.test_contact(&read).await?;
            let mut failing = self.all_checks();
            failing.retain(|check| check.health() == Some(Health::Critical));
            let _ = timeout(INTERVAL, join_all(failing.iter().map(|check| check.send_latest(&self.link)))).await;
        }
        api.test_contact(&self.heartbeat(&Token::Own)).await
    }

    /// Keeps an agent's node alive after its token was deleted. The secret cannot revive a node that has failed.
    async fn beat_with_secret(&self) -> Result<(), ApiError> {
        let Some(identity) = self.node.identity.borrow().clone() else { return Ok(()) };
        let request = self.link.request(Method::PUT, "agent/alive", &Token::Own, identity.secret.into());
        let outcome = self.link.api.test_contact(&request).await;

        let is_refused = outcome.as_ref().is_err_and(|error| !error.is_transient());
        self.node.is_token_denied.set(!is_refused);
        if is_refused {
            self.node.has_claim_lapsed.set(true);
        } else if outcome.is_ok() {
            self.node.has_claim_lapsed.set(false);
            self.node.claimed.replace(Some(identity.name));
        }
        outcome
    }
}
