//! Services and their instances.

use std::{ffi::OsString, time::Duration};

use clap::{
    ArgGroup, Args, Subcommand, ValueEnum,
    builder::{PossibleValuesParser, TypedValueParser},
};
use conclave_client::Check;
use conclave_net::url::Url;
use conclave_registry::RecordFormat;

use super::{CheckTarget, Probing, Supervision, concurrency::http_url, own_host, probe, value};
use crate::failure::Failure;

const DEFAULT_DRAIN: Duration = Duration::from_secs(2);

/// `service`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Service {
    /// Register an instance while this command or its program runs, or permanently
    #[command(after_help = "\
Examples:
  conclavectl service register payments 10.0.0.7:8080 --check=/health -- ./payments --port=8080
  conclavectl service register payments 10.0.0.7:8080
  conclavectl service register payments 10.0.0.7:8080 --weight=3 --zone=a --label=version=2
  conclavectl service register payments 10.0.0.7:8080 --check=http://10.0.0.7:8080/health
  conclavectl service register payments 10.0.0.7:8080 --ttl=30s --tag=canary

An ADDRESS such as :8080 takes its host from CONCLAVECTL_ADVERTISE_HOST, and so does a --check such as
https://:8443/health.

With a program, the instance is registered once the program listens, and removed before the program is told to stop.
With --check too, this command probes the program, and the instance is registered only while the check passes.
At other times, `service health` shows it as starting or critical, with the reason.

Without a program, --check makes the command exit after the first pass, and the cluster keeps probing until `service
deregister`. The address must be within the members' --health-checks-targets. With --detach, --id, --ttl, or an option
of the check such as --interval, the command creates a managed instance and exits at once. Only a managed instance can
warn, or enter maintenance while it is healthy.")]
    Register(Box<ServiceInstance>),
    /// Remove a managed instance, or one that was registered with --check
    Deregister(InstanceName),
    /// Show all services, or the instances of one that clients discover
    List {
        #[arg(value_name = "SERVICE")]
        service: Option<String>,
    },
    /// Show all instances of a service with their health and checks
    Health { service: String },
    /// Report the status of a TTL check and restart its timer
    Heartbeat {
        #[command(flatten)]
        instance: InstanceName,
        /// Status to report
        #[arg(long, value_enum, default_value = "passing")]
        status: CheckStatus,
        /// Reason for the status
        #[arg(long)]
        note: Option<String>,
        /// ID of the check, if the instance has several TTL checks
        #[arg(long)]
        check_id: Option<String>,
    },
    /// Keep a managed instance, or a supervised program that is starting or failing, out of service; or put it back
    Maintenance {
        #[command(flatten)]
        instance: InstanceName,
        /// Reason to show with the instance
        #[arg(long)]
        reason: Option<String>,
        /// Put the instance back into service
        #[arg(long, conflicts_with = "reason")]
        disable: bool,
    },
    /// Serve the records under another key prefix, or those of a framework, as a service, in DNS and the other front ends
    Expose {
        service: String,
        /// Prefix of the records [default: SERVICE/, whose service records are always served]
        #[arg(long)]
        prefix: Option<String>,
        /// Read a framework's own records: `address` for a bare HOST:PORT as in go-zero, or `kitex`
        #[arg(long, value_parser = record_format())]
        format: Option<RecordFormat>,
        /// Stop serving the prefix
        #[arg(long, conflicts_with_all = ["prefix", "format"])]
        remove: bool,
    },
    /// Show the instances of a service and follow changes
    Watch {
        #[arg(value_name = "SERVICE")]
        service: String,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum CheckStatus {
    Passing,
    Warning,
    Critical,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct InstanceName {
    pub(crate) service: String,
    /// ID of the instance, which is its address unless it was registered with another
    #[arg(value_parser = own_host::complete)]
    pub(crate) id: String,
    /// Node of the instance, if `service health` shows one
    #[arg(long)]
    pub(crate) node: Option<String>,
}

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("checks").args(["check", "ttl"]).multiple(true)))]
pub(crate) struct ServiceInstance {
    #[arg(value_name = "SERVICE", value_parser = name)]
    pub(crate) service: String,
    /// Address of the instance, as HOST:PORT or :PORT
    #[arg(value_name = "ADDRESS", value_parser = address)]
    pub(crate) address: String,
    /// Relative share of calls, which some proxies ignore; 0 for no new calls
    #[arg(long, default_value = "1")]
    pub(crate) weight: u32,
    /// Zone of the instance; only the Rust client's balancer can prefer its own zone
    #[arg(long, default_value = "", value_parser = name)]
    pub(crate) zone: String,
    /// Label as NAME=VALUE; may be repeated
    #[arg(long = "label", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Tag by which DNS and other queries can select the instance; may be repeated
    #[arg(long = "tag", value_parser = tag)]
    pub(crate) tags: Vec<String>,
    /// Health check: /PATH at ADDRESS, http(s)://HOST:PORT/PATH, tcp://HOST:PORT, grpc://HOST:PORT or exec:COMMAND
    #[arg(long, value_name = "TARGET", value_parser = probe::target)]
    pub(crate) check: Option<CheckTarget>,
    /// Serve a readiness probe that passes while the instance is listed, such as `http://0.0.0.0:8081`
    #[arg(long, value_name = "URL", value_parser = http_url)]
    pub(crate) ready_url: Option<Url>,
    /// Withdraw an instance that is not managed when checks have failed for this long [default: 10s]
    #[arg(long, value_parser = value::duration, requires = "check")]
    pub(crate) withdraw_after: Option<Duration>,
    /// Remove the registration when checks have failed for this long [default: never]
    #[arg(long, value_parser = value::duration, requires = "checks")]
    pub(crate) remove_after: Option<Duration>,
    /// Time for which the instance outlives this command's connection if that falls silent, from 1s to 24h [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = session_ttl)]
    pub(crate) session_ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) program: ServiceProgram,
    #[command(flatten)]
    pub(crate) probing: Probing,
    #[command(flatten)]
    pub(crate) managed: ManagedOptions,
}

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "With a program")]
// No other machine waits for this program to end, so its graceful stop needs no limit.
#[command(mut_arg("kill_after", |limit| limit.default_value(None).help(
    "Time from a forwarded SIGTERM, SIGINT or SIGQUIT until the program is killed; 0 waits indefinitely \
     [default: 0, or 10s under `lock`]"
)))]
pub(crate) struct ServiceProgram {
    /// Time from the instance's removal until the program gets a stop signal, in which callers learn of the removal
    /// [default: 2s, or 0 for the only instance under `lock`]
    #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "words")]
    pub(crate) drain: Option<Duration>,
    /// Pass SIGQUIT on without taking it for a request to stop, as for a JVM's thread dump
    #[arg(long, requires = "words")]
    pub(crate) pass_quit: bool,
    /// Register at once, without waiting until ADDRESS accepts connections
    #[arg(long, requires = "words")]
    pub(crate) no_wait: bool,
    /// Time for which a program that cannot serve yet is shown as starting; after that, it is critical
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = value::duration, requires = "words")]
    pub(crate) start_period: Duration,
    /// Stop the program and exit with 75 when it has been critical for this long, so that its service manager restarts it [default: never]
    #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "words")]
    pub(crate) stop_after: Option<Duration>,
    #[command(flatten)]
    pub(crate) supervision: Supervision,
    /// Program that serves ADDRESS, with its arguments
    #[arg(value_name = "PROGRAM", last = true)]
    pub(crate) words: Vec<OsString>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Managed instances")]
