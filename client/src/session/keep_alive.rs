//! A session's keep-alive task: sends heartbeats, and fails over when responses stop.

use std::{sync::Arc, time::Duration};

use conclave_proto::etcdserverpb as pb;
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, MissedTickBehavior, timeout, timeout_at},
};
use tonic::{Code, Status};

use super::{SessionOptions, SessionShared, stream::Stream};
use crate::{
    Client, Error,
    call::{AttemptOutcome, Link, Repeat, attempt, classify, is_broken},
};

/// Silence before failover, scaled for other heartbeat intervals. A member can vanish without closing the connection,
/// and a replacement is needed before the session's guarantee expires.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Delay between connection attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// How long to wait for the server to confirm a close, before revoking the lease in the background.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// State of the keep-alive task.
struct KeepAliveTask {
    client: Client,
    options: SessionOptions,
    shared: Arc<SessionShared>,
    session: i64,
    /// Number of the last stream.
    streams: u64,
    /// The server does not support sessions, so a lease is used.
    is_lease: bool,
    closing: Arc<Notify>,
}

enum End {
    Closed,
    Lost,
    /// The member stopped responding.
    Broken,
}

/// Opens a session and keeps it alive until dropped or closed. Returns its ID and whether it is a plain lease.
pub(super) async fn begin(
    client: &Client,
    options: SessionOptions,
    shared: Arc<SessionShared>,
    closing: Arc<Notify>,
    dropped: oneshot::Receiver<()>,
) -> Result<(i64, bool), Error> {
    let until = Instant::now() + client.options().deadline;
    let mut task =
        KeepAliveTask { client: client.clone(), options, shared, session: 0, streams: 0, is_lease: false, closing };
    let (stream, link) = loop {
        let link = task.client.link(until).await?;
        let status = match timeout_at(until, attempt(task.open(&link), client.failover(&link))).await {
            Err(_) => return Err(Error::Deadline),
            Ok(Ok(Some(stream))) => break (stream, link),
            Ok(Ok(None)) => return Err(Error::SessionLost),
            Ok(Err(status)) => status,
        };
        match classify(&status) {
            _ if status.code() == Code::Unimplemented && !task.is_lease => task.grant_lease().await?,
            AttemptOutcome::Rejected => return Err(Error::rejected(&status)),
            AttemptOutcome::Unauthenticated => task.client.forget_token(),
            AttemptOutcome::NotDone | AttemptOutcome::Lost => task.client.leave(&link, is_broken(&status)),
        }
        tokio::time::sleep(PAUSE).await;
    };
    let started = (task.session, task.is_lease);
    tokio::spawn(task.keep(stream, link, dropped));
    Ok(started)
}

impl KeepAliveTask {
    async fn grant_lease(&mut self) -> Result<(), Error> {
        let ttl = i64::try_from(self.options.ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        // Safe to retry: a duplicate lease expires.
        let granted: pb::LeaseGrantResponse =
            self.client.call("/etcdserverpb.Lease/LeaseGrant", Repeat::Yes, request).await?;
        self.session = granted.id;
        self.is_lease = true;
        // Only the TTL matters: closing the stream does not end a lease.
        self.options.ttl = Duration::from_secs(u64::try_from(granted.ttl).unwrap_or(0));
        self.options.grace = self.options.ttl;
        Ok(())
    }

    /// Opens the next stream. Returns `None` if the session has ended.
    async fn open(&mut self, link: &Link) -> Result<Option<Stream>, Status> {
        self.streams += 1;
        self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.open(now_ms));
        let mut stream = if self.is_lease {
            Stream::of_lease(&self.client, link, self.session).await?
        } else {
            Stream::of_session(&self.client, link, self.session, self.streams, &self.options).await?
        };
        let Some(first) = stream.next_response().await? else { return Err(Status::unavailable("the stream ended")) };
        if first.ended {
            return Ok(None);
        }
        self.session = first.session;
        self.shared.with_heartbeat(|heartbeat, _| heartbeat.acknowledge(0, first.safe_ms));
        self.shared.changed.send_replace(());
        Ok(Some(stream))
    }

