//! Builds each worker's services from the configuration and a running node.
//!
//! A *worker* is a thread that serves connections. At start-up, [`Services::new`] creates the state that all workers
//! share. A worker's own service is not `Send`, so the `for_*` methods return constructors, which the new threads run.
//! The length of a returned list decides how many threads serve that kind of port.
//!
//! An *API thread* serves etcd's clients. A *front-end thread* serves the service registry over xDS, Consul's HTTP API
//! or DNS.

use std::{rc::Rc, sync::Arc};

use conclave_api::{
    Admission, Api, Audit, Busy, Common, Gate, Inspector, Jwt, Limits, Method, Passwords, Readers, Signals, ZnodeRules,
    traces::Traces, waiter_permits,
};
use conclave_net::tls::Certificates;
use conclave_node::{
    handle::Handle,
    metrics::{AuditCounters, Calls, CheckCounters},
};
use conclave_registry::Registry;
use conclave_state::memory::Budget;
use conclave_timeline::Journal;

use super::{routing::Service, worker::MakeService};
use crate::{
    config::{AuditConfig, Config},
    console::{Console, ConsoleSettings},
    gateway::{Gateway, Routes},
    http::{Access, Checks, EndpointSet, Http, MethodLabels, Shared, StatusProbe},
    server::{
        front_ends::{self, zookeeper},
        logging, thread_failed,
    },
};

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
        allow_anonymous_status: config.tokens.allow_anonymous_status,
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
    let admission = Admission::new(config.limits.requests_per_user, config.log.slow_call, audit);
    Ok(Arc::new(admission.with_anonymous_user(config.tokens.anonymous_user.clone())))
}

fn load_jwt(config: &Config) -> Result<Option<Arc<Jwt>>, String> {
    let jwt = config.tokens.jwt.as_ref().map(Jwt::load).transpose().map_err(|error| error.to_string())?;
    Ok(jwt.map(Arc::new))
}

/// Returns the labels of a method's metrics.
fn method_labels(method: &Method) -> MethodLabels {
    MethodLabels { service: method.service(), name: method.name(), shape: method.shape().label() }
}

/// A port that serves etcd's clients.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApiPort {
    /// Serves gRPC, and also HTTP unless that has a separate port.
    Client,
    /// Serves only HTTP: the JSON gateway, the console and pages such as `/health`.
    SeparateHttp,
}

/// State shared by all workers.
pub(crate) struct Services {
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
    has_separate_http_port: bool,
}

