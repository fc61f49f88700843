//! The session of a command that holds a lock, a job or leadership, and the loop that replaces a lost session.

use std::time::Duration;

use bytes::Bytes;
use conclave_client::{Backoff, KeyValue, SessionOptions, State, placement::Shard, queue::Claim};
use conclave_wire::etcdserverpb as pb;
use tokio::time::{sleep, timeout};

use super::{Session, program::TERM_FRACTION};
pub(super) use crate::supervisor::Stop;
use crate::{
    client::Fault,
    failure::{Failure, code},
    print::{display, warn},
};

/// The default of etcd's client.
const DEFAULT_TTL: Duration = Duration::from_secs(60);
/// The server's limit.
const MAX_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Delay before a waiter reports the key that blocks it, and the interval of later checks for a foreign key.
const FIRST_NOTICE: Duration = Duration::from_secs(1);
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Held {
    pub(super) term: Term,
    pub(super) stop: Stop,
}

/// One session.
pub(super) struct Term {
    pub(super) client: conclave_client::Client,
    session: conclave_client::Session,
    pub(super) ttl: Duration,
}

/// A key that a session holds. It can be deleted while the session is alive.
pub(super) enum Holding<'a> {
    Key(&'a KeyValue),
    /// With the visibility timeout of its queue.
    Job(&'a Claim, Duration),
    Shard(&'a Shard),
}

impl Term {
    async fn begin(client: conclave_client::Client, ttl: Duration) -> Result<Self, Failure> {
        // Members renew a session after a third of its TTL, so they can promise no more than the rest.
        let options = SessionOptions { ttl, grace: ttl * 2 / 3, delay: Duration::ZERO };
        Ok(Self { session: conclave_client::Session::begin(&client, options).await?, client, ttl })
    }

    /// Completes when `holding` is lost, or can expire within this fraction of the TTL.
    pub(super) async fn at_risk(&self, holding: &Holding<'_>, fraction: u32) {
        let taken = async {
            match holding {
                Holding::Key(kv) => self.client.deleted(kv.key.clone(), kv.create_revision).await,
                Holding::Job(claim, visibility) => claim.unprotected_within(*visibility / fraction).await,
                Holding::Shard(shard) => shard.unprotected().await,
            }
        };
        tokio::select! {
            () = self.session.unprotected_within(self.ttl / fraction) => {}
            () = taken => {}
        }
    }

    /// Waits until a program would not be stopped at once, as it would just after an outage.
    async fn recovered(&self) {
        while timeout(Duration::ZERO, self.session.unprotected_within(self.ttl / TERM_FRACTION)).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports which key is first in the queue of `name`, and warns if it is not a lock key.
    async fn explain_wait(&self, name: &[u8]) -> std::convert::Infallible {
        sleep(FIRST_NOTICE).await;
        let mut last = None;
        loop {
            let first = self.client.leader(&String::from_utf8_lossy(name)).await.ok().flatten();
            if let Some(kv) = first.filter(|kv| kv.lease != self.session.id() && last.as_ref() != Some(&kv.key)) {
                if last.is_none() {
                    eprintln!("Waiting for {}", display(&kv.key, false));
                }
                warn_if_foreign(name, &kv);
                last = Some(kv.key);
            }
            sleep(NOTICE_INTERVAL).await;
        }
    }
}

/// Locks share etcd's layout, in which every key under `NAME/` is part of the queue.
pub(super) fn warn_if_foreign(name: &[u8], kv: &KeyValue) {
    if !kv.key.starts_with(&[name, format!("/{:x}", kv.lease).as_bytes()].concat()) || kv.lease == 0 {
        let (key, name) = (display(&kv.key, false), display(name, false));
        warn(format_args!(
            "{key} is not a lock key of {name}, but counts as its holder; use a name with no other keys under it"
        ));
    }
}

impl Held {
    /// Opens a session that ends at most `ttl` seconds after this process.
    pub(super) async fn new(session: &Session, ttl: i64) -> Result<Self, Failure> {
        // First, so that a signal never leaves a session behind.
        let stop = Stop::new()?;
        let ttl = u64::try_from(ttl).ok().filter(|ttl| *ttl > 0).map_or(DEFAULT_TTL, Duration::from_secs);
        Ok(Self { term: Term::begin(session.config.options().connect().await?, ttl.min(MAX_TTL)).await?, stop })
    }

    pub(super) fn session(&self) -> &conclave_client::Session {
        &self.term.session
    }

    /// Runs `work`, and again with a new session after each retryable failure. Returns `None` if a signal arrives in between.
    pub(super) async fn rejoining<T>(
        &mut self,
        mut work: impl AsyncFnMut(&mut Self) -> Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        let (mut stop, mut backoff) = (Stop::new()?, Backoff::default());
        loop {
            let mut failure = match work(self).await {
                Ok(done) => return Ok(Some(done)),
                Err(failure) => failure,
            };
            self.term = loop {
                if !failure.is_retryable {
                    return Err(failure);
                }
                let reopen = async {
                    warn(format_args!("{}; reconnecting", failure.text()));
                    backoff.wait().await;
                    Term::begin(self.term.client.clone(), self.term.ttl).await
                };
                tokio::select! {
                    biased;
                    () = stop.requested() => return Ok(None),
                    reopened = reopen => match reopened {
                        Ok(term) => break term,
                        Err(next) => failure = next,
                    },
                }
            };
            eprintln!("Reconnected with a new session");
        }
    }

    /// Waits for the lock `name`, through any outage. `request` queues a lease, and returns its key and the revision of the grant.
    pub(super) async fn acquire(
        &mut self,
        name: &[u8],
        mut request: impl AsyncFnMut(i64) -> Result<(Bytes, i64), Fault>,
    ) -> Result<(pb::RangeResponse, i64), Failure> {
        let lost = || Failure::new(code::ERROR, "session expired").retryable(true);
        let attempt = async |Self { term, stop }: &mut Self| {
            let granted = async {
                let (key, revision) = request(term.session.id()).await?;
                let found = term.client.range(pb::RangeRequest { key, ..Default::default() }).await?;
                term.recovered().await;
                // A newer key of the same name comes from a delayed attempt, and was not granted.
                let is_granted = found.kvs.first().is_some_and(|kv| kv.create_revision <= revision);
                if is_granted { Ok(Some((found, revision))) } else { Err(lost()) }
            };
            tokio::select! {
                biased;
                () = stop.requested() => Ok(None),
                () = term.session.ended() => Err(lost()),
                granted = granted => granted,
                never = term.explain_wait(name) => match never {},
            }
        };
        self.rejoining(attempt).await?.flatten().ok_or_else(|| Failure::new(code::ERROR, "context canceled"))
    }

    /// Holds a key until a signal arrives.
    ///
    /// # Errors
    /// With the text `expired` if the key is lost first.
    pub(super) async fn hold(&mut self, kv: &KeyValue, expired: &str) -> Result<(), Failure> {
        tokio::select! {
            () = self.stop.requested() => Ok(()),
            () = self.term.session.unprotected() => Err(Failure::new(code::ERROR, expired)),
            () = self.term.client.deleted(kv.key.clone(), kv.create_revision) => {
                Err(Failure::new(code::ERROR, expired).hint("Its key was deleted, or its lease was revoked."))
            }
        }
    }

    /// Ends the session, which releases everything that it holds. If no member responds, it expires instead.
    pub(super) async fn close(self) {
        let session = self.term.session;
        if session.state() == State::Alive {
            let _ = timeout(Duration::from_secs(5), session.close()).await;
        }
    }
}
