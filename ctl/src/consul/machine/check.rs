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
        local_check::{CRITICAL, LocalCheck, REPORT_ALLOWANCE, Runnable, duration},
        text,
    },
    print::warn,
};

/// The members raise a shorter `DeregisterCriticalServiceAfter` to this, as Consul does.
const MIN_DEREGISTER_AFTER: Duration = Duration::from_secs(60);
/// The leader writes a log entry for a lease that goes without renewal for half its TTL, or for five minutes.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(120);
/// An agent times a program's TTL itself if it is shorter than this. A longer one is left to the leader.
const LONG_TTL: Duration = Duration::from_secs(3600);
const MIN_EXPIRY_WAIT: Duration = Duration::from_millis(100);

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
    /// The TTL within which a program must report to this agent. The members get a longer one, because a report that
    /// is in time here is late there if its member has died.
    program_ttl: Option<Duration>,
    /// Has another reference for each report whose program is waiting for the reply.
    pending_reports: Rc<()>,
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
        let is_timed_here = local.is_none() && matches!(runnable, Runnable::All { .. });
        let program_ttl = duration(&given["ttl"]).filter(|ttl| is_timed_here && !ttl.is_zero() && *ttl < LONG_TTL);
        if let Some(ttl) = program_ttl {
            body["ttl"] = format!("{}s", (ttl + REPORT_ALLOWANCE).as_secs()).into();
        }

        Ok(Self {
            given,
            body,
            local,
            program_ttl,
            pending_reports: Rc::default(),
            token,
            latest: RefCell::default(),
            critical_from: Cell::new(Instant::now()),
            wake: Rc::default(),
        })
    }

    /// Keeps the TTL from expiring here until the result is dropped. A program that waits for a reply cannot report.
    pub(crate) fn suspend_expiry(&self) -> Rc<()> {
        Rc::clone(&self.pending_reports)
    }

    pub(crate) fn id(&self) -> &str {
        text(&self.body, "id")
    }

    fn time(&self, field: &str) -> Option<Duration> {
        duration(&self.body[field]).filter(|time| !time.is_zero())
    }

    /// Ignores a report that a later one has overtaken, and any for a check that the leader evaluates.
    pub(crate) fn record(&self, report: Report) {
        let Some(ttl) = self.program_ttl.or_else(|| self.time("ttl")) else { return };
        if self.latest.borrow().as_ref().is_some_and(|latest| latest.at > report.at) {
            return;
        }
        let is_critical = report.status == CRITICAL;
        self.critical_from.update(|from| if is_critical { from.min(report.at) } else { Instant::now() + ttl });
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

    /// Starts to run a local check or to time a program's TTL, until the check is dropped.
    pub(super) fn start(self: &Rc<Self>, link: &Rc<Link>) {
        if let Some(ttl) = self.program_ttl {
            tokio::task::spawn_local(report_expiry(Rc::clone(link), Rc::downgrade(self), Rc::clone(&self.wake), ttl));
        }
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

/// Fails a check whenever its program's latest report expires.
async fn report_expiry(link: Rc<Link>, check: Weak<Check>, wake: Rc<Notify>, ttl: Duration) {
    let mut wait = ttl;
    loop {
        let _ = timeout(wait.max(MIN_EXPIRY_WAIT), wake.notified()).await;
        let Some(check) = check.upgrade() else { return };
        let can_expire = check.latest.borrow().as_ref().is_some_and(|latest| latest.status != CRITICAL);
        wait = if can_expire { check.critical_from.get().saturating_duration_since(Instant::now()) } else { ttl };

        if wait.is_zero() && Rc::strong_count(&check.pending_reports) == 1 {
            check.record(Report { status: CRITICAL.to_owned(), output: "TTL expired".to_owned(), at: Instant::now() });
            // After a failure, the next round sends the status.
            let _ = check.send_latest(&link).await;
        }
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
