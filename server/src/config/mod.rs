//! Parses and validates the server's configuration.
//!
//! Flags, `ETCD_` variables and configuration files are read as etcd reads them, so existing command lines, manifests
//! and wrappers work unchanged. The result is a validated [`Config`], or an error that explains the fix.
//!
//! # Invariants
//!
//! - Every flag of etcd 3.4 to 3.7 parses (`tests::every_etcd_flag_is_defined`, [`legacy`]). A flag without effect causes a
//!   warning if it differs from its default.
//! - Setting both a flag and its variable is an error (`tests::a_flag_conflicts_with_its_variable`).
//! - A file is the whole configuration. Flags and variables are then ignored, and named in warnings
//!   (`tests::a_realistic_config_file_is_loaded`).
//! - Every flag appears in the help and completions, because all derive from one table ([`flags`]).
//!
//! This module does not act on the values or load certificate files (see `tls`).
//!
//! References: etcd `server/etcdmain/{config,help}.go`, `server/embed/config.go`, `pkg/flags`.

mod addresses;
mod audit;
mod compaction;
mod completion;
mod console;
mod default_host;
mod dev;
mod discovery;
pub(crate) mod durations;
mod file;
mod flags;
mod front_ends;
mod gates;
mod health_checks;
mod help;
mod legacy;
mod limits;
mod logs;
mod oidc;
mod parse;
mod protection;
mod raft_log;
mod registry;
mod throttle;
mod tls;
mod tokens;
mod traces;
mod values;
mod yaml;
mod zookeeper;

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
#[cfg(test)]
mod reference;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use clap::ValueEnum;
use conclave_net::{initial_cluster::InitialClusterError, url::Endpoint};
use conclave_registry::probe::Targets;

use addresses::Addresses;
use flags::{Flag, Support};
use gates::Gates;
use parse::ProvidedValues;
use values::Values;

pub use self::console::ConsoleMode;
pub use audit::AuditConfig;
pub use compaction::{AutoCompaction, Compaction};
pub use completion::completion;
pub use discovery::{Discovery, Registry, RegistryTls, SrvDomain};
pub use front_ends::FrontEndConfig;
pub use gates::GateConfig;
pub use help::{help, usage, version};
pub use limits::LimitsConfig;
pub use logs::{LogConfig, LogOutput, Rotation};
pub use parse::DeferredLog;
pub use registry::RegistryConfig;
pub use throttle::ThrottleConfig;
pub use tls::TlsConfig;
pub use tokens::TokensConfig;
pub use zookeeper::ZooKeeperConfig;

/// HTTP/2 implementation for client connections. Both use the same handlers and limits
/// (`docs/internals/decisions/cluster.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Http2 {
    /// The built-in implementation.
    Own,
    /// The hyper library, which uses more CPU.
    Hyper,
}

