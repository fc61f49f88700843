//! The session of a command that holds a lock, a job or leadership, and the loop that replaces a lost session.
//!
//! A session is a lease that heartbeats keep alive. It is *protected* for as long as the last heartbeat's response
//! guarantees that it has not expired. After that, another client may hold its locks.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use conclave_client::{Backoff, Error, Guard, KeyValue, SessionOptions, State, placement::Shard, queue::Claim};
use conclave_storage::types::LeaseId;
use conclave_supervisor::{
    Stop,
    times::{Escalation, MAX_TTL, SessionTimes},
};
use conclave_wire::{conclave::v1::EndReason, etcdserverpb as pb, mvccpb};
use tokio::time::{Instant, sleep, timeout};

use super::{readiness::Readiness, startup};
use crate::{
    client::{Config, Deadline},
    failure::{Failure, code},
    invocation::Invocation,
    print::{display, library_log, notice, warn},
    server_error::ServerError,
};

/// The default of etcd's client.
const DEFAULT_TTL: Duration = Duration::from_secs(60);
/// Delay before a waiter reports the key that blocks it.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The number of keys in a lock's queue that `explain_wait` reads, to find any that is not a lock key.
const CHECKED_KEYS: u32 = 100;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const PROTECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A command's current session, and the signals that stop it.
pub(crate) struct Holder {
    pub(crate) current: OpenSession,
    pub(crate) stop: Stop,
    pub(crate) readiness: Readiness,
    pub(crate) config: Config,
    /// A lock that ends with the session. Dropping it earlier would release it without the session's reason.
    pub(crate) kept: Option<Guard>,
    /// Whether an administrator may ask this command to give up its lock, or its place in the queue.
    pub(crate) can_hand_over: bool,
}

/// One session, from its start until it is lost or closed.
pub(crate) struct OpenSession {
    pub(crate) client: conclave_client::Client,
    pub(super) session: conclave_client::Session,
    pub(crate) ttl: Duration,
    config: Config,
}

