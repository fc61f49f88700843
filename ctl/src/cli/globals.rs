//! The flags that every command takes.

use std::{collections::BTreeMap, time::Duration};

use clap::{ArgAction, Args};

use super::value;
use crate::contexts::Secret;

pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The heading of these flags in help output.
pub(crate) const GLOBAL: &str = "Global options";

/// Connection, authentication and output options.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = GLOBAL)]
pub(crate) struct Globals {
    /// Member addresses, separated by commas; the first healthy one is used
    #[arg(long, global = true, hide_short_help = true, value_delimiter = ',', default_value = DEFAULT_ENDPOINT)]
    pub(crate) endpoints: Vec<String>,

    /// Context that supplies endpoints and credentials; see `conclavectl help context`
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) context: String,

    /// Output format: simple, fields, json, protobuf or table
    #[arg(long, short = 'w', global = true, hide_short_help = true, default_value = "simple")]
    pub(crate) write_out: String,

    /// Show keys and values as \xHH, and ids in hexadecimal
    #[arg(long, global = true, hide_short_help = true)]
    pub(crate) hex: bool,

    /// Timeout of one connection attempt
    #[arg(long, global = true, hide_short_help = true, default_value = "2s", value_parser = value::duration)]
    pub(crate) dial_timeout: Duration,

    /// Timeout of the command, including connecting; does not limit long-running commands
    #[arg(long, global = true, hide_short_help = true, default_value = "5s", value_parser = value::duration)]
    pub(crate) command_timeout: Duration,

    /// Idle time after which a connection is pinged; values below 10s mean 10s
    #[arg(long, global = true, hide_short_help = true, default_value = "2s", value_parser = value::duration)]
    pub(crate) keepalive_time: Duration,

    /// Close the connection if a ping gets no response within this time
    #[arg(long, global = true, hide_short_help = true, default_value = "6s", value_parser = value::duration)]
    pub(crate) keepalive_timeout: Duration,

    /// Maximum size of a request in bytes; 0 means 2 MiB
    #[arg(long, global = true, hide_short_help = true, default_value = "0", value_parser = value::int64)]
    pub(crate) max_request_bytes: i64,

    /// Maximum size of a response in bytes; 0 means 2 GiB
    #[arg(long, global = true, hide_short_help = true, default_value = "0", value_parser = value::int64)]
    pub(crate) max_recv_bytes: i64,

    /// USER or USER:PASSWORD; prompts for the password if it is missing
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) user: String,

    /// Password of --user, which must then be a name only
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) password: String,

    /// File that holds the password of --user; read again for each login
    #[arg(long, global = true, hide_short_help = true, value_name = "FILE", default_value = "")]
    pub(crate) password_file: String,

    /// File with a token instead of --user, such as a Pod's; followed as it is renewed
    #[arg(long, global = true, hide_short_help = true, value_name = "FILE", default_value = "")]
    pub(crate) token_file: String,

    /// A JSON Web Token instead of --user
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) auth_jwt_token: String,

    /// CA certificates that verify the servers (PEM file)
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) cacert: String,

    /// Client certificate (PEM file)
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) cert: String,

    /// Private key of --cert (PEM file)
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) key: String,

    /// Endpoints without https:// are reached without TLS, unless a certificate is given
    #[arg(long, global = true, hide_short_help = true, action = ArgAction::Set, default_value = "true", default_missing_value = "true",
          num_args = 0..=1, require_equals = true, value_parser = value::boolean)]
    pub(crate) insecure_transport: bool,

    /// Skip verification of the server's certificate; allows interception, so use it only in tests
    #[arg(long, global = true, hide_short_help = true)]
    pub(crate) insecure_skip_tls_verify: bool,

    /// Accept endpoints without TLS from --discovery-srv
    #[arg(long, global = true, hide_short_help = true, action = ArgAction::Set, default_value = "true", default_missing_value = "true",
          num_args = 0..=1, require_equals = true, value_parser = value::boolean)]
    pub(crate) insecure_discovery: bool,

    /// Domain whose DNS records name the members, instead of --endpoints
    #[arg(long, short = 'd', global = true, hide_short_help = true, default_value = "")]
    pub(crate) discovery_srv: String,

    /// Suffix after `_etcd-client-` in the SRV record names of --discovery-srv
    #[arg(long, global = true, hide_short_help = true, default_value = "")]
    pub(crate) discovery_srv_name: String,

    /// Log settings, connections and attempts to the standard error
    #[arg(long, global = true, hide_short_help = true)]
    pub(crate) debug: bool,

    /// The flags that were set explicitly, without their dashes.
    #[arg(skip)]
    pub(crate) sources: BTreeMap<String, FlagSource>,

    /// The source of the password for `user`, if the context has one.
    #[arg(skip)]
    pub(crate) secret: Option<Secret>,
}

/// The source of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlagSource {
    CommandLine,
    /// A `CONCLAVECTL_` variable.
    Environment,
    /// An `ETCDCTL_` variable, which was set without regard to contexts.
    EtcdEnvironment,
}