/// A member's validated settings.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// The member is a throwaway one. Its start replaces `data_dir` with a temporary directory.
    pub dev: bool,
    /// The directory of a new member's Raft log, if it is not in `data_dir`.
    pub log_dir: Option<PathBuf>,
    pub forced: ForcedConfig,
    pub listen_client: Vec<Endpoint>,
    pub listen_peer: Vec<Endpoint>,
    pub listen_metrics: Vec<Endpoint>,
    /// Listeners for HTTP only. If there are any, `listen_client` serves only gRPC.
    pub listen_client_http: Vec<Endpoint>,
    pub advertise_client: Vec<Endpoint>,
    pub advertise_peer: Vec<Endpoint>,
    /// The peer URLs of a new cluster's members by name, including this one. As in etcd, an error here matters only
    /// at the first start.
    pub initial_cluster: Result<BTreeMap<String, Vec<Endpoint>>, InitialClusterError>,
    pub initial_cluster_token: String,
    /// The URLs in `--initial-cluster` and `--join`, at which a member without a leader looks for its cluster.
    pub seed_urls: Vec<String>,
    /// The discovery service that supplies the initial members instead.
    pub discovery: Option<Discovery>,
    /// The addresses that health checks may probe.
    pub health_checks: Vec<Targets>,
    pub registry: RegistryConfig,
    pub zookeeper: ZooKeeperConfig,
    pub front_ends: FrontEndConfig,
    pub tls: TlsConfig,
    pub gates: GateConfig,
    pub mode: Mode,
    /// How long another member may be silent.
    pub raft_read_timeout: Duration,
    /// How long data sent to another member may remain unacknowledged.
    pub raft_write_timeout: Duration,
    /// The file that receives the reason for a fatal exit.
    pub termination_log: PathBuf,
    /// How long a new cluster of one listens for members that it had before losing its data.
    pub bootstrap_delay: Duration,
    /// A read replica rejects clients while its data may be older than this. Zero means no limit.
    pub read_replica_max_staleness: Duration,
    pub heartbeat: Duration,
    pub election_timeout: Duration,
    /// The first election comes nearly a timeout sooner.
    pub early_election: bool,
    /// Enables Raft's pre-vote phase.
    pub pre_vote: bool,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    pub max_concurrent_streams: u32,
    pub http2: Http2,
    pub keepalive_min_time: Duration,
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
    pub reuse_port: bool,
    /// The storage quota that clients are shown. Negative means no limit.
    pub quota_bytes: i64,
    pub compaction: Compaction,
    pub throttle: ThrottleConfig,
    /// How often the leader checks whether a downgrade has finished. Zero disables the check.
    pub downgrade_check: Duration,
    pub checks: Checks,
    pub watch_progress_interval: Duration,
    pub http: HttpConfig,
    pub log: LogConfig,
    pub raft_log: RaftLogConfig,
    /// 0 turns the timeline off.
    pub timeline_bytes: u64,
    pub block_cache_bytes: usize,
    pub memtable_bytes: usize,
    /// `None` keeps all files of the store open.
    pub max_open_files: Option<u32>,
    /// For both thread counts, 0 derives the number from the cores.
    pub api_threads: usize,
    pub reader_threads: usize,
    pub limits: LimitsConfig,
    pub watch_outbox_bytes: usize,
    /// Rejects membership changes that would leave fewer started members than a quorum.
    pub strict_reconfiguration: bool,
    pub max_learners: u32,
    pub tokens: TokensConfig,
    /// How long a simple token stays valid after its last use.
    pub token_ttl: Duration,
    pub bcrypt_cost: u32,
    /// If not empty, the member enables authentication before it serves clients.
    pub initial_root_password: String,
    /// Messages to log once logging is initialized.
    pub deferred_logs: Vec<DeferredLog>,
}

/// Unsafe operations that must be requested explicitly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForcedConfig {
    /// Makes this member the only one of a new cluster.
    pub new_cluster: bool,
    /// Acknowledged writes do not survive a power cut.
    pub no_sync: bool,
    /// No memory of the process is swapped out.
    pub lock_memory: bool,
    /// A conversion from etcd may leave the keys of the v2 store behind.
    pub drop_v2_keys: bool,
}

/// Plain HTTP beside gRPC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpConfig {
    /// The other origins whose pages may call the client port, or `*`.
    pub origins: BTreeSet<String>,
    /// The accepted values of the Host header, or `*`. If it is empty, only browsers are restricted.
    pub hosts: BTreeSet<String>,
    /// The JSON gateway is served.
    pub gateway: bool,
    pub console: ConsoleMode,
    /// Serves profiles on the client port.
    pub profiles: bool,
    /// Adds histograms of call durations to `/metrics`.
    pub extensive_metrics: bool,
}

/// The expected contents of the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// etcd's default: resumes a stored member, or else creates a member of a new cluster.
    New,
    /// etcd's `--initial-cluster-state=existing`: resumes a stored member, or else joins the initial cluster.
    Existing,
    /// Like `New`, but a stored member must be the one that the initial cluster names.
    Bootstrap,
    /// Resumes a stored member, or else joins the initial cluster if it runs, or else is like `Bootstrap`.
    BootstrapOrJoin,
    /// Resumes a stored member, or else joins the cluster at these peer URLs.
    Join(Vec<Endpoint>),
    /// Requires a stored member, with these IDs if they are given.
    Resume { cluster: Option<u64>, member: Option<u64> },
}

/// The schedule of the corruption checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checks {
    /// Compares this member with the others before it serves clients.
    pub initial: bool,
    /// How often the leader compares the members. Zero disables that.
    pub periodic: Duration,
    /// How often the leader compares them at the last compacted revision.
    pub compacted: Option<Duration>,
    /// How often this member verifies all its files. Zero disables that.
    pub scrub: Duration,
    /// Replaces a corrupt or diverged store with a snapshot from the other members.
    pub heals: bool,
}

/// How long the raft log is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftLogConfig {
    pub segment_bytes: u64,
    /// The size of the log that is kept for lagging members.
    pub keep_bytes: u64,
    /// `None` uses the log's default.
    pub keep_entries: Option<u64>,
    /// Also flushes the store whenever this many entries have been applied since its last flush (`--snapshot-count`).
    pub flush_entries: Option<u64>,
}

