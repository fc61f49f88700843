//! Passes a program's request to a member that works, and keeps track of which one does.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, Response};
use serde_json::Value;
use tokio::time::sleep;

use super::{Api, ApiError, Request, says_no_leader};

/// How long a failed request is repeated. Consul waits as long for a leader.
const RETRY_WINDOW: Duration = Duration::from_secs(7);
/// After this long without contact, requests are no longer repeated. The machine is about to lose its sessions, and the
/// holder of a lock must use up its own retries before the lock delay ends.
const MAX_SILENCE: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Exceeds the longest blocking query.
const MAX_WAIT: Duration = Duration::from_secs(11 * 60);
/// How long a write that cannot be repeated may still take after its member was given up. It may outlast an election.
const WRITE_GRACE: Duration = Duration::from_secs(5);
const CONTACT_TIMEOUT: Duration = Duration::from_millis(2_500);

impl Request {
    /// Whether a second execution is harmless. That of a write to a key could undo another client's write, or report a
    /// conflict with itself.
    fn is_repeatable(&self) -> bool {
        let idempotent = ["agent/", "catalog/", "session/renew/", "session/destroy/"];
        self.method == Method::GET || idempotent.iter().any(|prefix| self.path.starts_with(prefix))
    }

    /// The path without its query.
    pub(crate) fn route(&self) -> &str {
        self.path.split_once('?').map_or(&self.path, |(route, _)| route)
    }

    fn query(&self) -> form_urlencoded::Parse<'_> {
        form_urlencoded::parse(self.path.split_once('?').unwrap_or_default().1.as_bytes())
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        self.query().filter(|(given, _)| given == name).last().map(|(_, value)| value.into_owned())
    }

    /// Prepares a repetition. A blocking query may return early, but blocking again could exceed its client's timeout.
    pub(crate) fn stop_blocking(&mut self) {
        self.take_parameter("index");
        self.take_parameter("hash");
    }

    pub(crate) fn take_parameter(&mut self, name: &str) -> Option<String> {
        let value = self.parameter(name)?;
        let others = self.query().filter(|(given, _)| given != name);
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(others).finish();
        self.path = format!("{}?{query}", self.route());
        Some(value)
    }
}

impl Api {
    /// Spreads the machines of a site over the members.
    pub(crate) fn start_at_random_member(&self) {
        self.current.send_replace(rand::random_range(..self.origins.len()));
    }

    /// Sends a request that needs a leader, once. Gives up the current member unless it answers promptly.
    pub(crate) async fn test_contact(&self, request: &Request) -> Result<(), ApiError> {
        let member = *self.current.borrow();
        let outcome = self.attempt::<Value>(member, request, CONTACT_TIMEOUT).await;
        match &outcome {
            Err(error) if error.is_transient() => self.give_up(member),
            _ => self.last_contact.set(Instant::now()),
        }
        outcome.map(drop)
    }

    /// Returns a member's response, whatever its status. Relies on regular calls of [`Self::test_contact`].
    pub(crate) async fn forward(&self, mut request: Request) -> Result<Response<Bytes>, ApiError> {
        let needs_no_leader = ["stale", "cached"].iter().any(|name| request.parameter(name).is_some())
            || ["status/", "agent/health/"].iter().any(|prefix| request.path.starts_with(prefix));
        let first = *self.current.borrow();
        let mut first_failure = None;
        let mut attempts = 0;
        loop {
            let outcome = self.exchange_until_given_up((first + attempts) % self.origins.len(), &request).await;
            attempts += 1;

            let has_time = first_failure.get_or_insert_with(Instant::now).elapsed() < RETRY_WINDOW
                && self.last_contact.get().elapsed() < MAX_SILENCE;
            let may_continue = has_time || (needs_no_leader && attempts <= self.origins.len());
            let should_repeat = match &outcome {
                Err(ApiError::Unreachable { was_sent, .. }) => !was_sent || request.is_repeatable(),
                // Status 500 also reports invalid input, for which waiting does not help.
                Ok(response) if response.status() == 500 && request.is_repeatable() => {
                    says_no_leader(response.body()) || attempts < self.origins.len()
                }
                _ => false,
            };
            if !should_repeat || !may_continue {
                return outcome;
            }

            request.stop_blocking();
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn exchange_until_given_up(&self, member: usize, request: &Request) -> Result<Response<Bytes>, ApiError> {
        let mut current = self.current.subscribe();
        let given_up = async {
            // A repeated request may have reached the next member before the others move there.
            while current.changed().await.is_ok() && self.origins.len() > 1 && *current.borrow() == member {}
            if !request.is_repeatable() {
                sleep(WRITE_GRACE).await;
            }
        };
        tokio::select! {
            biased;
            outcome = self.exchange(member, request, MAX_WAIT) => outcome,
            () = given_up => Err(ApiError::Unreachable {
                url: self.origins[member].clone(),
                reason: "the member is silent or has no leader".to_owned(),
                was_sent: true,
            }),
        }
    }
}
