//! The etcd-compatible command lines of `gateway` and `grpc-proxy`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand};

use crate::config;

/// What stands behind the program's name.
#[derive(Debug, Parser)]
#[command(name = "conclave", disable_version_flag = true)]
#[expect(clippy::large_enum_variant, reason = "there is one, for a moment")]
pub enum Command {
    /// Carries connections of clients to members, and looks at none of them.
    Gateway {
        #[command(subcommand)]
        start: Start<GatewayFlags>,
    },
    /// Answers clients in place of members, and spares these what many clients ask alike.
    GrpcProxy {
        #[command(subcommand)]
        start: Start<ProxyFlags>,
    },
}

#[derive(Debug, Subcommand)]
pub enum Start<Flags: Args> {
    /// Runs it until it is told to end.
    Start(Flags),
}

/// Where the members are.
#[derive(Clone, Debug, Args)]
pub struct Discover {
    /// Members, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379", value_name = "HOST:PORT")]
    pub endpoints: Vec<String>,
    /// The domain whose SRV records name the members, instead of --endpoints.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub discovery_srv: String,
    /// What the records' names have behind `etcd-client`.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub discovery_srv_name: String,
    /// Take members that the records name without TLS, too.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub insecure_discovery: bool,
}

#[derive(Clone, Debug, Args)]
pub struct GatewayFlags {
    /// Where clients connect to.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    pub listen_addr: String,
    #[command(flatten)]
    pub discover: Discover,
    /// How long a member that could not be reached comes last.
    #[arg(long, default_value = "1m0s", value_parser = duration)]
    pub retry_delay: Duration,
    /// Who vouches for members that --discovery-srv finds.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub trusted_ca_file: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct ProxyFlags {
    /// Where clients connect to.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    pub listen_addr: String,
    #[command(flatten)]
    pub discover: Discover,
    /// Where clients reach this proxy, as it stands in the list of members; empty: the list is that of the members.
    #[arg(long, default_value = "127.0.0.1:23790", value_name = "HOST:PORT")]
    pub advertise_client_url: String,
    /// Proxies with the same prefix find each other, and clients all of them.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub resolver_prefix: String,
    /// Seconds after which a proxy that is gone is not found any more.
    #[arg(long, default_value_t = 0)]
    pub resolver_ttl: i64,
    /// Stands in front of all keys of clients, who do not see it.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub namespace: String,
    /// An address for /metrics and /health alone, as a URL.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "URL")]
    pub metrics_addr: String,
    /// Largest message to members, in bytes.
    #[arg(long, default_value_t = 1_572_864, value_name = "BYTES")]
    pub max_send_bytes: usize,
    /// Largest message from members, in bytes.
    #[arg(long, default_value_t = 2_147_483_647, value_name = "BYTES")]
    pub max_recv_bytes: usize,
    /// Calls that a client may have under way on one connection.
    #[arg(long, default_value_t = 4_294_967_295)]
    pub max_concurrent_streams: u32,
    /// Who speaks HTTP/2 with clients.
    #[arg(long, value_enum, default_value = "own")]
    pub http2: config::Http2,
    /// No connection is answered with what is older than what it has seen.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub experimental_serializable_ordering: bool,
    /// More lines in the log.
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

/// What etcd's proxy has and this one does without.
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

/// TLS towards members.
#[derive(Clone, Debug, Args)]
pub struct Members {
    /// Shown to members. It must not name a user: all clients would be that user.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub cert: PathBuf,
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub key: PathBuf,
    /// Who vouches for members.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub cacert: PathBuf,
    /// Trust any member. For tests.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub insecure_skip_tls_verify: bool,
}

/// TLS towards clients.
#[derive(Clone, Debug, Args)]
pub struct Clients {
    /// Shown to clients.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub cert_file: PathBuf,
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub key_file: PathBuf,
    /// Who vouches for clients, which must show a certificate then.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub trusted_ca_file: PathBuf,
    /// Certificates of clients that were revoked.
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", value_parser = path)]
    pub client_crl_file: PathBuf,
    /// Make a certificate that nobody vouches for.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub auto_tls: bool,
    /// Oldest version of TLS: TLS1.2 or TLS1.3.
    #[arg(long, default_value = "TLS1.2", value_parser = ["TLS1.2", "TLS1.3"])]
    pub tls_min_version: String,
    /// Newest version of TLS.
    #[arg(long, default_value = "", hide_default_value = true, value_parser = ["", "TLS1.2", "TLS1.3"])]
    pub tls_max_version: String,
    /// Under Go's names, separated by commas; none: all.
    #[arg(long, value_delimiter = ',')]
    pub listen_cipher_suites: Vec<String>,
    /// Years for which that one is good.
    #[arg(long, default_value_t = 1)]
    pub self_signed_cert_validity: u64,
    /// Where it is kept.
    #[arg(long, default_value = "default.proxy", value_name = "FOLDER", value_parser = path)]
    pub data_dir: PathBuf,
}

/// How connections are kept.
#[derive(Clone, Debug, Args)]
pub struct Pings {
    /// A client that pings more often is sent away.
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub grpc_keepalive_min_time: Duration,
    /// Clients are pinged so often; 0: never.
    #[arg(long, default_value = "2h0m0s", value_parser = duration)]
    pub grpc_keepalive_interval: Duration,
    /// And given up if they do not answer for so long.
    #[arg(long, default_value = "20s", value_parser = duration)]
    pub grpc_keepalive_timeout: Duration,
    /// Members are pinged so often; 0: never.
    #[arg(long, default_value = "0s", value_parser = duration)]
    pub dial_keepalive_time: Duration,
    #[arg(long, default_value = "20s", value_parser = duration)]
    pub dial_keepalive_timeout: Duration,
    /// Members are pinged while nothing is asked of them, too.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", hide_default_value = true, value_parser = boolean)]
    pub permit_without_stream: bool,
}

/// An empty one is none.
#[expect(clippy::unnecessary_wraps, reason = "clap wants a Result")]
fn path(text: &str) -> Result<PathBuf, String> {
    Ok(PathBuf::from(text))
}

fn duration(text: &str) -> Result<Duration, String> {
    config::duration(text).ok_or_else(|| format!("time: invalid duration {text:?}"))
}

fn boolean(text: &str) -> Result<bool, String> {
    config::boolean(text).ok_or_else(|| format!("strconv.ParseBool: parsing {text:?}: invalid syntax"))
}

impl ProxyFlags {
    /// # Errors
    /// In etcd's words, what contradicts itself.
    pub fn check(&self) -> Result<(), String> {
        let (named, lasts) = (!self.resolver_prefix.is_empty(), self.resolver_ttl > 0);
        if named && !lasts {
            return Err(format!("invalid resolver-ttl {}", self.resolver_ttl));
        }
        if lasts && !named {
            return Err(format!("invalid resolver-prefix {:?}", self.resolver_prefix));
        }
        if named && self.advertise_client_url.is_empty() {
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
