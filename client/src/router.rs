//! The connection that a client uses, and when it moves to another.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};
use tonic::Status;

use crate::{
    Backoff, Client, Error,
    call::{FIRST_PAUSE, MAX_PAUSE, Responses, TOO_MANY_REQUESTS, is_broken, unavailable_on},
    failover::{Connection, wait_for_first_probe},
    locked,
    store::cancel_on,
};

/// A working connection is kept at least this long, so that quick retries do not each cost a handshake.
const MIN_CONNECTION_AGE: Duration = Duration::from_millis(300);
/// The longest pause after a token from a file was refused. A session has only seconds to find a member that accepts it.
const MAX_TOKEN_PAUSE: Duration = Duration::from_secs(1);
/// Behind a balancer, a stream that is idle for this long must show that its member still responds.
const MAX_STREAM_SILENCE: Duration = Duration::from_secs(3);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) type Link = Arc<Connection>;

#[derive(Default)]
pub(crate) struct Current {
    link: Option<Link>,
    /// The endpoint in use, or the one to try first.
    pub(crate) index: usize,
}

/// Receives the outcome of one attempt to connect and log in.
type Attempt = watch::Receiver<Option<Result<Link, Error>>>;

/// The attempts to connect and log in. All calls share one at a time, because they reconnect at once when a member fails.
#[derive(Default)]
pub(crate) struct Dialing {
    attempt: Option<Attempt>,
    /// The next attempt waits until then.
    not_before: Option<Instant>,
    /// The last pause after no member could be reached.
    pause: Duration,
    /// Refused logins pause for longer, because each costs the member a slow password check.
    refusals: Backoff,
}

impl Dialing {
    fn finish_attempt(&mut self, outcome: &Result<Link, Error>, has_token_from_file: bool) {
        self.attempt = None;
        match outcome {
            Ok(_) => *self = Self::default(),
            Err(Error::Login(_)) if has_token_from_file => {
                self.not_before = Some(Instant::now() + self.refusals.next_pause().min(MAX_TOKEN_PAUSE));
            }
            Err(Error::Login(_)) => self.not_before = Some(Instant::now() + self.refusals.next_pause()),
            Err(_) => {
                // With a factor of 1.5, reconnecting lags recovery by at most half the outage.
                self.pause = (self.pause * 3 / 2).clamp(FIRST_PAUSE, MAX_PAUSE);
                self.not_before = Some(Instant::now() + self.pause);
            }
        }
    }
}

impl Client {
    /// Returns the connection in use. If there is none, tries the endpoints until one connects or `until` passes.
    pub(crate) async fn link(&self, until: Instant) -> Result<Link, Error> {
        let mut last_error = Error::Deadline;
        loop {
            if let Some(link) = self.ready_link() {
                return Ok(link);
            }

            let mut attempt = self.join_attempt();
            let outcome = async { attempt.wait_for(Option::is_some).await.ok()?.clone() };
            match timeout_at(until, outcome).await.ok().flatten() {
                Some(Err(error @ Error::Unreachable { .. })) => last_error = error,
                Some(Err(error @ Error::Login(_))) if self.has_token_from_file() => last_error = error,
                Some(dialed) => return dialed,
                None => return Err(last_error),
            }
        }
    }

    /// Returns the attempt in progress, or starts one. It continues if its callers give up, so that a slow login keeps
    /// its place in the member's queue and serves the next call.
    fn join_attempt(&self) -> Attempt {
        let mut dialing = locked(&self.shared.dialing);
        // The channel is closed if the task has panicked.
        if let Some(attempt) = dialing.attempt.as_ref().filter(|attempt| attempt.has_changed().is_ok()) {
            return attempt.clone();
        }

        let (report, attempt) = watch::channel(None);
        let not_before = dialing.not_before;
        let client = self.clone();
        self.background().spawn(async move {
            if let Some(time) = not_before {
                client.pause_before_login(time).await;
            }
            let outcome = client.dial_and_log_in().await;
            locked(&client.shared.dialing).finish_attempt(&outcome, client.has_token_from_file());
            report.send_replace(Some(outcome));
        });
        dialing.attempt.insert(attempt).clone()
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

        let why = match cancel_on(self.switch_when_unhealthy(&link), Box::pin(self.log_in(&link))).await {
            Some(Ok(())) => return Ok(link),
            Some(Err(Error::Unreachable { why, .. })) => why,
            Some(Err(Error::Deadline)) | None => "no response to the login".to_owned(),
            Some(Err(error)) => {
                if self.has_token_from_file() {
                    self.disconnect(&link);
                }
                return Err(error);
            }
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
        // Most requests end during this wait, and so need no task.
        wait_for_first_probe().await;
        let link = Arc::clone(link);
        self.adopt(&self.in_background(async move { link.probe_until_replaced().await }).await);
    }

    /// Switches to the next member after a request failed with `status`, unless a new connection would not help.
    pub(crate) fn switch_member(&self, link: &Link, status: &Status) {
        let must_wait = status.message() == TOO_MANY_REQUESTS && self.shared.route.endpoints.len() == 1;
        if is_broken(status) || (link.opened.elapsed() >= MIN_CONNECTION_AGE && !must_wait) {
            self.disconnect(link);
        }
    }

    /// Like [`Self::disconnect`], for a member that works but cannot serve a request. It waits while `link` is new.
    pub(crate) async fn leave_member(&self, link: &Link) {
        sleep_until(link.opened + MIN_CONNECTION_AGE).await;
        self.disconnect(link);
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
    responses: Responses<R>,
    pub(crate) link: Link,
    last_ping: Option<Instant>,
    /// A task, because a caller may cancel [`Self::message`] too often for a probe to finish.
    monitor: JoinSet<()>,
}

impl<R> MonitoredStream<R> {
    pub(crate) fn new(client: &Client, link: Link, responses: Responses<R>) -> Self {
        let background = client.background();
        let client = client.clone();
        let monitored = Arc::clone(&link);
        let mut monitor = JoinSet::new();
        monitor.spawn_on(async move { client.adopt(&monitored.stream_failover().await) }, background);
        Self { responses, link, last_ping: None, monitor }
    }

    /// Returns the next response. It is safe to cancel.
    ///
    /// Behind a balancer, this calls `ping` while the stream is idle, which should make the member send something. If
    /// nothing arrives, the stream counts as ended, and the caller opens another.
    pub(crate) async fn message(&mut self, ping: impl Fn()) -> Result<Option<R>, Status> {
        let Self { responses: Responses { messages, last_arrival }, link, last_ping, monitor } = self;
        let switched = async {
            monitor.join_next().await;
        };
        let unanswered = async {
            if !link.may_be_balanced() {
                return pending().await;
            }
            loop {
                last_arrival.silence(MAX_STREAM_SILENCE).await;
                match last_ping.filter(|sent| *sent > last_arrival.time()) {
                    Some(sent) if sent.elapsed() >= PING_TIMEOUT => return,
                    Some(sent) => sleep_until(sent + PING_TIMEOUT).await,
                    None => {
                        *last_ping = Some(Instant::now());
                        ping();
                    }
                }
            }
        };
        tokio::select! {
            biased;
            message = unavailable_on(switched, messages.message()) => message,
            () = unanswered => Ok(None),
        }
    }
}