/// The action that a command line requests.
#[derive(Debug)]
pub enum Invocation {
    Serve(Box<Config>),
    /// General help, help for `all` flags, or help for the flags that match this word.
    Help(String),
    Version,
}

/// An invalid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartError {
    pub text: String,
    /// The command line could not be parsed: print the usage and exit with code 2, as Go programs do.
    pub usage: bool,
}

impl StartError {
    fn usage(text: String) -> Self {
        Self { text, usage: true }
    }

    fn rejected(text: String) -> Self {
        Self { text, usage: false }
    }
}

/// etcd's default quota (`storage.DefaultQuotaBytes`).
const DEFAULT_QUOTA: i64 = 2 * 1024 * 1024 * 1024;

/// etcd's longest election timeout (`embed.maxElectionMs`).
const MAX_ELECTION_MS: u64 = 50_000;

/// Caps `--max-concurrent-streams`. Each stream costs about a kilobyte, so this allows 64 MiB per connection.
const MAX_STREAMS_PER_CONNECTION: u64 = 65_536;

/// Minimum interval between client pings if the flag is zero, as in etcd (grpc-go's `defaultKeepalivePolicyMinTime`).
const GRPC_MIN_TIME: Duration = Duration::from_secs(5 * 60);

const MIN_WATCH_OUTBOX_BYTES: usize = 64 * 1024;
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);
const DEFAULT_BCRYPT_COST: u32 = 10;

/// etcd's `minWatchProgressInterval`.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// etcd's `rafthttp.DefaultConnReadTimeout`, which is also its minimum.
const MIN_RAFT_TIMEOUT: Duration = Duration::from_secs(5);

/// The name that this program was called by: `etcd`, if that is a link to it.
#[must_use]
pub fn program() -> String {
    let path = std::env::args_os().next().map(PathBuf::from);
    let name = path.as_deref().and_then(|path| path.file_name());
    name.map_or_else(|| "conclave".to_owned(), |name| name.to_string_lossy().into_owned())
}

