//! A candidate that stays in an election, and runs the application's work during each of its *terms* as the leader.
//!
//! The application's futures are boxed. Each async function that passes one on would otherwise hold several copies of it,
//! which can overflow the stack in a debug build.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::conclave::v1::{EndReason, end_reason::Kind};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    Backoff, Client, Error, Leader, Session, SessionOptions,
    rejoin::wait_for_quota,
    store::{cancel_on, until_protected},
};

/// The time after which a handover warns that it still waits for the tasks of dropped work.
const TASK_WARNING_DELAY: Duration = Duration::from_secs(10);
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Client {
    /// Runs `work` whenever this process leads the election `name`, and stands by otherwise. Observers read `value`.
    ///
    /// `work` is dropped before another candidate can lead, and the candidate rejoins after any outage. When `work`
    /// succeeds, this resigns and returns its result. Work that blocks or hangs keeps the leadership. A crashed leader is
    /// replaced after 5 s, and a silent one within 11 s, or about 12.5 s if its machine also ran the cluster's leader.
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
        self.leader_latch(name, value).run(work).await
    }

    /// Like [`Client::lead`], for work that has its own error type.
    ///
    /// # Errors
    /// Same as [`LeaderLatch::run_until`].
    pub async fn try_lead<T, E, F>(
        &self,
        name: impl Into<String>,
        value: impl Into<Bytes>,
        work: impl Fn(Arc<Leader>) -> F,
    ) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        self.lead(name, value, |leader| separate_login_failure(self, Box::pin(work(leader)))).await?
    }

    /// Like [`Client::try_lead`], until `stop` completes. [`LeaderLatch::run_until`] has the details.
    ///
    /// # Errors
    /// Same as [`LeaderLatch::run_until`].
    pub async fn lead_until<T, E, F>(
        &self,
        name: impl Into<String>,
        value: impl Into<Bytes>,
        stop: impl Future,
        work: impl Fn(Arc<Leader>) -> F,
    ) -> Result<Option<T>, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        self.leader_latch(name, value).run_until(Box::pin(stop), work).await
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
    /// When leadership may have been lost, `work` is dropped at its next await and the candidate campaigns again. It
    /// also campaigns again if `work` returns after such a loss.
    ///
    /// A [handover](Client::hand_over) drops `work` too. The candidate then waits until every clone of the [`Leader`] is
    /// dropped, as by the tasks that `work` has spawned. Only then does it resign, and campaign again.
    ///
    /// # Errors
    /// The first permanent error, as in [`Client::with_session`]. While a quota refuses the candidacy, this logs
    /// warnings and waits.
    pub async fn run<T, F>(&self, work: impl Fn(Arc<Leader>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let work = &|leader: Arc<Leader>| drop_at_handover(Arc::clone(&leader), Box::pin(work(leader)));
        let term = |session: Session| async move {
            let Some((leader, _stop_on_drop)) = self.campaign(&session).await? else { return Ok(Continue(())) };
            let served = serve(leader, work).await;
            if served.is_handed_over { Ok(Continue(())) } else { served.outcome.map(Break) }
        };
        loop {
            if let Break(done) = self.client.with_session(self.options, term).await? {
                return Ok(done);
            }
        }
    }

    /// Like [`LeaderLatch::run`], until `stop` completes, and for work that has its own error type.
    ///
    /// After `stop`, a standby leaves the election and returns `None`. A leader's work is not dropped: it learns of the
    /// request from [`Leader::stop_requested`] or [`Leader::should_stop`], and the candidate resigns once the work has
    /// returned. If the leadership is lost before that, the result is `None`.
    ///
    /// A [handover](Client::hand_over) asks the work to return in the same way. Unless `stop` has completed too, the
    /// candidate then discards the work's result, and campaigns again.
    ///
    /// `stop` is polled in the same task as `work`, so it takes effect only while `work` awaits.
    ///
    /// # Errors
    /// The first permanent error of the campaign, or any error of `work`. If `work` fails after the leadership was lost,
    /// or while the client waits for a new password, the candidate campaigns again instead.
    pub async fn run_until<T, E, F>(&self, stop: impl Future, work: impl Fn(Arc<Leader>) -> F) -> Result<Option<T>, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let work = |leader| separate_login_failure(&self.client, Box::pin(work(leader)));
        let mut stop = pin!(stop);
        let mut backoff = Backoff::default();
        loop {
            match self.term_until(stop.as_mut(), &work).await {
                Ok(Break(outcome)) => return outcome.transpose(),
                Ok(Continue(())) => continue,
                Err(error) => self.client.prepare_rejoin(error)?,
            }
            if cancel_on(stop.as_mut(), backoff.wait()).await.is_none() {
                return Ok(None);
            }
        }
    }

    /// Campaigns and serves one term. Returns `Continue` after a handover.
    ///
    /// Once `stop` has completed, this always returns `Break`, so that `stop` is not polled again.
    async fn term_until<T, F>(
        &self,
        mut stop: Pin<&mut impl Future>,
        work: &impl Fn(Arc<Leader>) -> F,
    ) -> Result<ControlFlow<Option<T>>, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let opening = wait_for_quota(|| Session::begin(&self.client, self.options));
        let Some(session) = cancel_on(stop.as_mut(), opening).await.transpose()? else { return Ok(Break(None)) };
        let Some(elected) = cancel_on(stop.as_mut(), self.campaign(&session)).await.transpose()? else {
            // The process may exit next, and its key would then delay the candidates behind it.
            session.close().await;
            return Ok(Break(None));
        };
        let Some((leader, stop_on_drop)) = elected else { return Ok(Continue(())) };

        let mut serving = Box::pin(serve(leader, work));
        if let Some(served) = cancel_on(stop, serving.as_mut()).await {
            return if served.is_handed_over { Ok(Continue(())) } else { served.outcome.map(Some).map(Break) };
        }
        drop(stop_on_drop);
        let outcome = serving.await.outcome;
        Ok(Break(outcome.inspect_err(|error| tracing::warn!(%error, "leadership lost while stopping")).ok()))
    }

    /// Waits until elected. Dropping the returned sender asks the leader's work to stop.
    ///
    /// If a handover sends this waiter to the end of the queue, this closes the session and returns `None`.
    async fn campaign(&self, session: &Session) -> Result<Option<(Leader, watch::Sender<()>)>, Error> {
        session.accept_handovers();
        let election = session.election(&self.name);
        let elected = wait_for_quota(|| election.campaign(self.value.clone())).await;
        if elected.is_err() && session.is_asked_to_leave() {
            session.clone().close().await;
            return Ok(None);
        }
        let mut leader = elected?;
        until_protected(&self.client, session).await?;

        let (stop_on_drop, stop) = watch::channel(());
        leader.stop = Some(stop);
        Ok(Some((leader, stop_on_drop)))
    }
}

