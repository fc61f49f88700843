//! Services and their instances.

use std::time::Duration;

use clap::{Args, Subcommand};
use conclave_client::Check;

use super::value;

/// `service`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Service {
    /// Register an instance until this command is stopped, or permanently with --check
    #[command(after_help = "\
Examples:
  conclavectl service register payments 10.0.0.7:8080
  conclavectl service register payments 10.0.0.7:8080 --weight=3 --zone=a --label=version=2
  conclavectl service register payments 10.0.0.7:8080 --check=http://10.0.0.7:8080/health

With --check, the command exits after the first passing check and the cluster keeps probing until `service deregister`.
The address must be within the members' --health-checks-targets.")]
    Register(ServiceInstance),
    /// Remove an instance that was registered with --check
    Deregister { service: String, address: String },
    /// Show the instances of a service
    List {
        #[arg(value_name = "SERVICE")]
        service: String,
    },
    /// Show the instances of a service and follow changes
    Watch {
        #[arg(value_name = "SERVICE")]
        service: String,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ServiceInstance {
    #[arg(value_name = "SERVICE", value_parser = name)]
    pub(crate) service: String,
    /// Address of the instance, as HOST:PORT
    #[arg(value_name = "ADDRESS", value_parser = name)]
    pub(crate) address: String,
    /// Relative share of calls; 0 for no new calls
    #[arg(long, default_value = "1")]
    pub(crate) weight: u32,
    /// Zone of the instance; callers prefer their own zone
    #[arg(long, default_value = "", value_parser = name)]
    pub(crate) zone: String,
    /// Label as NAME=VALUE; may be repeated
    #[arg(long = "label", value_parser = label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Health check that the cluster runs: http://HOST:PORT/PATH, tcp://HOST:PORT or grpc://HOST:PORT
    #[arg(long, value_parser = check)]
    pub(crate) check: Option<Check>,
    /// Withdraw the instance when checks have failed for this long
    #[arg(long, alias = "patience", default_value = "10s", value_parser = value::duration, requires = "check")]
    pub(crate) withdraw_after: Duration,
    /// Remove the registration when checks have failed for this long [default: never]
    #[arg(long, value_parser = value::duration, requires = "check")]
    pub(crate) remove_after: Option<Duration>,
}

fn name(text: &str) -> Result<String, &'static str> {
    if text.contains(char::is_control) { Err("it must not contain control characters") } else { Ok(text.to_owned()) }
}

fn check(text: &str) -> Result<Check, String> {
    match text.split_once("://") {
        Some(("http", _)) => Ok(Check::Http(text.to_owned())),
        Some(("tcp", address)) => Ok(Check::Tcp(address.to_owned())),
        Some(("grpc", address)) => Ok(Check::Grpc(address.to_owned())),
        _ => Err("it must begin with http://, tcp:// or grpc://".to_owned()),
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("it must be NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
