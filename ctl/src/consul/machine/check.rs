//! One check of a machine, and the latest result that the machine knows.

use std::{
    cell::{Cell, RefCell},
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::{sync::Notify, time::timeout};

use super::{Link, Token};
use crate::{
    consul::{
        ApiError, encoded,
        local_check::{CRITICAL, LocalCheck, Runnable, duration},
        text,
    },
    print::warn,
};

/// The members raise a shorter `DeregisterCriticalServiceAfter` to this, as Consul does.
const MIN_DEREGISTER_AFTER: Duration = Duration::from_secs(60);
/// The leader writes a log entry for a lease that goes without renewal for half its TTL, or for five minutes.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(120);

pub(crate) struct Report {
    pub(crate) status: String,
    pub(crate) output: String,
    pub(crate) at: Instant,
}

pub(crate) struct Check {
    pub(super) given: Value,
    /// The definition for the members. It is a TTL check if the check runs here.
    pub(super) body: Value,
    pub(crate) local: Option<LocalCheck>,
    /// Shared with the check's entry.
    pub(crate) token: Rc<RefCell<Token>>,
    latest: RefCell<Option<Report>>,
    /// When the check became critical, or will without a further report.
    critical_from: Cell<Instant>,
    /// Makes a local check run at once.
    pub(super) wake: Rc<Notify>,
}

impl Check {
    pub(super) fn new(given: Value, token: Rc<RefCell<Token>>, runnable: Runnable) -> Result<Self, String> {
        let mut body = given.clone();
        let local = LocalCheck::extract(&mut body, runnable)?;
        let critical_from = Cell::new(Instant::now());
        Ok(Self { given, body, local, token, latest: RefCell::default(), critical_from, wake: Rc::default() })
    }

    pub(crate) fn id(&self) -> &str {
        text(&self.body, "id")
    }

    fn time(&self, field: &str) -> Option<Duration> {
        duration(&self.body[field]).filter(|time| !time.is_zero())
    }

    /// Ignores a report that a later one has overtaken, and any for a check that the leader evaluates.
    pub(crate) fn record(&self, report: Report) {
        let Some(ttl) = self.time("ttl") else { return };
        if self.latest.borrow().as_ref().is_some_and(|latest| latest.at > report.at) {
            return;
        }
        let is_critical = report.status == CRITICAL;
        self.critical_from.update(|from| if is_critical { from.min(report.at) } else { report.at + ttl });
        self.latest.replace(Some(report));
    }

    /// Leaves the status to the cluster, after a report that may or may not have applied to this check.
    pub(crate) fn forget_status(&self) {
        self.latest.take();
        self.critical_from.set(Instant::now() + self.time("ttl").unwrap_or_default());
    }

    /// `None` if there is no report, or it has expired.
    pub(super) fn status(&self) -> Option<String> {
        let status = self.latest.borrow().as_ref()?.status.clone();
        (status == CRITICAL || Instant::now() < self.critical_from.get()).then_some(status)
    }

    /// Whether the check has been critical here for so long that its service is to be removed.
    pub(super) fn has_outlasted_its_service(&self) -> bool {
        self.time("deregistercriticalserviceafter")
            .is_some_and(|after| self.critical_from.get().elapsed() >= after.max(MIN_DEREGISTER_AFTER))
    }

    pub(super) async fn send_latest(&self, link: &Link) -> Result<(), ApiError> {
        let body =
            self.latest.borrow().as_ref().map(|latest| json!({ "Status": latest.status, "Output": latest.output }));
        let Some(body) = body.filter(|_| link.may_report.get()) else { return Ok(()) };
        let token = self.token.borrow().clone();
        let path = format!("agent/check/update/{}", encoded(self.id()));
        match link.put(&path, &token, &body).await {
            // As in Consul, a healthy service stays healthy when the token of its registration is revoked.
            Err(ApiError::Refused { status: 403, .. }) if self.local.is_some() && link.node.is_some() => {
                link.put(&format!("{path}?as-node"), &Token::Own, &body).await
            }
            outcome => outcome,
        }
    }

    /// Starts to run a local check and to report its results, until the check is dropped.
    pub(super) fn start(self: &Rc<Self>, link: &Rc<Link>) {
        if let Some(local) = &self.local {
            let pause = (self.time("ttl").unwrap_or_default() * 2 / 5).min(MAX_REPORT_INTERVAL).min(local.interval);
            let task = run_and_report(Rc::clone(link), Rc::downgrade(self), Rc::clone(&self.wake), pause);
            tokio::task::spawn_local(task);
        }
    }
}

impl Drop for Check {
    fn drop(&mut self) {
        // The task would otherwise stay for the rest of its interval.
        self.wake.notify_one();
    }
}

/// Between the runs of a check with a long interval, repeats the latest report after each `pause`.
async fn run_and_report(link: Rc<Link>, check: Weak<Check>, wake: Rc<Notify>, pause: Duration) {
    let mut has_warned = false;
    let mut next_run = Instant::now() + pause;
    loop {
        let wait = next_run.saturating_duration_since(Instant::now()).min(pause);
        let is_woken = timeout(wait, wake.notified()).await.is_ok();
        let Some(check) = check.upgrade() else { return };
        let Some(local) = &check.local else { return };
        if is_woken || Instant::now() >= next_run {
            if let Some((status, output)) = local.run().await {
                check.record(Report { status: status.to_owned(), output, at: Instant::now() });
            }
            next_run = Instant::now() + local.interval;
        }

        // The entry holds another reference, unless it was dropped during the run.
        if Rc::strong_count(&check) == 1 {
            return;
        }
        match check.send_latest(&link).await {
            // The next round registers a missing check.
            Ok(()) | Err(ApiError::Refused { status: 404, .. }) => has_warned = false,
            Err(_) if has_warned => {}
            Err(error) => {
                warn(format_args!("cannot report check {:?}: {error}", check.id()));
                has_warned = true;
            }
        }
    }
}