/// Parses a command line (without the program's name) and the environment.
pub fn read(
    arguments: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Invocation, StartError> {
    let provided = parse::parse(arguments, environment)?;
    if let Some(description) = provided.help {
        return Ok(Invocation::Help(description));
    }
    if provided.get("version").and_then(conclave_net::value::boolean) == Some(true) {
        return Ok(Invocation::Version);
    }
    let config = check(provided).map_err(StartError::rejected)?;
    config.check_cert_auth().map_err(StartError::rejected)?;
    config.check_anonymous_user().map_err(StartError::rejected)?;
    if config.dev {
        dev::check_listeners(&config).map_err(StartError::rejected)?;
    }
    Ok(Invocation::Serve(Box::new(config)))
}

fn check(mut provided: ProvidedValues) -> Result<Config, String> {
    let (mut deferred_logs, values) = (take_logs(&mut provided)?, Values { provided: &provided });
    let (heartbeat, election_timeout) = timing(&values)?;
    let urls = Addresses::check(&values)?;
    Ok(Config {
        mode: mode(&values)?,
        tls: tls::check(&values, &urls, &mut deferred_logs)?,
        front_ends: front_ends::check(&values, &urls.advertise_peer)?,
        gates: gates::check(&values, &urls.advertise_peer, &mut deferred_logs)?,
        data_dir: data_dir(&values),
        dev: values.boolean("dev"),
        name: values.text("name"),
        log_dir: Some(values.text("wal-dir")).filter(|dir| !dir.is_empty()).map(PathBuf::from),
        forced: forced(&values),
        listen_client: urls.listen_client,
        listen_peer: urls.listen_peer,
        listen_metrics: urls.listen_metrics,
        listen_client_http: urls.listen_client_http,
        advertise_client: urls.advertise_client,
        advertise_peer: urls.advertise_peer,
        initial_cluster: urls.initial_cluster,
        seed_urls: urls.seed_urls,
        initial_cluster_token: values.text("initial-cluster-token"),
        discovery: discovery::check(&values)?,
        health_checks: health_checks::check(&values)?,
        registry: registry::check(&values)?,
        zookeeper: zookeeper::check(&values)?,
        read_replica_max_staleness: max_staleness(&values, election_timeout)?,
        bootstrap_delay: values.duration("bootstrap-delay"),
        raft_read_timeout: values.duration("raft-read-timeout").max(MIN_RAFT_TIMEOUT),
        raft_write_timeout: values.duration("raft-write-timeout").max(MIN_RAFT_TIMEOUT),
        termination_log: PathBuf::from(values.text("termination-log")),
        heartbeat,
        election_timeout,
        early_election: values.boolean("initial-election-tick-advance"),
        pre_vote: values.boolean("pre-vote"),
        max_txn_ops: values.size("max-txn-ops")?,
        max_request_bytes: request_bytes(&values, &mut deferred_logs)?,
        max_concurrent_streams: streams(&values),
        http2: Http2::from_str(&values.text("http2"), false).expect("the flag has the same choices"),
        keepalive_min_time: keepalive_min_time(&values),
        keepalive_interval: keepalive_interval(&values),
        keepalive_timeout: values.duration("grpc-keepalive-timeout"),
        reuse_port: values.boolean("socket-reuse-port"),
        quota_bytes: Some(values.signed("quota-backend-bytes")).filter(|quota| *quota != 0).unwrap_or(DEFAULT_QUOTA),
        compaction: compaction::check(&values, &mut deferred_logs)?,
        throttle: throttle::check(&values)?,
        checks: checks(&values)?,
        downgrade_check: values.duration("downgrade-check-time"),
        watch_progress_interval: values.duration("watch-progress-notify-interval").max(MIN_PROGRESS_INTERVAL),
        http: http(&values),
        log: logs::check(&values)?,
        raft_log: raft_log::check(&values)?,
        timeline_bytes: timeline_bytes(&values)?,
        block_cache_bytes: values.size("block-cache-bytes")?,
        memtable_bytes: memtable_bytes(&values)?,
        max_open_files: open_files(&values)?,
        api_threads: threads(&values, "api-threads")?,
        reader_threads: threads(&values, "reader-threads")?,
        limits: limits::check(&values)?,
        watch_outbox_bytes: values.size("watch-outbox-bytes")?.max(MIN_WATCH_OUTBOX_BYTES),
        strict_reconfiguration: values.boolean("strict-reconfig-check"),
        max_learners: learners(&values)?,
        tokens: tokens::check(&values, &mut deferred_logs)?,
        token_ttl: token_ttl(&values),
        initial_root_password: values.text("initial-root-password"),
        bcrypt_cost: bcrypt_cost(&values, &mut deferred_logs),
        deferred_logs,
    })
}

/// Returns the messages from parsing, and warnings about flags that have no effect.
fn take_logs(provided: &mut ProvidedValues) -> Result<Vec<DeferredLog>, String> {
    let mut logs = std::mem::take(&mut provided.deferred_logs);
    warn_about_unsupported(provided, &mut logs)?;
    Ok(logs)
}

fn data_dir(values: &Values<'_>) -> PathBuf {
    let name = values.text("name");
    Some(values.text("data-dir")).filter(|dir| !dir.is_empty()).unwrap_or_else(|| format!("{name}.etcd")).into()
}

fn keepalive_min_time(values: &Values<'_>) -> Duration {
    Some(values.duration("grpc-keepalive-min-time")).filter(|time| !time.is_zero()).unwrap_or(GRPC_MIN_TIME)
}

/// As in etcd, a zero interval or timeout turns pings off.
fn keepalive_interval(values: &Values<'_>) -> Option<Duration> {
    let interval = values.duration("grpc-keepalive-interval");
    let timeout = values.duration("grpc-keepalive-timeout");
    (!interval.is_zero() && !timeout.is_zero()).then_some(interval)
}

fn streams(values: &Values<'_>) -> u32 {
    u32::try_from(values.number("max-concurrent-streams").min(MAX_STREAMS_PER_CONNECTION))
        .expect("the value was range-checked")
}

fn learners(values: &Values<'_>) -> Result<u32, String> {
    u32::try_from(values.number("max-learners")).map_err(|_| "--max-learners is too large".to_owned())
}

/// As in etcd, 0 stands for the default.
fn token_ttl(values: &Values<'_>) -> Duration {
    match values.number("auth-token-ttl") {
        0 => DEFAULT_TOKEN_TTL,
        seconds => Duration::from_secs(seconds.min(u64::from(u32::MAX))),
    }
}

/// As in etcd, an invalid bcrypt cost falls back to the default, with a warning.
fn bcrypt_cost(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> u32 {
    let provided = values.number("bcrypt-cost");
    let cost = u32::try_from(provided).ok().filter(|cost| (4..=31).contains(cost));
    cost.unwrap_or_else(|| {
        messages.push(DeferredLog {
            warning: true,
            message: "--bcrypt-cost must be from 4 to 31; using the default".to_owned(),
            field: ("given", provided.to_string()),
        });
        DEFAULT_BCRYPT_COST
    })
}

/// Warns about settings that have no effect, and about a cluster member that keeps the default name.
fn warn_about_unsupported(provided: &ProvidedValues, messages: &mut Vec<DeferredLog>) -> Result<(), String> {
    for (flag, value) in provided.all() {
        if is_default(flag, value) {
            continue;
        }
        warn_if_ineffective(flag.support, format!("--{}={value}", flag.name), messages);
    }
    let gates = Gates::parse(provided.get("feature-gates").unwrap_or_default())?;
    for gate in gates.changed() {
        warn_if_ineffective(gate.support, format!("--feature-gates={}={}", gate.name, !gate.on_by_default), messages);
    }
    if !provided.is_set("name")
        && ["initial-cluster", "discovery-srv", "discovery-token"].iter().any(|flag| provided.is_set(flag))
    {
        messages.push(DeferredLog {
            warning: true,
            message: "the default name is in use; give each member a --name of its own".to_owned(),
            field: ("name", "default".to_owned()),
        });
    }
    Ok(())
}

fn warn_if_ineffective(support: Support, flag: String, messages: &mut Vec<DeferredLog>) {
    if let Support::NoEffect(reason) = support {
        messages.push(DeferredLog::warning(&format!("accepted, no effect here, because {reason}"), "flag", flag));
    }
}

fn is_default(flag: &Flag, provided: &str) -> bool {
    use flags::Kind;
    match flag.kind {
        Kind::Bool => conclave_net::value::boolean(provided) == conclave_net::value::boolean(flag.default),
        Kind::Number => conclave_net::value::number(provided) == conclave_net::value::number(flag.default),
        Kind::Signed => conclave_net::value::signed(provided) == conclave_net::value::signed(flag.default),
        Kind::Duration => conclave_net::value::duration(provided) == conclave_net::value::duration(flag.default),
        // Gates are checked individually.
        Kind::Gates => true,
        Kind::Text | Kind::Origins | Kind::Urls | Kind::Choice(_) | Kind::Word(_) => {
            provided == flag.default || provided.is_empty()
        }
    }
}

/// Reads the start mode. Conclave's own flags for it are mutually exclusive. Without any of them, etcd's
/// `--initial-cluster-state` decides.
fn mode(values: &Values<'_>) -> Result<Mode, String> {
    let join = values.endpoints("join")?;
    let bootstrap = values.boolean("bootstrap");
    let bootstrap_or_join = values.boolean("bootstrap-or-join");
    let resume = values.boolean("resume");
    let existing = values.text("initial-cluster-state") == "existing";
    let modes = [
        ("--bootstrap", bootstrap),
        ("--bootstrap-or-join", bootstrap_or_join),
        ("--join", !join.is_empty()),
        ("--resume", resume),
    ];
    let requested: Vec<_> = modes.into_iter().filter(|(_, requested)| *requested).map(|(name, _)| name).collect();
    if requested.len() > 1 {
        return Err(format!("{} are mutually exclusive", requested.join(" and ")));
    }
    if existing && (bootstrap || bootstrap_or_join) {
        let flag = requested[0];
        return Err(format!(
            "{flag} creates a new cluster and cannot be combined with --initial-cluster-state=existing"
        ));
    }

    let cluster = values.id("expect-cluster-id")?;
    let member = values.id("expect-member-id")?;
    if !resume && (cluster.is_some() || member.is_some()) {
        return Err("--expect-cluster-id and --expect-member-id require --resume".to_owned());
    }

    join.iter().try_for_each(Endpoint::check_reachable)?;
    Ok(if bootstrap {
        Mode::Bootstrap
    } else if bootstrap_or_join {
        Mode::BootstrapOrJoin
    } else if resume {
        Mode::Resume { cluster, member }
    } else if !join.is_empty() {
        Mode::Join(join)
    } else if existing {
        Mode::Existing
    } else {
        Mode::New
    })
}

/// Reads the corruption check settings, including etcd's feature gates for them.
fn checks(values: &Values<'_>) -> Result<Checks, String> {
    let gates = Gates::parse(&values.text("feature-gates"))?;
    let time = values.duration("compact-hash-check-time");
    if time.is_zero() {
        return Err("--compact-hash-check-time must be >0 (set to 0s)".to_owned());
    }
    Ok(Checks {
        initial: gates.on("InitialCorruptCheck"),
        periodic: values.duration("corrupt-check-time"),
        compacted: gates.on("CompactHashCheck").then_some(time),
        scrub: values.duration("scrub-interval"),
        heals: values.boolean("self-heal"),
    })
}

fn forced(values: &Values<'_>) -> ForcedConfig {
    ForcedConfig {
        new_cluster: values.boolean("force-new-cluster"),
        no_sync: values.boolean("unsafe-no-fsync"),
        lock_memory: values.boolean("memory-mlock"),
        drop_v2_keys: ["write-only-drop-data", "gone"].iter().any(|stage| values.text("v2-deprecation") == *stage),
    }
}

/// Returns the heartbeat interval and the election timeout.
fn timing(values: &Values<'_>) -> Result<(Duration, Duration), String> {
    let heartbeat = values.number("heartbeat-interval");
    let election = values.number("election-timeout");
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".to_owned());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".to_owned());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > MAX_ELECTION_MS {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {MAX_ELECTION_MS}ms"
        ));
    }
    Ok((Duration::from_millis(heartbeat), Duration::from_millis(election)))
}

