//! `--check` with a program: this process probes the program itself, so the check needs nothing from the cluster.

use std::{cell::RefCell, time::Duration};

use conclave_client::Check;
use conclave_registry::{CheckKind, Health, ProbeSpec, Streak};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use crate::{
    cli::Probing,
    failure::Failure,
    print::{notice, warn},
};

/// The limits of the pause between the probes of a program that is starting.
const MIN_START_PAUSE: Duration = Duration::from_millis(100);
const MAX_START_PAUSE: Duration = Duration::from_secs(1);
/// The time after which a program that has not passed yet is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

pub(super) struct ProgramCheck(Box<ProbeSpec>, RefCell<Option<String>>);

impl ProgramCheck {
    /// Applies the defaults and limits that the members have for their own probes.
    pub(super) fn new(target: &Check, options: &Probing) -> Result<Self, Failure> {
        let invalid = |reason: String| Failure::bad_args(format!("invalid --check: {reason}"));
        let check = conclave_registry::Check::try_from(&options.define(target));
        match check.map_err(|error| invalid(error.to_string()))?.kind {
            CheckKind::Probe(spec) => Ok(Self(spec, RefCell::default())),
            _ => Err(invalid("it has no target".to_owned())),
        }
    }

    /// Waits until a program that has just started passes. Callers are waiting for it, so this does not wait for the
    /// interval after a failed probe.
    pub(super) async fn first_pass(&self) {
        let started = Instant::now();
        let mut notice_at = Some(started + NOTICE_DELAY);
        let mut streak = Streak::default();
        loop {
            let (result, output) = self.probe().await;
            streak.record(result);
            if streak.status_after(Health::Critical, self.0.thresholds()).is_healthy() {
                return;
            }

            if result.is_healthy() {
                sleep(self.interval()).await;
                continue;
            }
            if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
                notice(format_args!("Waiting for the program to pass its health check: {output}"));
            }
            // The pause grows, so that a slow start does not fill the program's log.
            sleep((started.elapsed() / 10).clamp(MIN_START_PAUSE, MAX_START_PAUSE).min(self.interval())).await;
        }
    }

    /// Waits until a passing check becomes critical, and returns the reason.
    pub(super) async fn failure(&self) -> String {
        self.change_from(Health::Passing).await
    }

    /// Waits until a critical check passes.
    pub(super) async fn recovery(&self) {
        self.change_from(Health::Critical).await;
    }

    /// Probes until the status changes between healthy and critical. Returns the output of the last probe.
    async fn change_from(&self, initial: Health) -> String {
        let mut ticks = interval_at(Instant::now() + self.interval(), self.interval());
        // A burst of probes after a pause of the machine would count one failure several times.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut streak = Streak::default();
        let mut status = initial;
        loop {
            ticks.tick().await;
            let (result, output) = self.probe().await;
            streak.record(result);

            let next = streak.status_after(status, self.0.thresholds());
            if next.is_healthy() != initial.is_healthy() {
                return output;
            }
            if (status, next) == (Health::Passing, Health::Warning) {
                warn(format_args!("the health check warns: {output}"));
            }
            status = next;
        }
    }

    async fn probe(&self) -> (Health, String) {
        let ProbeSpec { probe, options, timeout_ms, .. } = &*self.0;
        let (result, output) = Box::pin(probe.run_on_one_host(options, Duration::from_millis(*timeout_ms))).await;
        if !result.is_healthy() {
            self.1.replace(Some(output.clone()));
        }
        (result, output)
    }

    /// Returns the output of the latest probe that failed.
    pub(super) fn last_failure(&self) -> Option<String> {
        self.1.borrow().clone()
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.0.interval_ms)
    }
}
