//! Work that outlives its session: a loop that opens a new one, and a leader latch built on it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::{Client, Error, Leader, Session, SessionOptions, State, status::is_quota_error};

/// The grace period outlasts the failure of a member and an election, so that neither interrupts a leader.
const LEAD_SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(10), grace: Duration::from_secs(5), delay: Duration::ZERO };

/// Pauses between attempts to reconnect: 100 ms at first, doubled up to 5 s, with jitter.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The last pause and when it began.
    last: Option<(Duration, Instant)>,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(5);
    const RESET_AFTER: Duration = Duration::from_secs(30);

    /// Waits before the next attempt. Half a minute without a failure resets the pause.
    pub async fn wait(&mut self) {
        let recent = self.last.filter(|(_, at)| at.elapsed() < Self::RESET_AFTER);
        let pause = recent.map_or(Self::FIRST, |(pause, _)| (pause * 2).min(Self::MAX));
        self.last = Some((pause, Instant::now()));
        sleep(pause.mul_f64(rand::random_range(0.5..=1.0))).await;
    }
}

/// Repeats `attempt` for as long as a quota refuses it.
async fn wait_for_quota<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut backoff = Backoff::default();
    loop {
        match attempt().await {
            Err(Error::Refused { text, .. }) if is_quota_error(&text) => {
                tracing::warn!(error = text, "waiting until the quota allows the request")
            }
            outcome => return outcome,
        }
        backoff.wait().await;
    }
}

impl Client {
    /// Runs `work` with a session, and again with a new one each time it fails with an error for which [`Error::can_rejoin`] is true.
    ///
    /// While the NOSPACE alarm or `--max-leases` refuses a new session, this waits. If a quota fails a write of `work`,
    /// that error is returned.
    ///
    /// ```no_run
    /// # use conclave_client::{Client, Error, queue::Queue};
    /// # async fn run(client: &Client, queue: &Queue) -> Result<(), Error> {
    /// client.with_session(Default::default(), |session| async move {
    ///     let mut worker = queue.worker(&session);
    ///     loop {
    ///         let jobs = worker.claim(1).await?;
    ///         queue.done(&jobs).await?;
    ///     }
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The first permanent error.
    pub async fn with_session<T, F>(
        &self,
        options: SessionOptions,
        mut work: impl FnMut(Session) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut backoff = Backoff::default();
        loop {
            let outcome = match wait_for_quota(|| Session::begin(self, options)).await {
                Ok(session) => work(session).await,
                Err(error) => Err(error),
            };
            match outcome {
                Err(error) if error.can_rejoin() => tracing::warn!(%error, "rejoining with a new session"),
                outcome => return outcome,
            }
            backoff.wait().await;
        }
    }

    /// Runs `work` whenever this process leads the election `name`, and stands by otherwise. Observers read `value`.
    ///
    /// `work` is dropped before another candidate can lead, and the candidate rejoins after any outage. When `work`
    /// succeeds, this resigns and returns its result. A crashed leader is replaced after 5 s, and a silent one within 10 s;
    /// [`Client::leader_latch`] takes other times.
    ///
    /// # Errors
    /// Same as [`LeaderLatch::run`].
    pub async fn lead<T, F>(
        &self,
        name: impl Into<String>,
        value: impl Into<Bytes>,
        work: impl Fn(Arc<Leader>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.leader_latch(name, value).session_options(LEAD_SESSION).run(work).await
    }

    /// Creates a candidate for the election `name`. Observers read `value` while it leads.
    pub fn leader_latch(&self, name: impl Into<String>, value: impl Into<Bytes>) -> LeaderLatch {
        LeaderLatch { client: self.clone(), name: name.into(), value: value.into(), options: SessionOptions::default() }
    }
}

/// A candidate that stays in an election through outages, lost sessions and full quotas.
///
/// ```no_run
/// # async fn run(client: &conclave_client::Client) -> Result<(), conclave_client::Error> {
/// client.leader_latch("scheduler", "host-7").run(|leader| async move {
///     leader.guard().put("schedule", "written only by the leader").await
/// }).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it campaigns only while `run` is awaited"]
pub struct LeaderLatch {
    client: Client,
    name: String,
    value: Bytes,
    options: SessionOptions,
}

impl LeaderLatch {
    /// Sets the timing of the sessions that it opens.
    pub fn session_options(self, options: SessionOptions) -> Self {
        Self { options, ..self }
    }

    /// Runs `work` each time this candidate is elected, and resigns when `work` succeeds.
    ///
    /// When leadership may have been lost, `work` is dropped at its next await and the candidate campaigns again.
    ///
    /// # Errors
    /// The first permanent error, as in [`Client::with_session`]. While a quota refuses the candidacy, this logs
    /// warnings and waits.
    pub async fn run<T, F>(&self, work: impl Fn(Arc<Leader>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let work = &work;
        let term = |session: Session| async move {
            let election = session.election(&self.name);
            let leader = Arc::new(wait_for_quota(|| election.campaign(self.value.clone())).await?);
            // A session is in jeopardy while it cannot confirm that it is alive. `Leader::run` would then cancel the
            // work at once, so wait until the session recovers or is lost.
            while session.state() == State::InJeopardy {
                sleep(Backoff::FIRST).await;
            }
            let outcome = leader.run(async { work(leader.clone()).await }).await;
            // This resigns even if `work` kept a clone of the leader.
            session.close().await;
            // The outer error reports lost leadership. The inner result is that of `work`.
            outcome?
        };
        self.client.with_session(self.options, term).await
    }
}