impl Services {
    pub(crate) fn new(
        config: &Config,
        memory: Budget,
        signals: Signals,
        certificates: Arc<Certificates>,
        peer_pages: &Arc<crate::peer::PeerPages>,
        journal: Option<Arc<Journal>>,
    ) -> Result<Self, String> {
        let new_call_metrics = || Arc::new(Calls::new(Method::ALL.len()).timed(config.http.extensive_metrics));
        let calls: Vec<_> = (0..crate::server::api_threads(config)).map(|_| new_call_metrics()).collect();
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
            access: Access::new(config),
            feature_gates: config.gates.all.clone(),
            profiles: config.http.profiles,
            shares_status: config.shares_status(),
            expects_auth: config.expects_auth(),
            requires_peer_certificates: config.requires_peer_certificates(),
            compacts_history: config.compaction.is_automatic(config.quota_bytes),
            peer_pages: Arc::clone(peer_pages),
            lock_clients: Arc::default(),
            journal,
            health: Checks::default(),
            hashing: Default::default(),
            pools: vec![Arc::clone(&readers), passwords.pool()],
            certificates: Arc::clone(&certificates),
            admission: start_admission(config, audit_counters.as_ref())?,
            audit_counters,
            zookeeper: Default::default(),
            check_counters: (!config.health_checks.is_empty()).then(Arc::default),
            registry: front_ends::registry(config, peer_pages)?,
            front_ends: front_ends::metrics(config),
            issuers: crate::oidc::start(&config.tokens.issuers, &config.data_dir)?,
        });

        let probe = Box::new(StatusProbe { shared: Arc::clone(&http) });
        let common = Common {
            started: tokio::time::Instant::now(),
            limits: api_limits(config),
            readers,
            memory,
            passwords,
            data_dir: config.data_dir.clone(),
            admission: Arc::clone(&http.admission),
            rates: Arc::default(),
            jwt: load_jwt(config)?,
            oidc: http.issuers.verifier(),
            traces: config.log.traces.as_ref().map(Traces::start).transpose().map_err(thread_failed)?.map(Arc::new),
            signals,
            busy: Busy::new(config.gates.stop_on_defragment),
            inspector: Arc::new(Inspector::new(probe, Arc::clone(&http.lock_clients), http.journal.clone())),
            waiter_permits: waiter_permits(),
            queue_watchers: Arc::default(),
            registry: Arc::clone(&http.registry),
            certificates,
        };
        let has_separate_http_port = !config.listen_client_http.is_empty();
        let routes = config.http.gateway.then(|| Arc::new(Routes::load()));
        Ok(Self { common, calls, http_port_calls, front_end_calls, routes, console, http, has_separate_http_port })
    }

    /// Returns the health check counters, if checks are enabled.
    pub(crate) fn check_counters(&self) -> Option<Arc<CheckCounters>> {
        self.http.check_counters.clone()
    }

    pub(crate) fn passwords(&self) -> &Passwords {
        &self.common.passwords
    }

    pub(crate) fn http(&self) -> &Shared {
        &self.http
    }

    pub(crate) fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.common.registry)
    }

    pub(crate) fn stopping(&self) -> tokio::sync::watch::Receiver<bool> {
        self.common.signals.stopping.clone()
    }

    /// Returns the constructor of a front-end thread's gate, which admits that thread's requests.
    pub(crate) fn for_front_end(&self, thread: usize) -> impl FnOnce(Handle) -> Gate + Send + use<> {
        let common = self.common.clone();
        let calls = Arc::clone(&self.front_end_calls[thread]);
        move |handle| Gate::new(Rc::new(Api::new(handle, common, calls)))
    }

    /// Returns gRPC and HTTP services, one per API thread.
    pub(crate) fn for_clients(&self) -> Vec<MakeService> {
        self.calls.iter().map(|calls| self.api_service(calls, ApiPort::Client)).collect()
    }

    /// Returns the service for the separate HTTP port.
    pub(crate) fn for_http(&self) -> Vec<MakeService> {
        vec![self.api_service(&self.http_port_calls, ApiPort::SeparateHttp)]
    }

    /// Returns the constructor of one thread's service for `port`.
    fn api_service(&self, calls: &Arc<Calls>, port: ApiPort) -> MakeService {
        let serves_grpc = port == ApiPort::Client;
        let serves_http = port == ApiPort::SeparateHttp || !self.has_separate_http_port;
        let endpoint_set = if serves_http { EndpointSet::Client } else { EndpointSet::Grpc };

        let common = self.common.clone();
        let calls = Arc::clone(calls);
        let http = Arc::clone(&self.http);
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
    pub(crate) fn for_zookeeper(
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
    pub(crate) fn for_metrics(&self) -> Vec<MakeService> {
        self.http_only(EndpointSet::Metrics)
    }

    /// Returns the HTTP service for the peer port.
    pub(crate) fn for_peers(&self) -> Vec<MakeService> {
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
    // A configured size of 0 selects the default.
    let pool_size = |configured, default| if configured == 0 { default } else { configured };
    let readers = Readers::start(pool_size(config.reader_threads, half_the_cores.max(2)))?;
    let passwords =
        Passwords::start(config.bcrypt_cost, pool_size(config.limits.password_threads, half_the_cores.max(1)))?;
    Ok((Arc::new(readers), Arc::new(passwords)))
}
