//! Work that outlives its session: which errors it survives, and a loop that opens a new session.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    Client, Error, Session, SessionOptions,
    status::{is_quota_error, is_rate_error},
};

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
        sleep(self.next_pause()).await;
    }

    pub(crate) fn next_pause(&mut self) -> Duration {
        let recent = self.last.filter(|(_, at)| at.elapsed() < Self::RESET_AFTER);
        let pause = recent.map_or(Self::FIRST, |(pause, _)| (pause * 2).min(Self::MAX));
        self.last = Some((pause, Instant::now()));
        pause.mul_f64(rand::random_range(0.5..=1.0))
    }
}

/// Repeats `attempt` for as long as a quota refuses it.
pub(crate) async fn wait_for_quota<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, Error>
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
    /// Runs `work` with a session, and again with a new one each time it fails with an error for which [`Client::can_rejoin`] is true.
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
                Ok(done) => return Ok(done),
                Err(error) => self.prepare_rejoin(error)?,
            }
            backoff.wait().await;
        }
    }

    /// Like [`Error::can_rejoin`], and also true for a failed login if the credentials can change
    /// ([`Options::user_with`](crate::Options::user_with), [`Options::token_file`](crate::Options::token_file)).
    #[must_use]
    pub fn can_rejoin(&self, error: &Error) -> bool {
        error.can_rejoin() || self.may_log_in_after(error)
    }

    /// Logs `error` if work can continue with a new session, and returns it otherwise.
    pub(crate) fn prepare_rejoin(&self, error: Error) -> Result<(), Error> {
        if !self.can_rejoin(&error) {
            return Err(error);
        }
        tracing::warn!(%error, "rejoining with a new session");
        Ok(())
    }

    /// Returns whether a task that has no caller to tell should repeat the request that failed with `error`.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        let is_throttled = matches!(error, Error::Refused { text, .. } if is_rate_error(text));
        error.is_transient() || is_throttled || self.may_log_in_after(error)
    }
}