/// A key that a session holds. It can be deleted while the session is alive.
pub(crate) enum Holding<'a> {
    Lock(&'a Guard),
    /// A claimed job, and its queue's visibility timeout: the time that a claim lasts unless it is extended.
    Job(&'a Claim, Duration),
    /// A topic's partition, or the leadership of a `cron` schedule. The library represents both as shards.
    Shard(&'a Shard),
}

pub(super) fn session_options(SessionTimes { ttl, grace, delay }: SessionTimes) -> SessionOptions {
    SessionOptions { ttl, grace, delay }
}

impl OpenSession {
    async fn begin(config: &Config, client: conclave_client::Client, ttl: Duration) -> Result<Self, Failure> {
        // A command gives up its locks once it is unprotected, so a longer session would only delay the next holder.
        let options = session_options(SessionTimes::for_ttl(ttl));
        let session = conclave_client::Session::begin_ending_with_promise(&client, options).await?;
        Ok(Self { client, session, ttl, config: config.clone() })
    }

    /// Retries a refused token, because a candidate may start before the members have its key or its binding.
    async fn begin_first(config: &Config, ttl: Duration, stop: &mut Stop, deadline: Deadline) -> Result<Self, Failure> {
        let client = config.connect().await?;
        let begin = async || Self::begin(config, client.clone(), ttl).await;
        let outcome = begin().await;
        if !outcome.as_ref().is_err_and(|failure| failure.is_refused_login && config.has_token_file()) {
            return outcome;
        }

        let warning = |failure: &Failure| {
            let may_pass = failure.is_refused_login || failure.is_retryable;
            may_pass.then(|| format!("login failed: {}; reading the file again", failure.text()))
        };
        startup::retry(outcome, stop, deadline, warning, begin).await
    }

    /// Completes when `holding` is lost, or could expire so soon that its program must get `signal`.
    pub(crate) async fn at_risk(&self, holding: &Holding<'_>, signal: Escalation) {
        let holding_lost = async {
            match holding {
                Holding::Lock(guard) => guard.lost().await,
                Holding::Job(claim, visibility) => claim.unprotected_within(signal.lead_time(*visibility)).await,
                Holding::Shard(shard) => shard.unprotected().await,
            }
        };
        tokio::select! {
            () = self.session.unprotected_within(signal.lead_time(self.ttl)) => {}
            () = holding_lost => {}
        }
    }

    /// Returns the time at which [`Self::at_risk`] completes if nothing is renewed or deleted before then.
    pub(crate) fn at_risk_from(&self, holding: &Holding<'_>, signal: Escalation) -> Instant {
        let now = Instant::now();
        let session_left = self.session.protected_until().saturating_duration_since(now);
        let mut left = signal.due_in(self.ttl, session_left);
        if let Holding::Job(claim, visibility) = holding {
            let claim_left = Duration::from_millis(claim.remaining_ms());
            left = left.min(signal.due_in(*visibility, claim_left));
        }
        now + left
    }

    /// Tells the timeline why a lock's program has ended. The session of any other holding outlasts its program.
    pub(super) fn explain_end(&self, holding: &Holding<'_>, reason: EndReason) {
        if matches!(holding, Holding::Lock(_)) {
            self.session.set_end_reason(reason);
        }
    }

    pub(crate) fn protected_for(&self) -> Duration {
        self.session.protected_until().saturating_duration_since(Instant::now())
    }

    /// Waits until the session is not close to expiry. Just after an outage, little protected time may be left, and a
    /// program that started then would get SIGTERM at once.
    async fn wait_until_protected(&self) {
        while self.session.state() != State::Alive || self.protected_for() <= Escalation::Term.lead_time(self.ttl) {
            sleep(PROTECTION_POLL_INTERVAL).await;
        }
    }

    /// Returns a granted lock with a read of its key, once it is safe to use. `value` is what the key was written with.
    async fn confirm(&self, guard: Guard, value: Bytes) -> Result<(Guard, pb::RangeResponse), Failure> {
        let found = self.read_key(&guard).await?;
        self.wait_until_protected().await;

        let Some(found) = found else {
            // The session's stream outlives the token, and reports a deleted key too.
            let granted = describe_grant(&guard, value, self.session.id());
            return if guard.is_protected() { Ok((guard, granted)) } else { Err(session_lost()) };
        };
        // The fencing token is the key's creation revision, so this checks that the granted key is still there.
        let exists = found.kvs.first().is_some_and(|kv| kv.create_revision == guard.token());
        if exists { Ok((guard, found)) } else { Err(session_lost()) }
    }

    /// Reads a lock's key. Returns `None` if the token that opened the session no longer works.
    async fn read_key(&self, guard: &Guard) -> Result<Option<pb::RangeResponse>, Failure> {
        // With a token file, a refused call would wait for a renewal until its deadline.
        if self.config.is_token_expiring() {
            return Ok(None);
        }
        let request = pb::RangeRequest { key: guard.key().clone(), ..Default::default() };
        match self.client.range(request).await.map_err(Failure::from) {
            Err(failure) if failure.is_refused_login && self.config.has_token() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Like [`Holder::acquire`], but returns `None` if the lock has a holder or waiter, and opens no new session.
    pub(crate) async fn try_acquire(&self, name: &str) -> Result<Option<(Guard, pb::RangeResponse)>, Failure> {
        let attempt = async {
            let guard = match self.session.mutex(name).try_lock().await {
                Err(Error::Held) => return Ok(None),
                granted => granted?,
            };
            // The program may fence its own writes. This makes the next holder wait until the release has committed.
            let _ = guard.fence();
            self.confirm(guard, Bytes::new()).await.map(Some)
        };
        tokio::select! {
            granted = attempt => granted,
            () = self.session.unprotected() => Err(session_lost()),
        }
    }

    /// Reports who is first in the queue of `name`, and warns of a key that is not a lock key. One read is enough,
    /// because only keys that already exist can block this waiter.
    ///
    /// Never completes: it runs beside the wait for the lock, and is dropped when that ends.
    async fn explain_wait(&self, name: &[u8], describe_holder: impl AsyncFn(i64) -> Option<String>) -> Infallible {
        sleep(NOTICE_DELAY).await;
        let queue = self.client.participants(&String::from_utf8_lossy(name), CHECKED_KEYS).await.unwrap_or_default();
        let ahead = || queue.iter().take_while(|kv| kv.lease != self.session.id());

        if let Some(first) = ahead().next() {
            notice(format_args!("Waiting for {}", display(&first.key, /* hex */ false)));
            if let Some(foreign) = ahead().find(|kv| is_foreign(name, &kv.key, kv.lease)) {
                warn_if_foreign(name, foreign);
            }
            if let Some(holder) = describe_holder(first.create_revision).await {
                notice(holder);
            }
        }
        std::future::pending().await
    }
}

/// Returns what a read of the lock's key would have found at the time of the grant.
fn describe_grant(guard: &Guard, value: Bytes, lease: i64) -> pb::RangeResponse {
    let key = guard.key().clone();
    let revision = guard.token();
    let kv = mvccpb::KeyValue { key, value, lease, create_revision: revision, mod_revision: revision, version: 1 };
    let header = pb::ResponseHeader { revision: guard.revision(), ..Default::default() };
    pb::RangeResponse { header: Some(header), kvs: vec![kv], count: 1, ..Default::default() }
}

/// Whether a key under `NAME/` is not a lock key.
pub(crate) fn is_foreign(name: &[u8], key: &[u8], lease: i64) -> bool {
    !conclave_state::session::is_lock_key(name, key, LeaseId(lease))
}

/// Locks share etcd's layout, in which every key under `NAME/` is part of the queue.
pub(crate) fn warn_if_foreign(name: &[u8], kv: &KeyValue) {
    if is_foreign(name, &kv.key, kv.lease) {
        let key = display(&kv.key, /* hex */ false);
        let name = display(name, /* hex */ false);
        warn(format_args!(
            "{key} is not a lock key of {name}, but counts as its holder; use a name with no other keys under it"
        ));
    }
}

fn session_lost() -> Failure {
    Failure::new(code::ERROR, "session expired").retryable(true)
}

impl Holder {
    /// Opens a session that ends about `ttl` seconds, at the latest, after this process. Zero or less means [`DEFAULT_TTL`].
    pub(crate) async fn new(invocation: &Invocation, ttl: i64) -> Result<Self, Failure> {
        Self::with_stop(invocation, ttl, Stop::new()?, Deadline::NEVER).await
    }

    /// `stop` exists before the session, so that no signal can end the process before it has closed the session.
    /// A refused token file is tried again until `deadline`.
    pub(crate) async fn with_stop(
        invocation: &Invocation,
        ttl: i64,
        mut stop: Stop,
        deadline: Deadline,
    ) -> Result<Self, Failure> {
        let ttl = u64::try_from(ttl).ok().filter(|ttl| *ttl > 0).map_or(DEFAULT_TTL, Duration::from_secs);
        let current =
            Box::pin(OpenSession::begin_first(&invocation.config, ttl.min(MAX_TTL), &mut stop, deadline)).await?;
        library_log::show()?;
        let config = invocation.config.clone();
        Ok(Self { current, stop, readiness: Readiness::default(), config, kept: None, can_hand_over: false })
    }

    pub(crate) fn session(&self) -> &conclave_client::Session {
        &self.current.session
    }

    /// Runs `work`, and again with a new session after each retryable failure. Returns `None` if a signal arrives in between.
    pub(crate) async fn rejoining<T>(
        &mut self,
        mut work: impl AsyncFnMut(&mut Self) -> Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        // Every `Stop` receives each signal, so this one also sees a signal that `work` has taken from `self.stop`.
        let mut stop = self.stop.subscribe()?;
        let mut backoff = Backoff::default();
        loop {
            let mut failure = match work(self).await {
                Ok(done) => return Ok(Some(done)),
                Err(failure) => failure,
            };
            self.readiness.fail();

            // Opening the new session can fail too, so retry that in the same way.
            self.current = loop {
                let can_rejoin =
                    failure.is_retryable || (failure.is_refused_login && self.config.has_credential_file());
                if !can_rejoin {
                    return Err(failure);
                }
                let reopen = async {
                    warn(format_args!("{}; reconnecting", failure.cause.as_deref().unwrap_or(failure.text())));
                    backoff.wait().await;
                    OpenSession::begin(&self.config, self.current.client.clone(), self.current.ttl).await
                };
                tokio::select! {
                    biased;
                    () = stop.requested() => return Ok(None),
                    reopened = reopen => match reopened {
                        Ok(opened) => break opened,
                        Err(next) if next.is_quota_error() => failure = next.retryable(true),
                        Err(next) => failure = next,
                    },
                }
            };
            notice("Reconnected with a new session");
        }
    }

    /// Waits for the lock `name`, and returns it with a read of its key. If the session is lost meanwhile, or a handover
    /// asks for it, this opens a new one and joins the end of the queue again. A signal ends the wait with an error.
    ///
    /// During a long wait, `describe_holder` gets the holder's fencing token, and returns a line to print.
    pub(crate) async fn acquire(
        &mut self,
        name: &Bytes,
        value: Bytes,
        describe_holder: impl AsyncFn(i64) -> Option<String>,
    ) -> Result<(Guard, pb::RangeResponse), Failure> {
        let wait = async |Self { current, stop, readiness, can_hand_over, .. }: &mut Self| {
            if *can_hand_over {
                current.session.accept_handovers();
            }
            let granted = async {
                let guard = match current.session.lock_with_etcd_key(name.clone(), value.clone()).await {
                    Err(Error::SessionLost) => return Err(session_lost()),
                    granted => granted?,
                };
                current.confirm(guard, value.clone()).await.map(Some)
            };
            tokio::select! {
                biased;
                () = stop.requested() => Ok(None),
                () = current.session.ended() => Err(session_lost()),
                granted = granted => granted,
                never = current.explain_wait(name, &describe_holder) => match never {},
                never = readiness.pass_once_queued(&current.client, &current.session, name) => match never {},
            }
        };
        let attempt = async |holder: &mut Self| loop {
            match wait(holder).await {
                Err(_) if holder.session().is_asked_to_leave() => Box::pin(holder.leave_queue()).await?,
                outcome => return outcome,
            }
        };
        // Either `None` means that a signal arrived: during an attempt, or between two.
        self.rejoining(attempt).await?.flatten().ok_or_else(|| Failure::new(code::ERROR, "context canceled"))
    }

    /// Replaces the session of a waiter that a handover has asked to leave. The command stays ready meanwhile.
    async fn leave_queue(&mut self) -> Result<(), Failure> {
        notice("Moving to the end of the queue, because the lock is handed to another standby");
        let opened = OpenSession::begin(&self.config, self.current.client.clone(), self.current.ttl).await;
        if let Ok(opened) = &opened {
            self.readiness.pass_with(&opened.session);
        }

        let _ = timeout(CLOSE_TIMEOUT, self.session().clone().close()).await;
        self.current =
            opened.map_err(|failure| if failure.is_quota_error() { failure.retryable(true) } else { failure })?;
        Ok(())
    }

    /// Holds a key until a signal arrives.
    ///
    /// # Errors
    /// With the text `expired` if the key is lost first.
    pub(crate) async fn hold(&mut self, guard: &Guard, expired: &str) -> Result<(), Failure> {
        tokio::select! {
            biased;
            () = self.stop.requested() => Ok(()),
            () = self.current.session.unprotected() => Err(Failure::new(code::ERROR, expired)),
            () = guard.lost() => {
                Err(Failure::new(code::ERROR, expired).hint("Its key was deleted, or its lease was revoked."))
            }
        }
    }

    /// Ends the session, which releases everything that it holds. If no member responds, it expires instead.
    pub(crate) async fn close(self) {
        self.readiness.fail();
        let session = self.current.session;
        if session.state() == State::Alive {
            let _ = timeout(CLOSE_TIMEOUT, session.close()).await;
        }
        drop(self.kept);
    }
}
