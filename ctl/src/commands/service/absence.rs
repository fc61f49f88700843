//! Tells the cluster why a program's instance has no record, and decides when the program has failed for too long.
//!
//! A report is only for operators. If the cluster does not take it, the instance is still registered and withdrawn.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    future::pending,
    os::unix::process::ExitStatusExt,
    process::ExitStatus,
    time::Duration,
};

use conclave_client::{Client, Code, Error, Record, registry::Absence};
use rustix::process::Signal;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    cli::ServiceInstance,
    failure::{Failure, code},
    holding::{nested, program, program_check::ProgramCheck},
    print::{escaped, notice, quote, warn},
};

/// A program that is ready by then is registered without any report.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(1);
/// The cluster keeps a report for 10 s.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits how long an unreachable cluster delays the exit. The report then expires.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// Each new reason is a write, and a check's output may differ every time. So the reason is updated ever more rarely,
/// down to once in this time.
const MAX_REASON_AGE: Duration = Duration::from_secs(30);
/// A check's output may be longer than the cluster's limit for a request.
const MAX_REASON_BYTES: usize = 1_024;
/// Starts the last reason of a program that has failed from its start. The next command recognizes a crash loop by it.
const NEVER_SERVED: &str = "stopped without ever serving: ";
/// Likewise for a program that has served, but crashed within [`EARLY_CRASH`].
const CRASHED_EARLY: &str = "crashed within a minute of its start: ";
const EARLY_CRASH: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Starting,
    Failing,
    /// The program can serve, but may be in maintenance. It has the error of the last attempt to register.
    Ready(Option<String>),
    /// The program can serve, and is not in maintenance.
    Admitted,
    Registered,
}

