//! The connection that a client uses, and when it moves to another.

use std::{sync::Arc, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};
use tonic::{Status, Streaming};

use crate::{
    Client, Error,
    call::{FIRST_PAUSE, MAX_PAUSE, TOO_MANY_REQUESTS, is_broken, unavailable_on},
    failover::Connection,
    locked,
    store::cancel_on,
};

/// A working connection is kept at least this long, so that quick retries do not each cost a handshake.
const MIN_CONNECTION_AGE: Duration = Duration::from_millis(300);

pub(crate) type Link = Arc<Connection>;

#[derive(Default)]
pub(crate) struct Current {
    link: Option<Link>,
    /// The endpoint in use, or the one to try first.
    pub(crate) index: usize,
}

impl Client {
    /// Returns the connection in use. If there is none, tries the endpoints until one connects or `until` passes.
    pub(crate) async fn link(&self, until: Instant) -> Result<Link, Error> {
        if let Some(link) = self.ready_link() {
            return Ok(link);
        }

        let Ok(_dialing) = timeout_at(until, self.shared.dialing.lock()).await else {
            return Err(Error::Deadline);
        };
        let mut pause = FIRST_PAUSE;
        let mut last_error = None;
        loop {
            // Another call may have connected while this one waited.
            if let Some(link) = self.ready_link() {
                return Ok(link);
            }
            match timeout_at(until, Box::pin(self.dial_and_log_in())).await {
                Ok(Err(error @ Error::Unreachable { .. })) => last_error = Some(error),
                Ok(dialed) => return dialed,
                Err(_) => return Err(last_error.unwrap_or(Error::Deadline)),
            }
            if timeout_at(until, sleep(pause)).await.is_err() {
                return Err(last_error.unwrap_or(Error::Deadline));
            }
            // With a factor of 1.5, reconnecting lags recovery by at most half the outage.
            pause = (pause * 3 / 2).min(MAX_PAUSE);
        }
    }

    fn ready_link(&self) -> Option<Link> {
        let link = locked(&self.shared.current).link.clone();
        link.filter(|_| !self.needs_login())
    }

    async fn dial_and_log_in(&self) -> Result<Link, Error> {
        let (open, first) = {
            let current = locked(&self.shared.current);
            (current.link.clone(), current.index)
        };
        let link = match open {
            Some(link) => link,
            None => self.shared.route.connect(first).await.inspect(|link| self.adopt(link))?,
        };
        if !self.needs_login() {
            return Ok(link);
        }

        let why = match cancel_on(self.switch_when_unhealthy(&link), self.log_in(&link.channel)).await {
            Some(Ok(())) => return Ok(link),
            Some(Err(Error::Unreachable { why, .. })) => why,
            Some(Err(error)) => return Err(error),
            None => "no response to the login".to_owned(),
        };
        self.disconnect(&link);
        Err(Error::Unreachable { endpoint: self.endpoint(link.index).to_owned(), why })
    }

    /// Sends later requests on `link`.
    pub(crate) fn adopt(&self, link: &Link) {
        *locked(&self.shared.current) = Current { link: Some(Arc::clone(link)), index: link.index };
        // Authentication may have been enabled since the last attempt to log in.
        if self.token().is_none() {
            self.forget_token();
        }
    }

    /// Switches to a healthy member once that of `link` is unhealthy. Race it against a request on `link`.
    pub(crate) async fn switch_when_unhealthy(&self, link: &Link) {
        self.adopt(&link.request_failover().await);
    }

    /// Switches to the next member after a request failed with `status`, unless a new connection would not help.
    pub(crate) fn switch_member(&self, link: &Link, status: &Status) {
        let must_wait = status.message() == TOO_MANY_REQUESTS && self.shared.route.endpoints.len() == 1;
        if is_broken(status) || (link.opened.elapsed() >= MIN_CONNECTION_AGE && !must_wait) {
            self.disconnect(link);
        }
    }

    /// Makes the next request dial the next endpoint. If many calls fail on `link`, only the first has this effect.
    pub(crate) fn disconnect(&self, link: &Link) {
        let mut current = locked(&self.shared.current);
        if current.link.take_if(|used| Arc::ptr_eq(used, link)).is_some() {
            current.index = (link.index + 1) % self.shared.route.endpoints.len();
        }
    }
}

/// The responses of a long-lived stream, which fails once its member is silent and the client has found another.
pub(crate) struct MonitoredStream<R> {
    responses: Streaming<R>,
    pub(crate) link: Link,
    /// A task, because a caller may cancel [`Self::message`] too often for a probe to finish.
    monitor: JoinSet<()>,
}

impl<R> MonitoredStream<R> {
    pub(crate) fn new(client: &Client, link: Link, responses: Streaming<R>) -> Self {
        let client = client.clone();
        let monitored = Arc::clone(&link);
        let mut monitor = JoinSet::new();
        monitor.spawn(async move { client.adopt(&monitored.stream_failover().await) });
        Self { responses, link, monitor }
    }

    /// It is safe to cancel.
    pub(crate) async fn message(&mut self) -> Result<Option<R>, Status> {
        let switched = async {
            self.monitor.join_next().await;
        };
        unavailable_on(switched, self.responses.message()).await
    }
}