    async fn keep(mut self, mut stream: Stream, mut link: Link, mut dropped: oneshot::Receiver<()>) {
        loop {
            match self.hold(&mut stream, &mut dropped).await {
                End::Closed => {
                    self.close(stream).await;
                    break;
                }
                End::Lost => break,
                End::Broken => self.client.leave(&link, false),
            }
            // Keep the old stream open until it is replaced: closing it would make the session expire sooner.
            match self.reopen(&mut dropped).await {
                Some(next) => (stream, link) = next,
                None => break,
            }
        }
        self.shared.with_heartbeat(|heartbeat, _| heartbeat.end());
        self.shared.changed.send_replace(());
    }

    /// Sends heartbeats until the session or stream ends.
    async fn hold(&mut self, stream: &mut Stream, dropped: &mut oneshot::Receiver<()>) -> End {
        let mut heartbeats = tokio::time::interval(self.options.grace / 3);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let closing = Arc::clone(&self.closing);
        loop {
            tokio::select! {
                biased;
                _ = &mut *dropped => return End::Closed,
                () = closing.notified() => return End::Closed,
                response = stream.next_response() => match response {
                    Ok(Some(response)) if response.ended => return End::Lost,
                    Ok(Some(response)) => {
                        self.shared.with_heartbeat(|heartbeat, _| heartbeat.acknowledge(response.heartbeat, response.safe_ms));
                        self.shared.changed.send_replace(());
                    }
                    Ok(None) => return End::Broken,
                    Err(status) => {
                        tracing::debug!(session = self.session, %status, "session stream failed");
                        return End::Broken;
                    }
                },
                _ = heartbeats.tick() => {
                    let silent_ms = self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.silent_ms(now_ms));
                    let timeout = FAILOVER_TIMEOUT.max(self.options.grace / 2).min(self.options.grace * 2);
                    if Duration::from_millis(silent_ms) > timeout {
                        return End::Broken;
                    }
                    stream.send_heartbeat(self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.beat(now_ms)));
                }
            }
        }
    }

    /// Opens a stream on any responsive member. Returns `None` if the session ended or its TTL passed without a
    /// response.
    async fn reopen(&mut self, dropped: &mut oneshot::Receiver<()>) -> Option<(Stream, Link)> {
        let mut pause = PAUSE;
        loop {
            let silent_ms = self.shared.with_heartbeat(|heartbeat, now_ms| heartbeat.silent_ms(now_ms));
            let remaining = self.options.ttl.checked_sub(Duration::from_millis(silent_ms))?;
            let until = Instant::now() + remaining;
            let link = tokio::select! {
                link = self.client.link(until) => link.ok()?,
                _ = &mut *dropped => return None,
            };
            // The grace period must cover one unresponsive member and one successful attempt.
            match timeout(self.options.grace / 3, self.open(&link)).await {
                Ok(Ok(Some(stream))) => return Some((stream, link)),
                Ok(Ok(None)) => return None,
                Ok(Err(status)) if classify(&status) == AttemptOutcome::Unauthenticated => self.client.forget_token(),
                Ok(Err(status)) => self.client.leave(&link, is_broken(&status)),
                Err(_) => self.client.leave(&link, false),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 3 / 2).min(self.options.grace / 3);
        }
    }

    async fn close(&self, mut stream: Stream) {
        if stream.close() {
            let confirmed = async {
                while let Ok(Some(response)) = stream.next_response().await {
                    if response.ended {
                        return true;
                    }
                }
                false
            };
            if timeout(CLOSE_TIMEOUT, confirmed).await != Ok(true) {
                // The request may be lost, and the keys would then remain for the whole grace period.
                let (client, lease) = (self.client.clone(), self.session);
                tokio::spawn(async move { client.revoke_lease(lease).await });
            }
        } else if let Err(error) = self.client.revoke_lease(self.session).await {
            tracing::debug!(session = self.session, %error, "cannot close the session; it will expire");
        }
    }
}