pub(super) struct Reporter<'a> {
    client: &'a Client,
    args: &'a ServiceInstance,
    record: &'a Record,
    phase: watch::Sender<Phase>,
    /// The reason for maintenance, as the cluster last gave it.
    maintenance: RefCell<Option<String>>,
    /// The cluster may have a report.
    is_reported: Cell<bool>,
    has_warned: Cell<bool>,
    has_served: Cell<bool>,
    began: Instant,
    /// The reason, while the program itself is failing.
    failure: RefCell<Option<String>>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(client: &'a Client, args: &'a ServiceInstance, record: &'a Record) -> Self {
        Self {
            client,
            args,
            record,
            phase: watch::Sender::new(Phase::Starting),
            maintenance: RefCell::default(),
            is_reported: Cell::default(),
            has_warned: Cell::default(),
            has_served: Cell::default(),
            began: Instant::now(),
            failure: RefCell::default(),
        }
    }

    /// Waits until a program that can serve is not in maintenance. [`Self::run`] must be polled meanwhile.
    pub(super) async fn until_admitted(&self, refusal: Option<String>) {
        self.has_served.set(true);
        self.failure.take();
        self.phase.send_replace(Phase::Ready(refusal));
        // This cannot fail, because `self` holds the sender.
        let _ = self.phase.subscribe().wait_for(|phase| *phase == Phase::Admitted).await;
    }

    pub(super) fn registered(&self) {
        // An earlier command may have left a report.
        self.is_reported.set(true);
        self.phase.send_replace(Phase::Registered);
    }

    pub(super) fn failed(&self) {
        self.phase.send_replace(Phase::Failing);
    }

    /// Notes that the program has ended without a request from this command.
    pub(super) fn exited(&self, status: ExitStatus) {
        let was_stopped = matches!(status.signal().and_then(Signal::from_named_raw), Some(Signal::TERM | Signal::INT));
        let Some(failure) = program::check_status(status).err().filter(|_| !was_stopped) else { return };

        let mut reason = self.failure.borrow_mut();
        if !self.has_served.get() {
            *reason = Some(failure.text().to_owned());
        } else if reason.is_none() {
            let prefix = if self.began.elapsed() < EARLY_CRASH { CRASHED_EARLY } else { "crashed: " };
            *reason = Some(format!("{prefix}{}", failure.text()));
        }
    }

    /// Keeps a failing program visible while it is being stopped, and reports any other that outlasts `limit`.
    pub(super) async fn follow_stop(&self, limit: Duration) -> Infallible {
        let reason = self.last_reason();
        if reason.is_none() {
            sleep(limit).await;
        }
        loop {
            self.report(Absence::Failing, reason.as_deref().unwrap_or("the program has not stopped")).await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Removes the report after the program has ended. That of a failing program is left to expire, so that a restart
    /// does not hide it.
    pub(super) async fn end(&self) {
        match self.last_reason() {
            Some(reason) => drop(timeout(END_TIMEOUT, self.report(Absence::Failing, &reason)).await),
            None => drop(timeout(END_TIMEOUT, self.remove()).await),
        }
    }

    fn last_reason(&self) -> Option<String> {
        let prefix = if self.has_served.get() { "" } else { NEVER_SERVED };
        self.failure.borrow().as_ref().map(|reason| format!("{prefix}{reason}"))
    }

    /// Whether the previous program has just failed soon after its start. A leader's may have had another address.
    async fn is_in_crash_loop(&self) -> bool {
        let registry = self.client.registry();
        let Ok(Ok(instances)) = timeout(REPORT_TIMEOUT, registry.instances(&self.args.service)).await else {
            return false;
        };
        let previous = instances.iter().filter(|other| nested::is_under_lock() || other.id == self.record.address);
        let mut reasons = previous.flat_map(|other| &other.checks).map(|check| &check.output);
        reasons.any(|reason| reason.starts_with(NEVER_SERVED) || reason.starts_with(CRASHED_EARLY))
    }

    /// Keeps the cluster informed. Returns only when the program must be stopped because of `--stop-after`.
    pub(super) async fn run(&self, check: Option<&ProgramCheck>) -> Failure {
        let mut changes = self.phase.subscribe();
        loop {
            let phase = changes.borrow_and_update().clone();
            // A change cancels a slow report, so that it delays no registration.
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                failure = self.follow(phase, check) => return failure,
            }
        }
    }

    /// Reports one phase for as long as it lasts.
    async fn follow(&self, phase: Phase, check: Option<&ProgramCheck>) -> Failure {
        match phase {
            Phase::Starting => {
                let start = async {
                    sleep(FIRST_REPORT_DELAY).await;
                    let absence = if self.is_in_crash_loop().await { Absence::Failing } else { Absence::Starting };
                    self.report_probes(absence, check, None).await
                };
                // Without a limit, the reports end only with the start period.
                let _ = timeout(self.args.program.start_period, start).await;
                self.phase.send_replace(Phase::Failing);
                pending().await
            }
            Phase::Failing => self.fail(check).await,
            Phase::Ready(refusal) => {
                // An earlier command may have left the instance in maintenance. A removal asks for that without a write.
                let must_report =
                    self.is_reported.get() || refusal.is_some() || self.report(Absence::Unspecified, "").await;
                while must_report && self.report_ready(refusal.as_deref()).await {
                    sleep(REPORT_INTERVAL).await;
                }
                self.phase.send_replace(Phase::Admitted);
                pending().await
            }
            Phase::Admitted => pending().await,
            Phase::Registered => {
                let _ = timeout(REPORT_TIMEOUT, self.remove()).await;
                pending().await
            }
        }
    }

    async fn fail(&self, check: Option<&ProgramCheck>) -> Failure {
        let limit = self.args.program.stop_after.filter(|limit| !limit.is_zero());
        let reason = self.report_probes(Absence::Failing, check, limit).await;

        warn(escaped(&format!("the program has failed for longer than --stop-after: {reason}; stopping it")));
        let name = quote(self.args.program.words[0].as_encoded_bytes());
        Failure::new(code::UNPROTECTED, format!("{name} was stopped, because it failed for longer than --stop-after"))
    }

    /// Reports why the program cannot serve. Returns the reason after `limit`, but not during maintenance, in which an
    /// operator may be examining the program.
    async fn report_probes(&self, absence: Absence, check: Option<&ProgramCheck>, limit: Option<Duration>) -> String {
        let latest_reason = || {
            let failure = check.and_then(ProgramCheck::last_failure);
            failure.unwrap_or_else(|| format!("the program does not serve {} yet", self.record.address))
        };
        let began = Instant::now();
        let (mut reason, mut reason_at) = (latest_reason(), began);

        loop {
            if reason_at.elapsed() >= (began.elapsed() / 4).min(MAX_REASON_AGE) {
                (reason, reason_at) = (latest_reason(), Instant::now());
            }
            if *self.phase.borrow() == Phase::Failing {
                self.failure.replace(Some(reason.clone()));
            }
            let is_in_maintenance = self.report(absence, &reason).await;

            let remaining = limit.filter(|_| !is_in_maintenance).map(|limit| limit.saturating_sub(began.elapsed()));
            if remaining == Some(Duration::ZERO) {
                return latest_reason();
            }
            sleep(remaining.unwrap_or(REPORT_INTERVAL).min(REPORT_INTERVAL)).await;
        }
    }

    /// Like [`Self::report`], for a program that can serve.
    async fn report_ready(&self, refusal: Option<&str>) -> bool {
        match refusal {
            Some(refusal) => self.report(Absence::Failing, refusal).await,
            None => self.report(Absence::Starting, "the program is ready to be registered").await,
        }
    }

    /// Sends one report, and returns whether the instance is in maintenance, as far as that is known.
    async fn report(&self, absence: Absence, reason: &str) -> bool {
        let reason = &reason[..reason.floor_char_boundary(MAX_REASON_BYTES)];
        let known = self.maintenance.borrow().clone();
        self.is_reported.set(true);

        let sent = self.client.report_absence(&self.args.service, self.record, absence, reason, known);
        match timeout(REPORT_TIMEOUT, sent).await {
            Ok(Ok(maintenance)) => self.set_maintenance(maintenance),
            // The server is older, or the registry does not list this service anyway.
            Ok(Err(Error::Refused { code: Code::Unimplemented | Code::NotFound, .. })) | Err(_) => {}
            Ok(Err(error)) => {
                if !self.has_warned.replace(true) {
                    warn(format_args!("cannot tell the cluster why the instance is not registered: {error}"));
                }
            }
        }
        self.maintenance.borrow().is_some()
    }

    fn set_maintenance(&self, maintenance: Option<String>) {
        let is_on = maintenance.is_some();
        match (self.maintenance.replace(maintenance).is_some(), is_on) {
            (false, true) => notice("The instance is in maintenance, and is not registered until that ends"),
            (true, false) => notice("The instance's maintenance has ended"),
            _ => {}
        }
    }

    /// Removes the report, unless the instance is in maintenance. If that fails, it expires.
    async fn remove(&self) {
        if self.is_reported.get() {
            let _ = self.client.report_absence(&self.args.service, self.record, Absence::Unspecified, "", None).await;
            self.is_reported.set(false);
        }
    }
}
