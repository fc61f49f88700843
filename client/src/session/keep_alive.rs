//! A session's keep-alive task: sends heartbeats, applies responses, and fails over when responses stop.
//!
//! A session uses one stream at a time. The cluster ends the session `options.grace` after that stream closes, or
//! `options.ttl` after it falls silent, unless the task opens a new one in time.
//!
//! Each acknowledged heartbeat extends the period in which the session's locks are *safe*: the session cannot expire,
//! so no other client can get them.
//!
//! The stream is the server's `LockSession`. etcd lacks that call, so there the session is a plain lease, and the client
//! emulates the stream (`adapter`).

use std::{
    future::pending,
    pin::pin,
    sync::{Arc, LazyLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_proto::{
    conclave::v1::{
        ClientProcess, Close, LockSessionResponse, Open, SessionStream, StartSession, lock_session_request::Request,
    },
    etcdserverpb as pb,
};
use tokio::{
    sync::{Notify, SemaphorePermit, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tonic::{Code, Status};

use super::{Kind, SessionOptions, SessionShared, Turns, stream::Stream, timing::Timing};
use crate::{
    Client, Error,
    call::{AttemptOutcome, Repeat, TOO_MANY_REQUESTS, classify, is_broken, unavailable_on},
    failover::{CALL_COPY_DELAY, URGENT_COPY_DELAY, copy_delay},
    locked,
    router::Link,
    status::TOO_MANY_LEASES,
    store::{cancel_on, either},
};

/// Delay between connection attempts. `resume` starts with this, and backs off.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A refused session is requested once for each endpoint, but at least this often, because one endpoint may lead to several members.
const MIN_REQUESTS_WHEN_FULL: usize = 3;
/// How long to wait for the server to confirm a close, and then for the revocation that replaces it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const REVOKE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Identifies this process in listings of locks.
static PROCESS: LazyLock<ClientProcess> = LazyLock::new(|| {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::env::var("HOSTNAME"));
    let program = std::env::current_exe().unwrap_or_default();
    ClientProcess {
        host: host.unwrap_or_default().trim().to_owned(),
        pid: std::process::id(),
        program: program.file_name().unwrap_or_default().to_string_lossy().into_owned(),
    }
});

/// State of the keep-alive task.
struct KeepAliveTask {
    client: Client,
    kind: Kind,
    options: SessionOptions,
    shared: Arc<SessionShared>,
    /// The session's ID, or 0 until the server has assigned one.
    session: i64,
    /// Counts the attempts to open a stream, so that the server can tell the newest stream from stale ones.
    stream_number: u64,
    /// Notified when the application closes the session.
    closing: Arc<Notify>,
}

/// A new stream and its first response.
type Started = Result<(Stream, LockSessionResponse), Status>;

enum StreamEnd {
    /// The application closed or dropped the session.
    Closed,
    /// The server reported that the session has ended, or no member responded for its TTL.
    Lost,
    /// The stream failed.
    Broken(Status),
    /// A heartbeat is overdue, and the client has switched to a healthy member.
    Replaced,
}

/// Opens a session and keeps it alive until dropped or closed. Returns its ID. It must run on the background thread.
pub(super) async fn begin(
    client: Client,
    kind: Kind,
    options: SessionOptions,
    shared: Arc<SessionShared>,
    closing: Arc<Notify>,
    dropped: oneshot::Receiver<()>,
) -> Result<i64, Error> {
    let session = if let Kind::Attached(lease) = kind { lease } else { 0 };
    let mut task = KeepAliveTask { client: client.clone(), kind, options, shared, session, stream_number: 0, closing };
    let (stream, link) = task.create().await?;

    let id = task.session;
    tokio::spawn(async move { either(task.run(stream, link, dropped), client.keep_token_fresh()).await });
    Ok(id)
}

impl KeepAliveTask {
    /// Creates the session at the first member that has room for it.
    async fn create(&mut self) -> Result<(Stream, Link), Error> {
        let client = self.client.clone();
        let until = Instant::now() + client.options().deadline;
        let mut members_left = client.shared.route.endpoints.len().max(MIN_REQUESTS_WHEN_FULL);
        // Tells a caller that keeps waiting why it has no session.
        let mut error_at_deadline = Error::Deadline;
        loop {
            let link = match client.link(until).await {
                Err(Error::Deadline) => return Err(error_at_deadline),
                link => link?,
            };
            let opening = unavailable_on(client.switch_when_unhealthy(&link), self.open(&link));
            let status = match timeout_at(until, opening).await {
                Err(_) => return Err(error_at_deadline),
                Ok(Ok(Some(stream))) => return Ok((stream, link)),
                Ok(Ok(None)) => return Err(Error::SessionLost),
                Ok(Err(status)) => status,
            };

            match classify(&status) {
                // The server has no sessions. The next attempt uses a lease.
                _ if status.code() == Code::Unimplemented && self.session == 0 => self.fall_back_to_lease().await?,
                AttemptOutcome::Rejected if status.message().starts_with(TOO_MANY_LEASES) && members_left > 1 => {
                    members_left -= 1;
                    error_at_deadline = Error::rejected(&status);
                    client.leave_member(&link).await;
                }
                AttemptOutcome::Rejected => return Err(Error::rejected(&status)),
                AttemptOutcome::Unauthenticated => client.renew_token(&status)?,
                AttemptOutcome::NotDone | AttemptOutcome::Lost => {
                    let endpoint = client.endpoint(link.index).to_owned();
                    error_at_deadline = Error::Unreachable { endpoint, why: crate::dial::failure_cause(&status) };
                    client.switch_member(&link, &status);
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn is_lease(&self) -> bool {
        self.shared.is_emulated.load(Relaxed)
    }

    fn is_attached(&self) -> bool {
        matches!(self.kind, Kind::Attached(_))
    }

    /// Makes the session a plain lease, and adopts the TTL that the server granted.
    async fn fall_back_to_lease(&mut self) -> Result<(), Error> {
        let ttl = i64::try_from(self.options.ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        // Safe to retry: a duplicate lease expires.
        let granted: pb::LeaseGrantResponse =
            self.client.call("/etcdserverpb.Lease/LeaseGrant", Repeat::Yes, request).await?;
        self.session = granted.id;
        self.shared.is_emulated.store(true, Relaxed);
        // Only the TTL matters: closing the stream does not end a lease.
        self.options.ttl = Duration::from_secs(u64::try_from(granted.ttl).unwrap_or(0));
        self.options.grace = self.options.ttl;
        Ok(())
    }

    /// Opens the next stream and applies its first response, which gives a new session its ID. Returns `None` if the
    /// session has ended.
    async fn open(&mut self, link: &Link) -> Result<Option<Stream>, Status> {
        self.stream_number += 1;
        let (stream, first) = if self.is_lease() { self.start(link).await? } else { self.start_native(link).await? };

        let has_ended = reports_session_end(&first);
        self.apply(first);
        Ok(if has_ended { None } else { Some(stream) })
    }

    /// Starts a native stream. A balancer may send it to a silent member while probes reach the others, so there it is
    /// started again whenever the response is overdue. Only the newest stream can be used.
    async fn start_native(&mut self, link: &Link) -> Started {
        if !link.may_be_balanced() {
            return self.start(link).await;
        }

        // Earlier streams stay open, because the end of the newest one that reached a member starts the grace period.
        let mut overdue = JoinSet::new();
        let mut answered: Vec<(Started, Duration)> = Vec::new();
        // No lock is at risk in a new session, and each stream can create a lease.
        let first_delay = if self.session == 0 { CALL_COPY_DELAY } else { URGENT_COPY_DELAY };
        loop {
            let delay = copy_delay(first_delay, overdue.len() + answered.len());
            let sent = Instant::now();
            let mut newest = Box::pin(self.start(link));
            loop {
                // A late response shows how slow the healthy members are, and the newest stream needs that time too.
                let latency = answered.iter().map(|(_, latency)| *latency).min().unwrap_or(Duration::ZERO);
                tokio::select! {
                    biased;
                    started = &mut newest => return started,
                    Some(ended) = overdue.join_next() => answered.extend(ended.ok()),
                    () = sleep_until(sent + delay.max(latency * 3 / 2)) => break,
                }
            }

            overdue.spawn(async move { (newest.await, sent.elapsed()) });
            self.stream_number += 1;
        }
    }

    /// Starts a stream, and replays the session's lock requests on it.
    ///
    /// The replay directs all later lock requests to the new stream. So even if this fails, no further response of the
    /// previous stream may be applied.
    fn start(&self, link: &Link) -> impl Future<Output = Started> + use<> {
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let open = Open {
            session: self.session,
            stream: self.stream_number,
            ttl_ms: millis(self.options.ttl),
            grace_ms: millis(self.options.grace),
            delay_ms: millis(self.options.delay),
            ends_with_promise: self.kind != Kind::Ordinary,
        };
        let key_prefix = self.client.namespace.name("").into();
        let start = StartSession { open: Some(open), key_prefix, process: Some(PROCESS.clone()), resumed: 0 };

        self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.open(now_ms));
        let requests = locked(&self.shared.locks).replay_on_new_stream(start);

        let client = self.client.clone();
        let link = Arc::clone(link);
        let is_lease = self.is_lease();
        async move {
            let mut stream = if is_lease {
                Stream::emulated(&client, &link, requests).await?
            } else {
                Stream::native(&client, &link, requests).await?
            };
            let first = stream.next_response().await?;
            Ok((stream, first))
        }
    }

    /// Applies a response's lock events and heartbeat status.
    fn apply(&mut self, response: LockSessionResponse) {
        let status = response.status;
        // Events come first, so that the status never makes a lost lock look safe again.
        locked(&self.shared.locks).apply(response);

        if let Some(status) = status
            && !status.ended
        {
            self.session = status.session;
            // The session will not expire within `safe_ms` of when the acknowledged heartbeat was sent.
            let safe_ms = u64::try_from(status.safe_ms).unwrap_or(0);
            self.shared.acknowledge(status.beat, safe_ms);
        }
    }

    /// Replaces each failed stream, until the session is closed or lost.
    async fn run(mut self, mut stream: Stream, mut link: Link, mut dropped: oneshot::Receiver<()>) {
        loop {
            let opened = Instant::now();
            let failure = match self.send_heartbeats(&mut stream, &link, &mut dropped).await {
                StreamEnd::Closed | StreamEnd::Lost if self.is_attached() => return,
                StreamEnd::Closed => return self.close(stream, &link).await,
                StreamEnd::Lost => break,
                StreamEnd::Broken(status) => Some((link, status)),
                StreamEnd::Replaced => None,
            };

            // A stream that fails at once must not cause a busy loop.
            sleep_until(opened + RETRY_DELAY).await;
            // Keep the old stream open until it is replaced: closing it would make the session expire sooner.
            let closing = Arc::clone(&self.closing);
            let closed_by_application = either(closing.notified(), &mut dropped);
            match cancel_on(closed_by_application, self.resume(failure)).await {
                Some(Some(next)) => (stream, link) = next,
                _ if self.is_attached() => return,
                Some(None) => break,
                None => return self.revoke().await,
            }
        }
        tracing::warn!(session = self.session, "session lost");
    }

    /// Returns the time since the last confirmed heartbeat was sent.
    fn silence(&self) -> Duration {
        Duration::from_millis(self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.silent_ms(now_ms)))
    }

    /// Returns when the session counts as lost, unless a member responds.
    fn expiry(&self) -> Instant {
        Instant::now() + self.options.ttl.saturating_sub(self.silence())
    }

    /// Sends heartbeats until the session or stream ends.
    async fn send_heartbeats(
        &mut self,
        stream: &mut Stream,
        link: &Link,
        dropped: &mut oneshot::Receiver<()>,
    ) -> StreamEnd {
        let timing = Timing::new(self.kind, self.options, self.is_lease());

        // The start of the stream counts as the first heartbeat.
        let since_start = self.silence();
        let name = SessionStream { session: self.session, stream: self.stream_number };
        let mut participant =
            link.heartbeats.join(name, Arc::clone(&self.shared), timing, Instant::now() - since_start);
        let closing = Arc::clone(&self.closing);

        // Heartbeats go on during the search for a replacement, because the member may only be slow.
        let mut is_waiting = false;
        let mut response_due = Instant::now();
        let mut replacement = pin!(replacement_after(None, link));
        loop {
            let (heartbeat_due, _) = participant.next_heartbeat();
            tokio::select! {
                biased;
                _ = &mut *dropped => return StreamEnd::Closed,
                () = closing.notified() => return StreamEnd::Closed,
                () = sleep_until(heartbeat_due) => {
                    // Another session's heartbeat may have named this stream meanwhile.
                    let (due, delay) = participant.next_heartbeat();
                    if due > Instant::now() {
                        continue;
                    }

                    let number = self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.beat(now_ms));
                    stream.send_heartbeat(number, participant.begin_heartbeat(number));
                    if !is_waiting {
                        is_waiting = true;
                        response_due = Instant::now() + timing.response_timeout.saturating_sub(delay);
                        replacement.set(replacement_after(Some(response_due), link));
                    }
                }
                response = stream.next_response() => match response {
                    Ok(response) => {
                        participant.distribute(&response);
                        if self.shows_member_serves(&response, timing.min_promise) {
                            is_waiting = false;
                            participant.end_wait();
                            replacement.set(replacement_after(None, link));
                        }
                        let has_ended = reports_session_end(&response);
                        self.apply(response);
                        if has_ended {
                            return StreamEnd::Lost;
                        }
                    }
                    Err(status) => {
                        tracing::debug!(session = self.session, %status, "session stream failed");
                        return StreamEnd::Broken(status);
                    }
                },
                found = &mut replacement => {
                    self.client.adopt(&found);
                    return StreamEnd::Replaced;
                }
                () = sleep_until(self.expiry().max(response_due)), if is_waiting => return StreamEnd::Lost,
            }
        }
    }

    fn shows_member_serves(&self, response: &LockSessionResponse, min_promise: Duration) -> bool {
        match response.status {
            Some(status) => u128::try_from(status.safe_ms).unwrap_or(0) >= min_promise.as_millis(),
            // Lock events count, because a heartbeat can wait behind many requests. Emulated ones come from this process.
            None => !self.shared.is_emulated.load(Relaxed),
        }
    }

    /// Opens a stream on any healthy member. `failure` says how the last stream broke, if it did. Returns `None` if the
    /// session ended or its TTL passed without a response.
    async fn resume(&mut self, mut failure: Option<(Link, Status)>) -> Option<(Stream, Link)> {
        let Timing { interval, response_timeout, .. } = Timing::new(self.kind, self.options, self.is_lease());
        // Resuming waits for the leader. While the member is healthy, starting again elsewhere would only add load.
        let resume_timeout = response_timeout.max(self.options.ttl / 3);
        let until = self.expiry();
        let client = self.client.clone();
        let mut pause = RETRY_DELAY;
        while Instant::now() < until {
            if let Some((link, status)) = failure.take() {
                timeout_at(until, self.recover_from(&link, &status)).await.ok()?;
            }

            let turn = self.await_turn(&client.shared.turns).await;
            let link = match self.client.link(until).await {
                Ok(link) => link,
                // The new password may arrive in time. `link` pauses between logins.
                Err(error) if self.client.may_log_in_after(&error) => continue,
                Err(_) => return None,
            };
            // An attempt is dropped only when the next can follow at once, since its end may start the grace period.
            let replacement = replacement_after(Some(Instant::now() + resume_timeout), &link);
            let opened = tokio::select! {
                biased;
                opened = self.open(&link) => opened,
                () = sleep_until(until) => return None,
                () = client.switch_when_unhealthy(&link) => continue,
                found = replacement => {
                    self.client.adopt(&found);
                    continue;
                }
            };
            drop(turn);

            match opened {
                Ok(stream) => return stream.map(|stream| (stream, link)),
                Err(status) => failure = Some((link, status)),
            }
            sleep(pause).await;
            pause = (pause * 3 / 2).min(interval);
        }
        None
    }

    async fn await_turn<'a>(&self, turns: &'a Turns) -> Option<SemaphorePermit<'a>> {
        // Locks lose their protection before the session ends, so they go first.
        let is_needed = || locked(&self.shared.locks).is_empty();
        turns.await_turn(self.options.grace.min(self.options.ttl / 2), self.silence(), is_needed).await
    }

    /// Prepares the client for the next stream, after one failed on `link`.
    async fn recover_from(&self, link: &Link, status: &Status) {
        match (classify(status), status.message()) {
            // The second means that authentication was enabled after the client connected.
            (AttemptOutcome::Unauthenticated, _) | (_, "etcdserver: user name is empty") => self.client.forget_token(),
            (AttemptOutcome::Rejected, _) | (_, TOO_MANY_REQUESTS) => self.client.switch_member(link, status),
            _ if is_broken(status) => self.client.adopt(&link.replacement_after_reset().await),
            (AttemptOutcome::NotDone | AttemptOutcome::Lost, _) => self.client.adopt(&link.replacement().await),
        }
    }

    /// Ends the session through its stream, or by revoking its lease if the server does not confirm that.
    async fn close(&self, mut stream: Stream, link: &Link) {
        // Other clients get the locks before the confirmation arrives, so report them as lost to the application now.
        locked(&self.shared.locks).end();
        if !self.is_lease() {
            stream.send(Request::Close(Close { reason: self.shared.end_reason.get().cloned() }));
            let confirmed = async {
                while let Ok(response) = stream.next_response().await {
                    if reports_session_end(&response) {
                        return true;
                    }
                }
                false
            };
            if timeout(CLOSE_TIMEOUT, confirmed).await == Ok(true) {
                return;
            }
            self.client.disconnect(link);
        }
        self.revoke().await;
    }

    /// Ends the session by revoking its lease. Waits up to [`CLOSE_TIMEOUT`] for that, because the process may exit
    /// next. A slower revocation continues in the background.
    async fn revoke(&self) {
        locked(&self.shared.locks).end();
        let client = self.client.clone();
        let session = self.session;
        let reason = self.shared.end_reason.get().cloned();
        // After an outage, the cluster gives the lease its whole TTL again, so a long one is worth more attempts.
        let give_up_at = Instant::now() + self.options.ttl;
        let revocation = tokio::spawn(async move {
            while let Err(error) = client.revoke_lease_because(session, reason.as_ref()).await {
                if !error.is_transient() || Instant::now() >= give_up_at {
                    return tracing::debug!(session, %error, "cannot close the session; it will expire");
                }
                sleep(REVOKE_RETRY_DELAY).await;
            }
        });
        let _ = timeout(CLOSE_TIMEOUT, revocation).await;
    }
}

impl Drop for KeepAliveTask {
    /// Reports the end of the session, even after a panic.
    fn drop(&mut self) {
        self.shared.with_heartbeat(|heartbeat, _| heartbeat.end());
        locked(&self.shared.locks).end();
        self.shared.changed.send_replace(());
    }
}

/// Searches for a healthy member from the time `due` on, or never.
async fn replacement_after(due: Option<Instant>, link: &Link) -> Link {
    let Some(due) = due else { return pending().await };
    sleep_until(due).await;
    link.replacement().await
}

fn reports_session_end(response: &LockSessionResponse) -> bool {
    response.status.is_some_and(|status| status.ended)
}
