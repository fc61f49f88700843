//! Builds each worker's services from the configuration and a running node.
//!
//! A *worker* is a thread that serves connections. At start-up, [`Services::new`] creates the state that all workers
//! share. A worker's own service is not `Send`, so the `for_*` methods return constructors, which the new threads run.
//! The length of a returned list decides how many threads serve that kind of port.
//!
//! An *API thread* serves etcd's clients. A *front-end thread* serves the service registry over xDS, Consul's HTTP API
//! or DNS.
//!
//! [`memory_budget`] and [`node_config`] run earlier, to open the *node*: the member's Raft, log and store.

use std::{rc::Rc, sync::Arc};

use conclave_api::{
    Admission, Api, Audit, Busy, Common, Gate, Inspector, Jwt, Limits, Method, Passwords, Readers, Signals, ZnodeRules,
    traces::Traces, waiter_permits,
};
use conclave_net::{
    tls::{Certificates, Dialer},
    url::Endpoint,
};
use conclave_node::{
    handle::Handle,
    maintenance::{history::ReclaimThrottle, integrity::IntegrityOptions},
    metrics::{AuditCounters, Calls, CheckCounters},
    stages::reclaim::KeepLog,
    startup::{InitialMember, Mode, NodeConfig},
};
use conclave_registry::Registry;
use conclave_replica::{
    host::Host, housekeeping::compactor::AutoCompaction, raft::driver::Elections, throttle::ThrottleRates,
};
use conclave_state::{
    memory::{Budget, Pool},
    watch::MaxWatchers,
};
use conclave_storage::{
    engine::EngineOptions,
    types::{ClusterId, MemberId},
};

use super::{front_ends, logging, routing::Service, thread_failed, worker::MakeService, zookeeper};
use crate::{
    config::{self, AuditConfig, Config, RaftLogConfig},
    console::{Console, ConsoleSettings},
    gateway::{Gateway, Routes},
    http::{Access, Checks, EndpointSet, Http, MethodLabels, Shared, StatusProbe},
};

/// Creates the memory budget that the node and the services share.
pub(super) fn memory_budget(config: &Config) -> Budget {
    let total = config
        .limits
        .client_memory_bytes
        .unwrap_or_else(|| conclave_state::memory::default_budget(config.block_cache_bytes));
    tracing::info!(max_client_memory_bytes = total, "set the memory budget for clients");
    Budget::new(total, config.limits.incomplete_bytes, config.limits.reply_bytes)
}

/// Derives the node's configuration.
pub(super) fn node_config(config: &Config, memory: &Budget) -> NodeConfig {
    let url_strings = |urls: &[Endpoint]| urls.iter().map(Endpoint::to_string).collect();
    let client_urls = config.advertise_client.iter().map(Endpoint::to_string).collect();
    NodeConfig {
        data_dir: config.data_dir.clone(),
        log_dir: config.log_dir.clone(),
        unsafe_no_sync: config.forced.no_sync,
        name: config.name.clone(),
        client_urls,
        mode: mode(&config.mode),
        initial: config.initial_cluster.clone().map(|members| {
            members
                .iter()
                .map(|(name, urls)| InitialMember { name: name.clone(), peer_urls: url_strings(urls) })
                .collect()
        }),
        token: config.initial_cluster_token.clone(),
        join_grant: None,
        bootstrap_delay: config.bootstrap_delay,
        host: Host::default(),
        engine: EngineOptions {
            block_cache_bytes: config.block_cache_bytes,
            memtable_bytes: config.memtable_bytes,
            // -1 keeps all files open.
            max_open_files: config.max_open_files.map_or(-1, |files| i32::try_from(files).expect("checked by config")),
            format_guard: None,
        },
        log_segment_bytes: config.raft_log.segment_bytes,
        // Reserve disk space in a file that is released when the disk is full.
        hold_ballast: true,
        keep_log: keep_log(config.raft_log),
        reclaim_throttle: ReclaimThrottle {
            batch: config.compaction.batch,
            pause_ms: milliseconds(config.compaction.pause),
        },
        throttle: ThrottleRates {
            recovery_bytes: config.throttle.recovery_bytes,
            background_bytes: config.throttle.background_bytes,
            expired_leases: config.throttle.expired_leases,
            exempt_idle_backups: config.throttle.exempt_idle_backups,
        },
        integrity: IntegrityOptions { scrub: config.checks.scrub, heals: config.checks.heals },
        watch_progress_interval_ms: milliseconds(config.watch_progress_interval),
        memory: memory.clone(),
        max_watchers: MaxWatchers {
            total: config.limits.watchers,
            per_connection: config.limits.watchers_per_connection,
        },
        heartbeat_ms: milliseconds(config.heartbeat),
        election_ms: milliseconds(config.election_timeout),
        max_request_bytes: config.max_request_bytes,
        max_reply_bytes: memory.largest(Pool::Replies),
        max_writes: config.limits.writes,
        // A negative quota means unlimited.
        quota_bytes: u64::try_from(config.quota_bytes).ok(),
        auto_compaction: config.compaction.automatic.map(|mode| match mode {
            config::AutoCompaction::Periodic(retention) => {
                AutoCompaction::Periodic { retention_ms: milliseconds(retention) }
            }
            config::AutoCompaction::Revisions(retention) => AutoCompaction::Revisions { retention },
        }),
        token_ttl_ms: milliseconds(config.token_ttl),
        downgrade_check_ms: milliseconds(config.downgrade_check),
        elections: Elections { early: config.early_election, pre_vote: config.pre_vote },
        slow_apply_ms: milliseconds(config.log.slow_apply),
    }
}