pub(crate) struct ManagedOptions {
    /// Keep the instance registered until `service deregister`
    #[arg(long)]
    detach: bool,
    /// ID of the instance [default: its address]
    #[arg(long)]
    pub(crate) id: Option<String>,
    /// Mark the instance critical if `service heartbeat` is not run for this long
    #[arg(long, value_parser = value::duration)]
    pub(crate) ttl: Option<Duration>,
}

impl ServiceProgram {
    pub(crate) fn drain(&self) -> Duration {
        self.drain.unwrap_or(DEFAULT_DRAIN)
    }
}

impl ServiceInstance {
    /// Turns a path into a URL, and fails if an option needs this command to keep running while it would exit.
    pub(super) fn resolve_check(&mut self) -> Result<(), Failure> {
        self.check = self.check.take().map(|target| target.at(&self.address)).transpose()?;
        if self.has_program() {
            return Ok(());
        }

        if matches!(self.check, Some(CheckTarget::Command(_))) || self.probing.check_tls_name.is_some() {
            return Err(Failure::bad_args("--check=exec:COMMAND and --check-tls-name need a program after `--`")
                .hint("Without a program, the members run the check."));
        }
        if self.ready_url.is_some() && (self.is_managed() || self.check.is_some()) {
            return Err(Failure::bad_args("--ready-url applies only to an instance that ends with this command"));
        }
        Ok(())
    }

    /// Returns the check, if it is one that the members can run.
    pub(crate) fn network_check(&self) -> Option<&Check> {
        if let Some(CheckTarget::Network(check)) = &self.check { Some(check) } else { None }
    }

    pub(crate) fn has_program(&self) -> bool {
        !self.program.words.is_empty()
    }

    /// Whether the options ask for a managed instance. With a program, those of a check apply to this command's probes.
    pub(crate) fn is_managed(&self) -> bool {
        self.managed != ManagedOptions::default() || (self.probing != Probing::default() && !self.has_program())
    }
}

fn record_format() -> impl TypedValueParser<Value = RecordFormat> {
    PossibleValuesParser::new(RecordFormat::ALL.map(RecordFormat::as_str))
        .try_map(|name| RecordFormat::ALL.into_iter().find(|format| format.as_str() == name).ok_or("unknown format"))
}

fn tag(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("it must not be empty") } else { name(text) }
}

fn name(text: &str) -> Result<String, &'static str> {
    if text.contains(char::is_control) { Err("it must not contain control characters") } else { Ok(text.to_owned()) }
}

fn address(text: &str) -> Result<String, String> {
    own_host::complete(&name(text)?)
}

fn session_ttl(text: &str) -> Result<Duration, String> {
    let ttl = value::duration(text)?;
    let allowed = Duration::from_secs(1)..=Duration::from_secs(24 * 3_600);
    if allowed.contains(&ttl) { Ok(ttl) } else { Err("it must be from 1s to 24h".to_owned()) }
}

fn label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("it must be NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
