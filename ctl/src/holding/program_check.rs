//! `--check` with a program: this process probes the program itself, so the check needs nothing from the cluster.

use std::{cell::RefCell, ffi::OsString, process::Stdio, time::Duration};

use conclave_client::Check;
use conclave_registry::{
    CheckKind, Health, ProbeSpec, Streak,
    probe::{Probe, Tls},
};
use reqwest::Url;
use rustls::pki_types::DnsName;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::program;
use crate::{
    cli::{CheckTarget, Probing},
    failure::Failure,
    print::{notice, warn},
};

/// The limits of the pause between the probes of a program that is starting.
const MIN_START_PAUSE: Duration = Duration::from_millis(100);
const MAX_START_PAUSE: Duration = Duration::from_secs(1);
/// The time after which a program that has not passed yet is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(3);
const SHELL: &str = "/bin/sh";

pub(crate) struct ProgramCheck {
    spec: Box<ProbeSpec>,
    /// The shell command that replaces the probe of `spec`.
    command: Option<[OsString; 3]>,
    last_failure: RefCell<Option<String>>,
}

impl ProgramCheck {
    /// Applies the defaults and limits that the members have for their own probes.
    pub(crate) fn new(target: &CheckTarget, options: &Probing) -> Result<Self, Failure> {
        let invalid = |reason: String| Failure::bad_args(format!("invalid --check: {reason}"));
        let (network, command) = match target {
            CheckTarget::Network(check) => (check.clone(), None),
            // Members run no commands. This address is never probed; it only lets the other options be validated.
            CheckTarget::Command(text) => {
                (Check::Tcp("localhost:1".to_owned()), Some([SHELL, "-c", text.as_str()].map(OsString::from)))
            }
            CheckTarget::Path(_) => {
                return Err(invalid("a path needs the address of a nested registration; give a URL".to_owned()));
            }
        };
        if let Some(command) = &command {
            program::check_executable(command)?;
        }

        let check = conclave_registry::Check::try_from(&options.define(&network));
        let CheckKind::Probe(mut spec) = check.map_err(|error| invalid(error.to_string()))?.kind else {
            return Err(invalid("it has no target".to_owned()));
        };
        choose_tls(&mut spec, options.check_tls_name.as_deref())?;
        Ok(Self { spec, command, last_failure: RefCell::default() })
    }

    /// Waits until a program that has just started passes. Callers are waiting for it, so this does not wait for the
    /// interval after a failed probe.
    pub(crate) async fn first_pass(&self) {
        let started = Instant::now();
        let mut notice_at = Some(started + NOTICE_DELAY);
        let mut streak = Streak::default();
        loop {
            let (result, output) = self.probe().await;
            streak.record(result);
            if streak.status_after(Health::Critical, self.spec.thresholds()).is_healthy() {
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
    pub(crate) async fn failure(&self) -> String {
        self.change_from(Health::Passing).await
    }

    /// Waits until a critical check passes.
    pub(crate) async fn recovery(&self) {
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

            let next = streak.status_after(status, self.spec.thresholds());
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
        let ProbeSpec { probe, options, timeout_ms, .. } = &*self.spec;
        let limit = Duration::from_millis(*timeout_ms);
        let (result, output) = match &self.command {
            Some(command) => run_command(command, limit).await,
            None => Box::pin(probe.run_on_one_host(options, limit)).await,
        };
        if !result.is_healthy() {
            self.last_failure.replace(Some(output.clone()));
        }
        (result, output)
    }

    /// Returns the output of the latest probe that failed.
    pub(crate) fn last_failure(&self) -> Option<String> {
        self.last_failure.borrow().clone()
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.spec.interval_ms)
    }
}

/// A certificate rarely names its machine's own address, so a probe verifies it only if it has a real name to expect.
fn choose_tls(spec: &mut ProbeSpec, name: Option<&str>) -> Result<(), Failure> {
    match (&mut spec.probe, name) {
        (Probe::Http { url, tls, .. }, None) => {
            if Url::parse(url).is_ok_and(|url| url.domain().is_none_or(|domain| domain == "localhost")) {
                *tls = Tls::SkipVerify;
            }
        }
        (Probe::Http { url, .. }, Some(name)) if url.starts_with("https:") => {
            if DnsName::try_from(name).is_err() {
                return Err(Failure::bad_args("--check-tls-name must be a host name, without a port"));
            }
            spec.options.local_name = name.into();
        }
        (_, Some(_)) => return Err(Failure::bad_args("--check-tls-name needs a --check over HTTPS")),
        (_, None) => {}
    }
    Ok(())
}

/// The command's own text is left out of the result, because every reader of the service may see that.
async fn run_command(command: &[OsString], limit: Duration) -> (Health, String) {
    let ended = conclave_supervisor::run_within(command, limit, |command| {
        command.stdin(Stdio::null()).stdout(Stdio::null());
    });
    let reason = match ended.await.map(|status| status.map(program::check_status)) {
        Ok(Some(Ok(()))) => return (Health::Passing, "the command succeeded".to_owned()),
        Ok(Some(Err(failure))) => format!("the command failed: {}", failure.text()),
        Ok(None) => format!("the command did not end within {} ms", limit.as_millis()),
        Err(error) => format!("cannot run the command: {error}"),
    };
    (Health::Critical, reason)
}
