//! One check of a machine, the latest result that the machine knows, and the task that keeps both current.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use conclave_registry::{Health, Streak};
use http::Method;
use serde_json::json;
use tokio::{
    sync::{Mutex, MutexGuard, Notify, watch},
    task::{AbortHandle, spawn_local},
    time::{sleep, timeout},
};

use super::{Link, Token};
use crate::{
    ApiError, encoded,
    local_check::LocalCheck,
    log::warn,
    spec::{CheckSpec, Source},
};

/// The leader writes a log entry for a lease that goes without renewal for half its TTL, or for five minutes.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(120);
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MIN_EXPIRY_WAIT: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Report {
    pub(crate) health: Health,
    pub(crate) output: String,
    pub(crate) at: Instant,
}

impl Report {
    pub(super) fn now(health: Health, output: &str) -> Self {
        Self { health, output: output.to_owned(), at: Instant::now() }
    }
}

/// The runs of a local check so far.
#[derive(Default)]
struct Runs {
    streak: Streak,
    latest_output: String,
}

pub(crate) struct Check {
    pub(crate) spec: Rc<CheckSpec>,
    /// Shared with the check's entry.
    pub(crate) token: Rc<RefCell<Token>>,
    runs: watch::Sender<Runs>,
    latest: RefCell<Option<Report>>,
    /// When the check became critical, or will without a further report.
    critical_from: Cell<Instant>,
    /// The number of reports whose program is waiting for the reply.
    pending_reports: Cell<usize>,
    /// False while the cluster may have another check under this ID, from before an edit.
    may_report: Cell<bool>,
    report_due: Notify,
    /// Held while a report is on its way, so that it cannot overtake a later one.
    sending: Mutex<()>,
}

/// A check that is run or timed until this is dropped.
pub(super) struct RunningCheck {
    pub(super) check: Rc<Check>,
    task: AbortHandle,
}

impl RunningCheck {
    pub(super) fn start(spec: &Rc<CheckSpec>, token: &Rc<RefCell<Token>>, link: &Rc<Link>) -> Self {
        let check = Rc::new(Check {
            spec: Rc::clone(spec),
            token: Rc::clone(token),
            runs: watch::Sender::default(),
            latest: RefCell::default(),
            critical_from: Cell::new(Instant::now()),
            pending_reports: Cell::new(0),
            may_report: Cell::new(false),
            report_due: Notify::new(),
            sending: Mutex::default(),
        });
        Self { task: spawn_local(Rc::clone(&check).run(Rc::clone(link))).abort_handle(), check }
    }
}

impl Drop for RunningCheck {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Keeps a TTL from expiring here until it is dropped. A program that waits for a reply cannot report.
pub(crate) struct PendingReport<'a>(&'a Check);

impl Drop for PendingReport<'_> {
    fn drop(&mut self) {
        self.0.pending_reports.update(|count| count - 1);
    }
}

impl Check {
    pub(crate) fn id(&self) -> &str {
        &self.spec.id
    }

