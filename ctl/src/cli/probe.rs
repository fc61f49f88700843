//! The options of a health check that probes over the network.

use std::time::Duration;

use clap::Args;
use conclave_client::{Check, registry::InstanceCheck};

use super::value;

/// The command that has these options must also have `--check`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "With --check")]
pub(crate) struct Probing {
    /// Time between probes [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "check")]
    interval: Option<Duration>,
    /// Time limit of a probe [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "check")]
    check_timeout: Option<Duration>,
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
pub(super) fn target(text: &str) -> Result<Check, String> {
    match text.split_once("://") {
        Some(("http" | "https", _)) => Ok(Check::Http(text.to_owned())),
        Some(("tcp", address)) => Ok(Check::Tcp(address.to_owned())),
        Some(("grpc", address)) => Ok(Check::Grpc(address.to_owned())),
        _ => Err("it must begin with http://, https://, tcp:// or grpc://".to_owned()),
    }
}