fn max_staleness(values: &Values<'_>, election_timeout: Duration) -> Result<Duration, String> {
    let limit = values.duration("read-replica-max-staleness");
    if !limit.is_zero() && limit < election_timeout {
        return Err(format!(
            "--read-replica-max-staleness must be 0 or at least --election-timeout ({election_timeout:?})"
        ));
    }
    Ok(limit)
}

fn http(values: &Values<'_>) -> HttpConfig {
    HttpConfig {
        origins: values.words("cors"),
        hosts: values.words("host-whitelist"),
        gateway: values.boolean("enable-grpc-gateway"),
        console: ConsoleMode::parse(&values.text("console"), values.boolean("enable-grpc-gateway")),
        profiles: values.boolean("enable-pprof"),
        extensive_metrics: values.text("metrics") == "extensive",
    }
}

/// The part of the block cache that is for memtables.
fn memtable_bytes(values: &Values<'_>) -> Result<usize, String> {
    let blocks = values.size("block-cache-bytes")?;
    let memtables = values.size("memtable-bytes")?;
    if memtables > blocks {
        return Err(format!(
            "--memtable-bytes[{memtables}] is part of --block-cache-bytes[{blocks}] and must not be larger"
        ));
    }
    Ok(memtables)
}

/// A query reads all of the timeline's files, which limits their size.
fn timeline_bytes(values: &Values<'_>) -> Result<u64, String> {
    match values.number("timeline-bytes") {
        bytes if bytes == 0 || (1 << 20..=1 << 30).contains(&bytes) => Ok(bytes),
        bytes => Err(format!("--timeline-bytes[{bytes}] must be 0, or from 1 MiB to 1 GiB")),
    }
}