    pub(crate) fn begin_report(&self) -> PendingReport<'_> {
        self.pending_reports.update(|count| count + 1);
        PendingReport(self)
    }

    /// Ignores a report that a later one has overtaken, and any for a check that the leader evaluates.
    pub(crate) fn record(&self, report: Report) {
        let Some(ttl) = self.spec.ttl() else { return };
        if self.latest.borrow().as_ref().is_some_and(|latest| latest.at > report.at) {
            return;
        }
        let is_healthy = report.health.is_healthy();
        self.critical_from.update(|from| if is_healthy { Instant::now() + ttl } else { from.min(report.at) });
        self.latest.replace(Some(report));
    }

    /// Gives a check that has no status yet the one from which its runs count.
    pub(super) fn start_from(&self, health: Health) {
        if self.latest.borrow().is_none() {
            let runs = self.runs.borrow();
            let health = self.spec.local().map_or(health, |local| runs.streak.status_after(health, local.thresholds));
            self.record(Report::now(health, &runs.latest_output));
        }
    }

    /// Leaves the status to the cluster, after a report that may or may not have applied to this check.
    pub(crate) fn forget_health(&self) {
        self.latest.take();
        self.critical_from.set(Instant::now() + self.spec.ttl_in_cluster().unwrap_or_default());
    }

    /// `None` if there is no report, or it has expired.
    pub(super) fn health(&self) -> Option<Health> {
        let health = self.latest.borrow().as_ref()?.health;
        (health == Health::Critical || Instant::now() < self.critical_from.get()).then_some(health)
    }

    /// The result of a local check's latest run, before its thresholds apply.
    pub(super) fn latest_result(&self) -> Option<Health> {
        self.runs.borrow().streak.latest()
    }

    pub(super) async fn wait_for_first_result(&self) {
        if self.spec.local().is_some() {
            let _ = self.runs.subscribe().wait_for(|runs| runs.streak.latest().is_some()).await;
        }
    }

    /// Whether the check has been critical here for so long that its service is to be removed.
    pub(super) fn has_outlasted_its_service(&self) -> bool {
        self.spec.deregister_after.is_some_and(|after| self.critical_from.get().elapsed() >= after)
    }

    pub(super) fn allow_reports(&self) {
        if !self.may_report.replace(true) {
            self.report_soon();
        }
    }

    pub(super) fn report_soon(&self) {
        self.report_due.notify_one();
    }

    /// Waits for the report that is on its way, and holds back further ones until the result is dropped.
    pub(super) async fn pause_reports(&self) -> MutexGuard<'_, ()> {
        self.sending.lock().await
    }

    /// Makes one attempt, because a repeated request could deliver a status that is out of date.
    pub(super) async fn send_latest(&self, link: &Link) -> Result<(), ApiError> {
        let _sending = self.sending.lock().await;
        let Some(report) = self.latest.borrow().clone().filter(|_| link.may_report.get()) else { return Ok(()) };
        let token = self.token.borrow().clone();
        match send_report(link, self.id(), &report, Some(&token)).await {
            // As in Consul, a healthy service stays healthy when the token of its registration is revoked.
            Err(ApiError::Refused { status: 403, .. }) if self.spec.local().is_some() && link.node.is_some() => {
                send_report(link, self.id(), &report, None).await
            }
            outcome => outcome,
        }
    }

    async fn run(self: Rc<Self>, link: Rc<Link>) {
        match &self.spec.source {
            // The two are independent, so that the machine knows its health while no member answers.
            Source::Local(local) => {
                tokio::join!(self.repeat_runs(local), self.repeat_reports(&link));
            }
            Source::Program { ttl, is_timed_here: true } => self.report_expiry(&link, *ttl).await,
            Source::Program { .. } | Source::Leader => {}
        }
    }

    async fn repeat_runs(&self, local: &LocalCheck) {
        loop {
            let (result, output) = local.run().await;
            let mut streak = self.runs.borrow().streak;
            streak.record(result);

            let after = |health| streak.status_after(health, local.thresholds);
            // Without an earlier status, the check has none until it reaches a threshold.
            let has_reached_threshold = after(Health::Passing) == after(Health::Critical);
            let current = self.latest.borrow().as_ref().map(|latest| latest.health);
            if let Some(health) = current.map(after).or(has_reached_threshold.then_some(result)) {
                self.record(Report::now(health, &output));
                self.report_soon();
            }
            self.runs.send_replace(Runs { streak, latest_output: output });
            sleep(local.interval).await;
        }
    }

    /// Sends each result, and repeats it between the runs of a check with a long interval.
    async fn repeat_reports(&self, link: &Link) {
        let renewal_interval = (self.spec.ttl().unwrap_or_default() / 5 * 2).min(MAX_REPORT_INTERVAL);
        let mut failure: Option<ApiError> = None;
        loop {
            let should_retry = failure.as_ref().is_some_and(ApiError::is_transient);
            let pause = if should_retry { REPORT_RETRY_INTERVAL } else { renewal_interval };
            let _ = timeout(pause, self.report_due.notified()).await;
            if !self.may_report.get() {
                continue;
            }

            // The next round registers a missing check.
            let latest_failure = self.send_latest(link).await.err().filter(|error| !error.has_status(404));
            if let (None, Some(error)) = (&failure, &latest_failure) {
                warn(format_args!("cannot report check {:?}: {error}", self.id()));
            }
            failure = latest_failure;
        }
    }

    /// Fails the check whenever its program's latest report expires.
    async fn report_expiry(&self, link: &Link, ttl: Duration) {
        loop {
            let can_expire = self.latest.borrow().as_ref().is_some_and(|latest| latest.health.is_healthy());
            let wait =
                if can_expire { self.critical_from.get().saturating_duration_since(Instant::now()) } else { ttl };
            if wait.is_zero() && self.pending_reports.get() == 0 {
                self.record(Report::now(Health::Critical, "TTL expired"));
                if self.may_report.get() {
                    // After a failure, the next round sends the status.
                    let _ = self.send_latest(link).await;
                }
            }
            sleep(wait.max(MIN_EXPIRY_WAIT)).await;
        }
    }
}

/// Without a `token`, uses the agent's right to its node. That can keep or worsen a status, but not improve it.
pub(super) async fn send_report(link: &Link, id: &str, report: &Report, token: Option<&Token>) -> Result<(), ApiError> {
    let path = format!("agent/check/update/{}{}", encoded(id), if token.is_none() { "?as-node" } else { "" });
    let body = json!({ "Status": report.health, "Output": report.output }).to_string();
    link.api.call_once(&link.request(Method::PUT, &path, token.unwrap_or(&Token::Own), body.into())).await
}
