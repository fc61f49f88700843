//! Runs a probe for an agent on the instance's own machine. A member must never use this, because it allows any address.

use std::time::Duration;

use super::{Attempt, Guard, Outcome, Probe, ProbeOptions};
use crate::{Health, Options};

/// Applications filter their access logs by it.
const USER_AGENT: &str = "Consul Health Check";

impl Probe {
    /// Returns the result and the check's output.
    pub async fn run_locally(&self, options: &ProbeOptions, time_limit: Duration) -> (Health, String) {
        self.run_anywhere(options, time_limit, /* may_leave_host */ true).await
    }

    /// Like [`Self::run_locally`], but a redirect to another host, such as that of a login page, fails the probe.
    pub async fn run_on_one_host(&self, options: &ProbeOptions, time_limit: Duration) -> (Health, String) {
        self.run_anywhere(options, time_limit, /* may_leave_host */ false).await
    }

    async fn run_anywhere(
        &self,
        options: &ProbeOptions,
        time_limit: Duration,
        may_leave_host: bool,
    ) -> (Health, String) {
        let targets = ["0.0.0.0/0", "::/0"].iter().filter_map(|network| network.parse().ok()).collect();
        let everywhere = Options { targets, ..Options::default() };
        let guard = Guard::listed(&everywhere);
        let attempt = Attempt { user_agent: USER_AGENT, may_leave_host, ..Attempt::new(options, &guard, time_limit) };
        let outcome = self.exchange(&attempt).await.err().unwrap_or(Outcome::Passed);

        let output = match (attempt.http_status.get(), outcome.reason(), self) {
            (Some(status), ..) => format!("HTTP {status}"),
            (None, Some(reason), _) => reason.to_owned(),
            (None, None, Self::Tcp { address }) => format!("TCP connect {address}: Success"),
            (None, None, _) => format!("the {} probe passed", self.protocol()),
        };
        (outcome.health(), output)
    }
}
