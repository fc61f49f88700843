//! Moving from Consul.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};

use super::value;

/// `consul`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Consul {
    /// Take the place of Consul's agent on this machine
    #[command(after_help = "\
Examples:
  conclavectl consul agent /etc/consul.d --to=m1:8500,m2:8500,m3:8500
  conclavectl consul agent /etc/consul.d --to=https://m1:8501 --cacert=ca.pem --token-file=agent.token

It serves Consul's HTTP API and DNS through a working member, runs this machine's checks, and keeps its node and
services registered. Flags override the files' settings. SIGHUP reloads the files. SIGUSR2 removes the node and exits.")]
    Agent(Box<ConsulAgent>),
    /// Copy the keys, nodes and services of a running Consul
    #[command(after_help = "\
Examples:
  conclavectl consul import consul1:8500 --to=m1:8500
  conclavectl consul import consul1:8500 --to=m1:8500 --overwrite --prune --dry-run

The source is only read, with CONSUL_HTTP_TOKEN, CONSUL_HTTP_TOKEN_FILE, CONSUL_HTTP_SSL, CONSUL_CACERT,
CONSUL_CLIENT_CERT, CONSUL_CLIENT_KEY, CONSUL_TLS_SERVER_NAME and CONSUL_HTTP_SSL_VERIFY.
An interrupted import can be repeated.")]
    Import(ConsulImport),
    /// Keep the services and checks of Consul's configuration files registered
    #[command(after_help = "\
Examples:
  conclavectl consul register /etc/consul.d --to=m1:8500,m2:8500,m3:8500
  conclavectl consul register web.hcl --dry-run

Run it on the services' machine. It runs their HTTP, TCP, UDP and script checks. SIGHUP reloads the files.")]
    Register(ConsulRegister),
    /// Manage the tokens with which Consul's clients authenticate
    #[command(subcommand)]
    Token(ConsulToken),
}

/// `consul token`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConsulToken {
    /// Create a token for a user, and print its secret
    #[command(after_help = "\
Examples:
  conclavectl consul token create alice
  conclavectl consul token create vault --rules=vault.hcl")]
    Create(TokenUser),
    /// Give a user the secret of an existing token, so that programs keep their settings
    #[command(after_help = "\
Examples:
  conclavectl consul token import vault --rules=vault.hcl
  conclavectl consul token import vault --from=consul1:8500 --accessor=6a1253d2-1785-24fd-91c2-f8e78c745511

Without --from, the secret is read from standard input.")]
    Import {
        #[command(flatten)]
        target: TokenUser,
        /// Read the secret and its rules from this Consul agent, with a management token in CONSUL_HTTP_TOKEN
        #[arg(long, value_name = "SOURCE", requires = "accessor")]
        from: Option<String>,
        /// The token's accessor ID in Consul
        #[arg(long, value_name = "ID", requires = "from")]
        accessor: Option<String>,
    },
    /// List the IDs and users of the tokens
    #[command(after_help = "\
Examples:
  conclavectl consul token list")]
    List,
    /// Revoke a token; its user remains
    #[command(after_help = "\
Examples:
  conclavectl consul token delete 9f86d081-884c-7d65-9a2f-eaa0c55ad015")]
    Delete {
        /// The ID that `list` shows
        #[arg(value_name = "ID")]
        id: String,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct TokenUser {
    /// The user whose permissions the token has
    #[arg(value_name = "USER")]
    pub(crate) name: String,
    /// A Consul policy in HCL or JSON; creates the user or replaces its rules, and may be repeated
    #[arg(long, value_name = "FILE")]
    pub(crate) rules: Vec<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ConsulImport {
    /// The HTTP address of a Consul agent
    #[arg(value_name = "SOURCE")]
    pub(crate) source: String,
    /// The members' --listen-consul-urls
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub(crate) to: Vec<String>,
    /// Copy only the keys with this prefix, and no nodes or services
    #[arg(long, value_name = "PREFIX", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) key_prefix: Option<String>,
    /// Copy only nodes and services
    #[arg(long)]
    pub(crate) catalog_only: bool,
    /// Replace entries that differ, and delete the copies of instances that the source has lost
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Delete the unlocked keys, and the instances without a running check, that the source lacks
    #[arg(long)]
    pub(crate) prune: bool,
    /// Compare the two sides and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ConsulAgent {
    /// Consul's configuration: files, or directories with .json and .hcl files
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
    /// The members' --listen-consul-urls
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) to: Vec<String>,
    /// Addresses for programs; by default client_addr and ports.http, or 127.0.0.1:8500
    #[arg(long, value_name = "IP:PORT", value_delimiter = ',')]
    pub(crate) listen: Vec<SocketAddr>,
    /// Where to relay DNS queries; by default the hosts of --to, at the ports of their --listen-dns
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub(crate) dns_to: Vec<String>,
    /// The node's name; by default node_name, or the host name
    #[arg(long, value_name = "NAME")]
    pub(crate) node: Option<String>,
    /// The node's address; by default advertise_addr, bind_addr, or the address that the members see
    #[arg(long, value_name = "IP")]
    pub(crate) advertise: Option<IpAddr>,
    /// Directory for the registrations of programs; by default data_dir, or one below ~/.local/state/conclave
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// File with the agent's own token, which needs write permission on the node; replaces acl.tokens.agent
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<String>,
    /// File with the token for requests that have none; replaces acl.tokens.default
    #[arg(long, value_name = "FILE")]
    pub(crate) default_token_file: Option<PathBuf>,
    /// Time between searches for lost registrations
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = value::duration)]
    pub(crate) interval: Duration,
    /// Run the files' script checks, even if the files do not set enable_local_script_checks
    #[arg(long, alias = "enable-local-script-checks")]
    pub(crate) enable_script_checks: bool,
    /// Print the node and the definitions as JSON without contacting the cluster
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ConsulRegister {
    /// Files, or directories with .json and .hcl files
    #[arg(value_name = "PATH", required = true)]
    pub(crate) paths: Vec<PathBuf>,
    /// The members' --listen-consul-urls
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) to: Vec<String>,
    /// Time between searches for lost registrations
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = value::duration)]
    pub(crate) interval: Duration,
    /// Run script checks, even if the files do not set enable_local_script_checks
    #[arg(long)]
    pub(crate) enable_script_checks: bool,
    /// Register and exit; the cluster's leader then runs the HTTP and TCP checks
    #[arg(long)]
    pub(crate) once: bool,
    /// Print the definitions as JSON without contacting the cluster
    #[arg(long)]
    pub(crate) dry_run: bool,
}
