//! A session's keep-alive task: sends heartbeats, and fails over when responses stop.

use std::{sync::Arc, time::Duration};

use conclave_proto::etcdserverpb as pb;
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, MissedTickBehavior, timeout, timeout_at},
};
use tonic::{Code, Status};

use super::{Life, SessionOptions, stream::Stream};
use crate::{
    Client, Error,
    call::{Fate, Link, Repeat, attempt, is_broken, judge},
};

/// Silence before failover, scaled for other heartbeat intervals. A member can vanish without closing the connection,
/// and a replacement is needed before the session's guarantee expires.
const PATIENCE: Duration = Duration::from_millis(1_200);
/// Delay between connection attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// How long to wait for the server to confirm a close, before revoking the lease in the background.
const FAREWELL: Duration = Duration::from_secs(2);

/// State of the keep-alive task.
struct Keeper {
    client: Client,
    options: SessionOptions,
    life: Arc<Life>,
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
    life: Arc<Life>,
    closing: Arc<Notify>,
    dropped: oneshot::Receiver<()>,
) -> Result<(i64, bool), Error> {
    let until = Instant::now() + client.options().deadline;
    let mut keeper = Keeper { client: client.clone(), options, life, session: 0, streams: 0, is_lease: false, closing };
    let (stream, link) = loop {
        let link = keeper.client.link(until).await?;
        let status = match timeout_at(until, attempt(keeper.open(&link), client.failover(&link))).await {
            Err(_) => return Err(Error::Deadline),
            Ok(Ok(Some(stream))) => break (stream, link),
            Ok(Ok(None)) => return Err(Error::SessionLost),
            Ok(Err(status)) => status,
        };
        match judge(&status) {
            _ if status.code() == Code::Unimplemented && !keeper.is_lease => keeper.grant_lease().await?,
            Fate::Refused => return Err(Error::refused(&status)),
            Fate::Stranger => keeper.client.forget_token(),
            Fate::NotDone | Fate::Lost => keeper.client.leave(&link, is_broken(&status)),
        }
        tokio::time::sleep(PAUSE).await;
    };
    let begun = (keeper.session, keeper.is_lease);
    tokio::spawn(keeper.keep(stream, link, dropped));
    Ok(begun)
}

impl Keeper {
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
        self.life.pulse(|pulse, now_ms| pulse.open(now_ms));
        let mut stream = if self.is_lease {
            Stream::of_lease(&self.client, link, self.session).await?
        } else {
            Stream::of_session(&self.client, link, self.session, self.streams, &self.options).await?
        };
        let Some(first) = stream.answer().await? else { return Err(Status::unavailable("the stream ended")) };
        if first.ended {
            return Ok(None);
        }
        self.session = first.session;
        self.life.pulse(|pulse, _| pulse.acknowledge(0, first.safe_ms));
        self.life.news.send_replace(());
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
        self.life.pulse(|pulse, _| pulse.end());
        self.life.news.send_replace(());
    }

    /// Sends heartbeats until the session or stream ends.
    async fn hold(&mut self, stream: &mut Stream, dropped: &mut oneshot::Receiver<()>) -> End {
        let mut beats = tokio::time::interval(self.options.grace / 3);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let closing = Arc::clone(&self.closing);
        loop {
            tokio::select! {
                biased;
                _ = &mut *dropped => return End::Closed,
                () = closing.notified() => return End::Closed,
                answer = stream.answer() => match answer {
                    Ok(Some(answer)) if answer.ended => return End::Lost,
                    Ok(Some(answer)) => {
                        self.life.pulse(|pulse, _| pulse.acknowledge(answer.beat, answer.safe_ms));
                        self.life.news.send_replace(());
                    }
                    Ok(None) => return End::Broken,
                    Err(status) => {
                        tracing::debug!(session = self.session, %status, "session stream failed");
                        return End::Broken;
                    }
                },
                _ = beats.tick() => {
                    let silent_ms = self.life.pulse(|pulse, now_ms| pulse.silent_ms(now_ms));
                    let patience = PATIENCE.max(self.options.grace / 2).min(self.options.grace * 2);
                    if Duration::from_millis(silent_ms) > patience {
                        return End::Broken;
                    }
                    stream.beat(self.life.pulse(|pulse, now_ms| pulse.beat(now_ms)));
                }
            }
        }
    }

    /// Opens a stream on any responsive member. Returns `None` if the session ended or its TTL passed without a
    /// response.
    async fn reopen(&mut self, dropped: &mut oneshot::Receiver<()>) -> Option<(Stream, Link)> {
        let mut pause = PAUSE;
        loop {
            let silent_ms = self.life.pulse(|pulse, now_ms| pulse.silent_ms(now_ms));
            let left = self.options.ttl.checked_sub(Duration::from_millis(silent_ms))?;
            let until = Instant::now() + left;
            let link = tokio::select! {
                link = self.client.link(until) => link.ok()?,
                _ = &mut *dropped => return None,
            };
            // The grace period must cover one unresponsive member and one successful attempt.
            match timeout(self.options.grace / 3, self.open(&link)).await {
                Ok(Ok(Some(stream))) => return Some((stream, link)),
                Ok(Ok(None)) => return None,
                Ok(Err(status)) if judge(&status) == Fate::Stranger => self.client.forget_token(),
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
                while let Ok(Some(response)) = stream.answer().await {
                    if response.ended {
                        return true;
                    }
                }
                false
            };
            if timeout(FAREWELL, confirmed).await != Ok(true) {
                // The request may be lost, and the keys would then remain for the whole grace period.
                let (client, lease) = (self.client.clone(), self.session);
                tokio::spawn(async move { client.revoke_lease(lease).await });
            }
        } else if let Err(error) = self.client.revoke_lease(self.session).await {
            tracing::debug!(session = self.session, %error, "cannot close the session; it will expire");
        }
    }
}
