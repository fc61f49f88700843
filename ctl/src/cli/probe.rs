//! The options of a health check and its target.

use std::time::Duration;

use clap::Args;
use conclave_client::{Check, registry::InstanceCheck};

use super::{own_host, value};
use crate::failure::Failure;

/// The value of `--check`.
#[derive(Clone, Debug)]
pub(crate) enum CheckTarget {
    Network(Check),
    /// An HTTP path at the instance's address, until [`Self::at`] has resolved it.
    Path(String),
    /// A shell command that must exit with 0.
    Command(String),
}

impl CheckTarget {
    /// Turns a path into a URL at an instance's address, which is `HOST:PORT` or a URL.
    pub(crate) fn at(self, address: &str) -> Result<Self, Failure> {
        let Self::Path(path) = self else { return Ok(self) };
        let (scheme, rest) = address.split_once("://").unwrap_or(("http", address));
        if !["http", "https"].contains(&scheme) || address.starts_with("unix:") || address.starts_with("unixs:") {
            return Err(Failure::bad_args(
                "--check can be a path only if ADDRESS is HOST:PORT or an HTTP or HTTPS URL",
            ));
        }
        let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
        Ok(Self::Network(Check::Http(format!("{scheme}://{authority}{path}"))))
    }
}

/// The command that has these options must also have `--check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "With --check")]
pub(crate) struct Probing {
    /// Time between probes [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "check")]
    interval: Option<Duration>,
    /// Time limit of a probe [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "check")]
    check_timeout: Option<Duration>,
    /// Name to send in an HTTPS probe of a program, and to verify its certificate against
    #[arg(long, value_name = "NAME", requires = "check")]
    pub(crate) check_tls_name: Option<String>,
    /// Consecutive successful probes that make the check pass [default: 1]
    #[arg(long, value_name = "COUNT", requires = "check")]
    success_before_passing: Option<u32>,
    /// Consecutive failed probes that make the check warn [default: as for critical]
    #[arg(long, value_name = "COUNT", requires = "check")]
    failures_before_warning: Option<u32>,
    /// Consecutive failed probes that make the check critical [default: 1]
    #[arg(long, value_name = "COUNT", requires = "check")]
    failures_before_critical: Option<u32>,
}

impl Probing {
    /// Returns the options with which `lock` probes. With `adopted`, it probes as that nested command does, unless told
    /// otherwise, and does not stop a program that the nested command still lists.
    pub(crate) fn for_lock(&self, adopted: Option<&Self>) -> Self {
        // One slow response must not replace a leader.
        const FAILURES: u32 = 3;

        let adopted = adopted.cloned().unwrap_or_default();
        let failures = adopted.failures_before_critical.unwrap_or(0).max(FAILURES);
        Self {
            interval: self.interval.or(adopted.interval),
            check_timeout: self.check_timeout.or(adopted.check_timeout),
            check_tls_name: self.check_tls_name.clone().or(adopted.check_tls_name),
            failures_before_critical: self.failures_before_critical.or(Some(failures)),
            ..*self
        }
    }

    /// Returns the check in the form of the Registry API, where 0 selects a default.
    pub(crate) fn define(&self, target: &Check) -> InstanceCheck {
        let options = InstanceCheck {
            interval_ms: self.interval.map_or(0, millis),
            timeout_ms: self.check_timeout.map_or(0, millis),
            success_before_passing: self.success_before_passing.unwrap_or(0),
            failures_before_warning: self.failures_before_warning.unwrap_or(0),
            failures_before_critical: self.failures_before_critical.unwrap_or(0),
            ..InstanceCheck::default()
        };
        match target.clone() {
            Check::Http(http) => InstanceCheck { http, ..options },
            Check::Tcp(tcp) => InstanceCheck { tcp, ..options },
            Check::Grpc(grpc) => InstanceCheck { grpc, ..options },
        }
    }
}

/// Converts a duration to milliseconds. The result is at least 1, because the API takes 0 for "not set".
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Parses the value of `--check`.
pub(super) fn target(text: &str) -> Result<CheckTarget, String> {
    if text.starts_with('/') {
        return Ok(CheckTarget::Path(text.to_owned()));
    }
    if let Some(command) = text.strip_prefix("exec:") {
        let command = Some(command).filter(|command| !command.trim().is_empty());
        return Ok(CheckTarget::Command(command.ok_or("a command must follow exec:")?.to_owned()));
    }

    let url = own_host::complete(text)?;
    Ok(CheckTarget::Network(match url.split_once("://") {
        Some(("http" | "https", _)) => Check::Http(url),
        Some(("tcp", address)) => Check::Tcp(address.to_owned()),
        Some(("grpc", address)) => Check::Grpc(address.to_owned()),
        _ => return Err("it must begin with http://, https://, tcp://, grpc://, exec: or the / of a path".to_owned()),
    }))
}