fn request_bytes(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> Result<usize, String> {
    // A log entry holds a whole request and its header.
    const MAX_ALLOWED_BYTES: usize = conclave_storage::types::MAX_ENTRY_BYTES - (1 << 20);
    match values.size("max-request-bytes")? {
        0 => Err(format!("--max-request-bytes[0] must be from 1 to {MAX_ALLOWED_BYTES}")),
        bytes @ 1..=MAX_ALLOWED_BYTES => Ok(bytes),
        bytes => {
            messages.push(DeferredLog::warning(
                "requests are limited to 512 MiB",
                "max-request-bytes",
                bytes.to_string(),
            ));
            Ok(MAX_ALLOWED_BYTES)
        }
    }
}

fn open_files(values: &Values<'_>) -> Result<Option<u32>, String> {
    match values.number("max-open-files") {
        0 => Ok(None),
        // The engine takes an `i32`.
        files => match i32::try_from(files) {
            Ok(files) => Ok(Some(files.unsigned_abs())),
            Err(_) => Err(format!("--max-open-files[{files}] must be at most {}", i32::MAX)),
        },
    }
}

fn threads(values: &Values<'_>, name: &str) -> Result<usize, String> {
    // A larger value exceeds any machine's core count and is probably a typo.
    const MAX_THREADS: u64 = 1024;
    match values.number(name) {
        threads if threads <= MAX_THREADS => Ok(usize::try_from(threads).expect("the value was range-checked")),
        threads => Err(format!("--{name}[{threads}] must be from 0 to {MAX_THREADS}")),
    }
}