tokio::task_local! {
    /// Set while a leader's work is polled.
    static LEADING: ();
}

/// Returns whether the caller is part of a leader's work, in the same task.
pub(crate) fn is_leading() -> bool {
    LEADING.try_with(|()| ()).is_ok()
}

/// The end of a term.
struct Served<T> {
    outcome: Result<T, Error>,
    /// Whether a handover was requested before the work ended.
    is_handed_over: bool,
}

/// Runs `work` for one term, and then resigns.
async fn serve<T, F>(leader: Leader, work: &impl Fn(Arc<Leader>) -> F) -> Served<T>
where
    F: Future<Output = Result<T, Error>>,
{
    let leader = Arc::new(leader);
    // The outer error reports lost leadership. The inner result is that of `work`.
    let outcome = leader.run(async { LEADING.scope((), Box::pin(work(Arc::clone(&leader)))).await }).await;

    let session = leader.guard().session().clone();
    let is_handed_over = session.is_asked_to_leave();
    if is_handed_over && outcome.is_ok() {
        tracing::info!("handing the leadership over");
        session.set_end_reason(EndReason { kind: Some(Kind::HandedOver(true)) });
    }
    // This resigns even if `work` kept a clone of the leader.
    session.close().await;
    Served { outcome: outcome.flatten(), is_handed_over }
}

/// Runs `work` until a handover is requested. Then drops it, and waits for the tasks to which it has given the leader.
async fn drop_at_handover<T>(leader: Arc<Leader>, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    // One is this function's, and one that of `serve`.
    const OWN_REFERENCES: usize = 2;

    if let Some(outcome) = cancel_on(leader.guard().session().asked_to_leave(), work).await {
        return outcome;
    }
    let mut warn_at = Some(Instant::now() + TASK_WARNING_DELAY);
    while Arc::strong_count(&leader) > OWN_REFERENCES {
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!("the handover waits until the application has dropped every clone of the Leader");
        }
        sleep(TASK_POLL_INTERVAL).await;
    }
    Err(Error::SessionLost)
}

/// Returns the result of `work` as a success, unless it failed while the client waits for a new password.
///
/// A changed password fails requests before it ends the session, and the application's error type hides that cause.
async fn separate_login_failure<T, E>(
    client: &Client,
    work: impl Future<Output = Result<T, E>>,
) -> Result<Result<T, E>, Error> {
    let outcome = work.await;
    match client.login_refusal() {
        Some(refusal) if outcome.is_err() && client.can_rejoin(&refusal) => Err(refusal),
        _ => Ok(outcome),
    }
}
