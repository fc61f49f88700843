//! The etcd-compatible command lines of `gateway` and `grpc-proxy`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand};

use crate::config::{self, durations};

/// The proxy subcommands.
#[derive(Debug, Parser)]
#[command(name = "conclave", disable_version_flag = true)]
#[expect(clippy::large_enum_variant, reason = "only one value exists, during start-up")]
pub enum Command {
    /// Forward client TCP connections to members, without inspecting them.
    Gateway {
        #[command(subcommand)]
        start: Start<GatewayFlags>,
    },
    /// Proxy gRPC calls to members, merging identical watches and caching serializable reads.
    GrpcProxy {
        #[command(subcommand)]
        start: Start<ProxyFlags>,
    },
}

#[derive(Debug, Subcommand)]
pub enum Start<Flags: Args> {
    /// Run the proxy until it is stopped.
    Start(Flags),
}

/// Options for finding the members.
#[derive(Clone, Debug, Args)]
pub struct Discover {
    /// Comma-separated member addresses.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", value_name = "HOST:PORT")]
    pub endpoints: Vec<String>,
    /// Domain whose SRV records list the members. Replaces --endpoints.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub discovery_srv: String,
    /// Suffix of the SRV service name, after `etcd-client`.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub discovery_srv_name: String,
    /// Also accept SRV records of members without TLS.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub insecure_discovery: bool,
}

#[derive(Clone, Debug, Args)]
pub struct GatewayFlags {
    /// Address to listen on for clients.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    pub listen_addr: String,
    #[command(flatten)]
    pub discover: Discover,
    /// How long to prefer other members after a failed connection.
    #[arg(long, default_value = "1m0s", value_parser = duration)]
    pub retry_delay: Duration,
    /// CA file for verifying members found by --discovery-srv.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub trusted_ca_file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct ProxyFlags {
    /// Address to listen on for clients.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    pub listen_addr: String,
    #[command(flatten)]
    pub discover: Discover,
    /// Address of this proxy in the member list. If empty, the real members are listed.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    pub advertise_client_url: String,
    /// Key prefix under which proxies register, so that clients can discover them.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub resolver_prefix: String,
    /// TTL of this proxy's registration, in seconds.
    #[arg(long, default_value_t = 0, value_parser = seconds)]
    pub resolver_ttl: i64,
    /// Prefix added to all keys, and hidden from clients.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub namespace: String,
    /// Additional URL that serves only /metrics and /health.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "URL")]
    pub metrics_addr: String,
    /// Largest message to members, in bytes.
    #[arg(long, default_value_t = 1_572_864, value_name = "BYTES")]
    pub max_send_bytes: usize,
    /// Largest message from members, in bytes.
    #[arg(long, default_value_t = 2_147_483_647, value_name = "BYTES")]
    pub max_recv_bytes: usize,
    /// Maximum concurrent calls per client connection.
    #[arg(long, default_value_t = 4_294_967_295)]
    pub max_concurrent_streams: u32,
    /// HTTP/2 implementation for client connections.
    #[arg(long, value_enum, default_value = "own")]
    pub http2: config::Http2,
    /// Never return an older revision than the connection has already seen.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub experimental_serializable_ordering: bool,
    /// Enable debug logging.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub debug: bool,
    #[command(flatten)]
    pub members: Members,
    #[command(flatten)]
    pub clients: Clients,
    #[command(flatten)]
    pub pings: Pings,
    #[command(flatten)]
    pub others: Others,
}

/// Flags of etcd's proxy that are not implemented.
#[derive(Clone, Debug, Args)]
pub struct Others {
    #[arg(long, default_value = "", hide = true)]
    pub experimental_leasing_prefix: String,
    #[arg(long, default_value = "0s", hide = true, value_parser = duration)]
    pub endpoints_auto_sync_interval: Duration,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide = true, value_parser = boolean)]
    pub experimental_enable_grpc_logging: bool,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide = true, value_parser = boolean)]
    pub enable_pprof: bool,
}

/// TLS options for connections to members.
#[derive(Clone, Debug, Args)]
pub struct Members {
    /// Certificate presented to members. It must not name a user, or all clients would act as that user.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub cert: PathBuf,
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub key: PathBuf,
    /// CA file for verifying members.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub cacert: PathBuf,
    /// Skip verification of member certificates. Use only for testing.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub insecure_skip_tls_verify: bool,
}

