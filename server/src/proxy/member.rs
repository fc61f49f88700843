//! One address of a member, and what a proxy knows about it.

use std::{
    cell::Cell,
    net::SocketAddr,
    time::{Duration, Instant},
};

use conclave_net::{dial, url::Url};
use tokio::{
    net::TcpStream,
    sync::{Mutex, Notify},
};

use super::link::Links;
use crate::availability::Availability;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Reported(Availability),
    /// The server answers, but sends no reports. It is etcd.
    Reachable,
    /// No report has arrived recently.
    Silent,
}

impl Condition {
    /// Members of a lower rank are used first.
    pub(super) fn rank(self) -> u8 {
        match self {
            Self::Reported(Availability::Serving) | Self::Reachable => 0,
            Self::Reported(Availability::Reluctant) => 1,
            Self::Reported(Availability::Unable) => 2,
            Self::Reported(Availability::Starting) | Self::Silent => 3,
        }
    }
}

pub(super) struct Member {
    pub(super) url: Url,
    pub(super) address: SocketAddr,
    /// Lower ones first (RFC 2782).
    pub(super) priority: u16,
    /// The gRPC proxy's connections.
    pub(super) links: Links,
    /// The task that opens a link holds this while others wait.
    pub(super) connecting: Mutex<()>,
    condition: Cell<Condition>,
    /// How long the member is tried after its equals, once a connection attempt has failed.
    cooldown: Duration,
    failed_at: Cell<Option<Instant>>,
    abandoned: Notify,
}

impl Member {
    pub(super) fn new(url: Url, address: SocketAddr, priority: u16, cooldown: Duration) -> Self {
        Self {
            url,
            address,
            priority,
            links: Links::default(),
            connecting: Mutex::default(),
            condition: Cell::new(Condition::Silent),
            cooldown,
            failed_at: Cell::new(None),
            abandoned: Notify::new(),
        }
    }

    /// Opens a connection that notices a silent machine.
    pub(super) async fn connect(&self) -> Result<TcpStream, String> {
        let connected = dial::connect_address(None, self.address).await;
        let stream = connected.map_err(|error| error.to_string()).inspect_err(|reason| self.record_failure(reason))?;
        dial::fail_when_silent(&stream).map_err(|error| error.to_string())?;
        Ok(stream)
    }

    pub(super) fn condition(&self) -> Condition {
        self.condition.get()
    }

    pub(super) fn set_condition(&self, condition: Condition) {
        if self.condition.replace(condition) != condition {
            tracing::info!(target: "conclave", endpoint = %self.url, address = %self.address, ?condition, "endpoint changed");
        }
    }

    /// Starts or restarts the cooldown.
    pub(super) fn record_failure(&self, reason: &str) {
        if !self.is_cooling_down() {
            tracing::warn!(target: "conclave", endpoint = %self.url, error = reason, rest = ?self.cooldown, "deactivated endpoint");
        }
        self.failed_at.set(Some(Instant::now()));
    }

    pub(super) fn record_success(&self) {
        self.failed_at.set(None);
    }

    pub(super) fn is_cooling_down(&self) -> bool {
        self.failed_at.get().is_some_and(|at| at.elapsed() < self.cooldown)
    }

    pub(super) fn has_failed_since(&self, moment: Instant) -> bool {
        self.failed_at.get().is_some_and(|at| at >= moment)
    }

    /// Closes the connections that carry clients' traffic to this member.
    pub(super) fn abandon(&self) {
        self.abandoned.notify_waiters();
    }

    /// Completes at the next call of [`Self::abandon`].
    pub(super) async fn abandoned(&self) {
        self.abandoned.notified().await;
    }
}