fn mode(mode: &config::Mode) -> Mode {
    match mode {
        config::Mode::New => Mode::New,
        config::Mode::Bootstrap => Mode::Bootstrap,
        config::Mode::Existing | config::Mode::Join(_) => Mode::Join,
        config::Mode::Resume { cluster, member } => Mode::Resume {
            cluster: cluster.map(ClusterId),
            member: member.map(MemberId),
            missing_hint: "--resume requires an existing member: restore the directory, or remove the member from its \
                 cluster and add a new one",
        },
    }
}

/// Decides how much of the Raft log is kept. An explicit `keep_entries` sets both the number of entries that are
/// normally kept and the maximum that is kept for a lagging follower.
fn keep_log(config: RaftLogConfig) -> KeepLog {
    let KeepLog { entries, follower_entries, flush_entries, .. } = KeepLog::DEFAULT;
    KeepLog {
        entries: config.keep_entries.unwrap_or(entries),
        follower_entries: config.keep_entries.unwrap_or(follower_entries),
        bytes: config.keep_bytes,
        flush_entries: config.flush_entries.unwrap_or(flush_entries),
    }
}

fn milliseconds(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn api_limits(config: &Config) -> Limits {
    Limits {
        max_request_bytes: config.max_request_bytes,
        max_txn_ops: config.max_txn_ops,
        max_txn_all_ops: config.limits.txn_all_ops,
        max_leases: config.limits.leases as u64,
        max_txn_depth: config.limits.txn_depth,
        quota_bytes: config.quota_bytes,
        election_timeout: config.election_timeout,
        watch_outbox_bytes: config.watch_outbox_bytes,
        strict_reconfiguration: config.strict_reconfiguration,
        pre_auth: config.tls.pre_auth.clone(),
        max_learners: config.max_learners,
        znodes: ZnodeRules {
            max_request_bytes: config.zookeeper.options.max_request_bytes,
            enforce_quotas: config.zookeeper.options.enforce_quotas,
            skip_acl: config.zookeeper.options.skip_acl,
            super_digest: config.zookeeper.options.super_digest.clone(),
        },
    }
}

/// Starts the audit log on its configured output.
fn start_audit(config: &AuditConfig, counts: &Arc<AuditCounters>) -> Result<Arc<Audit>, String> {
    let write = logging::open(&config.output, config.rotation).map_err(|reason| format!("--audit-log: {reason}"))?;
    Audit::start(&config.options, Arc::clone(counts), write).map(Arc::new).map_err(thread_failed)
}

fn start_admission(config: &Config, audit_counters: Option<&Arc<AuditCounters>>) -> Result<Arc<Admission>, String> {
    let audit = match (&config.log.audit, audit_counters) {
        (Some(audit), Some(counts)) => Some(start_audit(audit, counts)?),
        _ => None,
    };
    Ok(Arc::new(Admission::new(config.limits.requests_per_user, config.log.slow_call, audit)))
}

/// Returns the labels of a method's metrics.
fn method_labels(method: &Method) -> MethodLabels {
    MethodLabels { service: method.service(), name: method.name(), shape: method.shape().label() }
}

/// State shared by all workers.
pub(super) struct Services {
    common: Common,
    /// Call metrics of each API thread. Their number decides how many threads start.
    calls: Vec<Arc<Calls>>,
    /// Call metrics of the gateway on a separate HTTP port.
    http_port_calls: Arc<Calls>,
    /// Call metrics of each front-end thread.
    front_end_calls: Vec<Arc<Calls>>,
    /// `None` with `--enable-grpc-gateway=false`.
    routes: Option<Arc<Routes>>,
    /// `None` with `--console=off`.
    console: Option<Arc<ConsoleSettings>>,
    http: Arc<Shared>,
    /// The HTTP endpoints served on the client port.
    endpoint_set: EndpointSet,
}

impl Services {
    pub(super) fn new(
        config: &Config,
        memory: Budget,
        signals: Signals,
        certificates: Arc<Certificates>,
        dialer: &Arc<Dialer>,
    ) -> Result<Self, String> {
        let new_call_metrics = || Arc::new(Calls::new(Method::ALL.len()).timed(config.http.extensive_metrics));
        let calls: Vec<_> = (0..super::api_threads(config)).map(|_| new_call_metrics()).collect();
        let http_port_calls = new_call_metrics();
        let front_end_calls: Vec<_> = (0..front_ends::thread_count(config)).map(|_| new_call_metrics()).collect();

        let console = ConsoleSettings::new(config).map(Arc::new);
        let (readers, passwords) = start_pools(config).map_err(thread_failed)?;
        let audit_counters = config.log.audit.is_some().then(Arc::default);
        let http = Arc::new(Shared {
            data_dir: config.data_dir.clone(),
            memory: memory.clone(),
            methods: Method::ALL.iter().map(method_labels).collect(),
            calls: calls.iter().chain([&http_port_calls]).chain(&front_end_calls).cloned().collect(),
            quota_bytes: config.quota_bytes,
            access: Access { origins: config.http.origins.clone(), hosts: config.http.hosts.clone() },
            feature_gates: config.gates.all.clone(),
            profiles: config.http.profiles,
            shares_status: config.shares_status(),
            lock_clients: Arc::default(),
            health: Checks::default(),
            hashing: Default::default(),
            pools: vec![Arc::clone(&readers), passwords.pool()],
            certificates: Arc::clone(&certificates),
            admission: start_admission(config, audit_counters.as_ref())?,
            audited: audit_counters,
            zookeeper: Default::default(),
            checked: (!config.health_checks.is_empty()).then(Arc::default),
            registry: front_ends::registry(config, dialer)?,
            front_ends: front_ends::metrics(config),
        });

        let jwt = config.jwt.as_ref().map(Jwt::load).transpose().map_err(|error| error.to_string())?.map(Arc::new);
        let traces = config.log.traces.as_ref().map(Traces::start).transpose().map_err(thread_failed)?.map(Arc::new);
        let common = Common {
            limits: api_limits(config),
            readers,
            memory,
            passwords,
            data_dir: config.data_dir.clone(),
            admission: Arc::clone(&http.admission),
            rates: Arc::default(),
            jwt,
            traces,
            signals,
            busy: Busy::new(config.gates.stop_on_defragment),
            inspector: Arc::new(Inspector::new(
                Box::new(StatusProbe { shared: Arc::clone(&http), dialer: Arc::clone(dialer) }),
                Arc::clone(&http.lock_clients),
            )),
            waiter_permits: waiter_permits(),
            queue_watchers: Arc::default(),
            registry: Arc::clone(&http.registry),
            certificates,
        };
        // If HTTP has a port of its own, the client port serves only gRPC.
        let endpoint_set = if config.listen_client_http.is_empty() { EndpointSet::Client } else { EndpointSet::Grpc };
        let routes = config.http.gateway.then(|| Arc::new(Routes::load()));
        Ok(Self { common, calls, http_port_calls, front_end_calls, routes, console, http, endpoint_set })
    }

    /// Returns the health check counters, if checks are enabled.
    pub(super) fn check_counters(&self) -> Option<Arc<CheckCounters>> {
        self.http.checked.clone()
    }

    pub(super) fn http(&self) -> &Shared {
        &self.http
    }

    pub(super) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.common.registry)
    }

    pub(super) fn stopping(&self) -> tokio::sync::watch::Receiver<bool> {
        self.common.signals.stopping.clone()
    }

    /// Returns the constructor of a front-end thread's gate, which admits that thread's requests.
    pub(super) fn for_front_end(&self, thread: usize) -> impl FnOnce(Handle) -> Gate + Send + use<> {
        let common = self.common.clone();
        let calls = Arc::clone(&self.front_end_calls[thread]);
        move |handle| Gate::new(Rc::new(Api::new(handle, common, calls)))
    }

    /// Returns gRPC and HTTP services, one per API thread.
    pub(super) fn for_clients(&self) -> Vec<MakeService> {
        let serves_grpc = true;
        self.calls.iter().map(|calls| self.api_service(calls, self.endpoint_set, serves_grpc)).collect()
    }

    /// Returns the service for the separate HTTP port.
    pub(super) fn for_http(&self) -> Vec<MakeService> {
        let serves_grpc = false;
        vec![self.api_service(&self.http_port_calls, EndpointSet::Client, serves_grpc)]
    }

    /// Serves the JSON gateway if `endpoint_set` includes it, and gRPC if `serves_grpc` is set.
    fn api_service(&self, calls: &Arc<Calls>, endpoint_set: EndpointSet, serves_grpc: bool) -> MakeService {
        let common = self.common.clone();
        let calls = Arc::clone(calls);
        let http = Arc::clone(&self.http);
        let serves_http = endpoint_set == EndpointSet::Client;
        let routes = if serves_http { self.routes.clone() } else { None };
        let console = if serves_http { self.console.clone() } else { None };

        Box::new(move |handle| {
            let readers = Arc::clone(&common.readers);
            let api = Rc::new(Api::new(handle.clone(), common, calls));
            let console =
                console.map(|settings| Console::new(settings, Rc::clone(&api), handle.clone(), Arc::clone(&readers)));
            let gateway = routes.map(|routes| Gateway::new(Rc::clone(&api), routes, readers));
            let http = Http::new(handle, http).with_registry(Gate::new(Rc::clone(&api)));
            Service { api: serves_grpc.then_some(api), gateway, console, http, endpoint_set }
        })
    }

    /// Starts the ZooKeeper front end and returns its services, or none if it has no listener.
    pub(super) fn for_zookeeper(
        &self,
        config: &Config,
        handle: &conclave_node::handle::Handle,
    ) -> Result<Vec<MakeService<zookeeper::Service>>, String> {
        if config.zookeeper.listen.is_empty() {
            return Ok(Vec::new());
        }
        let (frontend, services) = zookeeper::start(config, &self.common, handle)?;
        self.http.zookeeper.get_or_init(|| frontend);
        Ok(services)
    }

    /// Metrics and health checks.
    pub(super) fn for_metrics(&self) -> Vec<MakeService> {
        self.http_only(EndpointSet::Metrics)
    }

    /// Returns the HTTP service for the peer port.
    pub(super) fn for_peers(&self) -> Vec<MakeService> {
        self.http_only(EndpointSet::Peer)
    }

    fn http_only(&self, endpoint_set: EndpointSet) -> Vec<MakeService> {
        let http = Arc::clone(&self.http);
        vec![Box::new(move |handle| Service {
            api: None,
            gateway: None,
            console: None,
            http: Http::new(handle, http),
            endpoint_set,
        })]
    }
}

/// Starts the thread pools for long reads and for password checks.
///
/// By default each pool may occupy half the cores, which leaves the others to short calls and replication.
fn start_pools(config: &Config) -> std::io::Result<(Arc<Readers>, Arc<Passwords>)> {
    let half_the_cores = std::thread::available_parallelism().map_or(1, usize::from) / 2;
    let size = |configured, at_least| if configured == 0 { half_the_cores.max(at_least) } else { configured };
    let readers = Readers::start(size(config.reader_threads, 2))?;
    let passwords = Passwords::start(config.bcrypt_cost, size(config.limits.password_threads, 1))?;
    Ok((Arc::new(readers), Arc::new(passwords)))
}