/// TLS options for client connections.
#[derive(Clone, Debug, Args)]
pub struct Clients {
    /// Certificate presented to clients.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub cert_file: PathBuf,
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub key_file: PathBuf,
    /// CA file for verifying clients. If set, clients must present a certificate.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub trusted_ca_file: PathBuf,
    /// Revocation list for client certificates.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub client_crl_file: PathBuf,
    /// Generate a self-signed certificate.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub auto_tls: bool,
    /// Minimum TLS version.
    #[arg(long, default_value = "TLS1.2", value_parser = ["TLS1.2", "TLS1.3"])]
    pub tls_min_version: String,
    /// Maximum TLS version.
    #[arg(long, default_value = "", hide_default_value = true, value_parser = ["", "TLS1.2", "TLS1.3"])]
    pub tls_max_version: String,
    /// Comma-separated cipher suites, by their Go names. All are allowed by default.
    #[arg(long, value_delimiter = ',')]
    pub listen_cipher_suites: Vec<String>,
    /// Validity of the self-signed certificate, in years.
    #[arg(long, default_value_t = 1)]
    pub self_signed_cert_validity: u64,
    /// Directory for the self-signed certificate.
    #[arg(long, default_value = "default.proxy", value_name = "DIR", value_parser = path)]
    pub data_dir: PathBuf,
}

/// Keepalive options.
#[derive(Clone, Debug, Args)]
pub struct Pings {
    /// Minimum interval between a client's pings. A client that pings more often is disconnected.
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub grpc_keepalive_min_time: Duration,
    /// Interval between pings to clients. 0 disables them.
    #[arg(long, default_value = "2h0m0s", value_parser = duration)]
    pub grpc_keepalive_interval: Duration,
    /// How long to wait for a client's ping response before disconnecting it.
    #[arg(long, default_value = "20s", value_parser = duration)]
    pub grpc_keepalive_timeout: Duration,
    /// Interval between pings to members. 0 disables them.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub dial_keepalive_time: Duration,
    #[arg(long, default_value = "20s", value_parser = duration)]
    pub dial_keepalive_timeout: Duration,
    /// Ping members even when no call is active.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub permit_without_stream: bool,
}

/// Parses a path, which is empty if the flag is not set.
#[expect(clippy::unnecessary_wraps, reason = "clap requires a Result")]
fn path(text: &str) -> Result<PathBuf, String> {
    Ok(PathBuf::from(text))
}

fn duration(text: &str) -> Result<Duration, String> {
    let time = conclave_net::value::duration(text).or_else(|| durations::plain_seconds(text));
    time.ok_or_else(|| format!("time: invalid duration {text:?}"))
}

fn seconds(text: &str) -> Result<i64, String> {
    text.parse::<i64>().or_else(|_| durations::count_units(duration(text)?, Duration::from_secs(1)))
}

fn boolean(text: &str) -> Result<bool, String> {
    conclave_net::value::boolean(text).ok_or_else(|| format!("strconv.ParseBool: parsing {text:?}: invalid syntax"))
}

impl ProxyFlags {
    /// # Errors
    /// Returns etcd's error for conflicting flags.
    pub fn check(&self) -> Result<(), String> {
        let has_prefix = !self.resolver_prefix.is_empty();
        let has_ttl = self.resolver_ttl > 0;
        if has_prefix && !has_ttl {
            return Err(format!("invalid resolver-ttl {}", self.resolver_ttl));
        }
        if has_ttl && !has_prefix {
            return Err(format!("invalid resolver-prefix {:?}", self.resolver_prefix));
        }
        if has_prefix && self.advertise_client_url.is_empty() {
            return Err(format!("invalid advertise-client-url {:?}", self.advertise_client_url));
        }
        if !self.others.experimental_leasing_prefix.is_empty() {
            return Err("--experimental-leasing-prefix is not available".to_owned());
        }
        if self.clients.tls_min_version == "TLS1.3" && self.clients.tls_max_version == "TLS1.2" {
            return Err("min version (TLS1.3) is greater than max version (TLS1.2)".to_owned());
        }
        if self.clients.auto_tls && self.clients.self_signed_cert_validity == 0 {
            return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
        }
        Ok(())
    }
}
