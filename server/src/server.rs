//! The composition root: starts a member from its command line and shuts it down in order.
//!
//! | Module | Job |
//! |---|---|
//! | [`startup`], [`conversion`] | The steps before a member serves clients; taking over etcd's data directory |
//! | [`ports`], [`connection`] | Sockets, worker threads and their services; HTTP on one connection |
//! | [`front_ends`] | The ports for xDS, Consul, DNS and ZooKeeper |
//! | [`members`], [`causes`] | Joining and removal; why a member cannot start or stay in its cluster |
//! | [`monitors`] | Checks that take a running member out of service |
//! | [`proxied`] | `conclave gateway` and `conclave grpc-proxy` |
//!
//! Start-up order:
//!
//! 1. Read the configuration and bind the sockets. A port conflict must fail before anything is written. From here
//!    on, [`startup::starting`] responds to health probes.
//! 2. Convert or open the data directory. A joining member gets its identity from the cluster.
//! 3. Connect to the other members. A first start needs their approval.
//! 4. Start the node and each `api` thread's runtime with its services, then accept connections.
//!
//! Shutdown stops accepting, ends streams, lets active calls finish, stops the node and flushes its state, and closes
//! peer connections last.
//!
//! # Invariants
//!
//! - The exit code is 0 only after a requested stop, 1 if the member cannot start, 2 (with usage) for an invalid
//!   command line, 78 if the member must not run with its data, and 79 if it was removed. Once logging has started, a
//!   failure comes with a JSON line on standard error and in the termination log ([`conclave_storage::failure`]).
//!   Earlier errors, such as an invalid configuration, are printed as plain text.
//! - Each connection stays on one thread ([`ports::worker`]). Clients get at most `--max-connections`, and never
//!   the descriptors reserved for peers, the store and the log ([`descriptors`]).
//! - No other module handles client sockets.
//!
//! # The path of a connection
//!
//! [`listen`] accepts it on the main thread and passes it to the least loaded [`ports::worker`]. [`connection`] detects
//! its protocol and reads its requests, and [`ports::routing`] passes them to that worker's services.
//!
//! The services themselves are in `api` and `http`; `node` runs its own threads.

pub mod allocator;
mod causes;
mod connection;
mod conversion;
mod front_ends;
pub(crate) mod logging;
mod members;
mod monitors;
mod ports;
mod proxied;
mod startup;

use std::{
    process::ExitCode,
    sync::{Arc, atomic::AtomicBool},
    thread,
    time::Duration,
};

use clap::CommandFactory;
use conclave_api::{Departures, Signals};
use conclave_disk::RocksDb;
use conclave_net::{connection_limits::ConnectionLimits, tls, url::Endpoint};
use conclave_node::{
    datadir::etcd,
    handle::Handle,
    startup::{Node, Opening},
};
use conclave_state::version;
use conclave_storage::failure::{self, Failure};
use conclave_timeline::Journal;
use tokio::{
    runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::{JoinSet, LocalSet},
};

use crate::{
    config::{self, Config, Invocation, StartError, ZooKeeperConfig},
    listener::{ListenSocket, Stream},
    peer::{HttpConnection, Peers},
    proxy,
};
use connection::{Settings, Wire};
use front_ends::FrontEndSockets;
use monitors::{catch_up, corruption, leader, staleness};
use ports::{
    descriptors,
    listen::{self, Port, non_client_limits},
    services::Services,
    socket::{self, ClosedPort, Schemes},
    worker::{Threads, Workers},
};
use startup::{
    dev, first_start, forced, free_ports, initial_members,
    node_setup::{memory_budget, node_config},
    notify, recovering, root_user, start_log, start_mode,
    starting::Probes,
    timeline::Feed,
    tls_setup::TlsSetup,
};

/// Polling interval while a starting member waits for a leader. A sole voter needs a few polls.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long an otherwise ready member waits for the cluster version.
const VERSION_WAIT: Duration = Duration::from_secs(2);

const NOT_READY_LOG_INTERVAL: Duration = Duration::from_secs(5);

const USAGE_EXIT_CODE: u8 = 2;

/// Runs the program.
pub fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    match arguments.peek().map(String::as_str) {
        Some("completion") => return completion(arguments.nth(1)),
        Some("gateway" | "grpc-proxy") => return proxied::run(arguments),
        _ => {}
    }
    // Variables that are not UTF-8 cannot be flags.
    let environment =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    match config::read(arguments, environment) {
        Ok(Invocation::Help(description)) => print(&config::help(&description)),
        Ok(Invocation::Version) => print(&config::version(&version::ETCD.to_string())),
        Ok(Invocation::Serve(config)) => serve(*config),
        Err(StartError { text, usage: true }) => {
            eprintln!("{text}\n{}", config::usage());
            ExitCode::from(USAGE_EXIT_CODE)
        }
        Err(StartError { text, usage: false }) => {
            eprintln!("conclave: {text}");
            ExitCode::FAILURE
        }
    }
}

fn completion(shell: Option<String>) -> ExitCode {
    let proxies = proxy::Command::command();
    let script = shell.and_then(|shell| config::completion(&shell, proxies.get_subcommands().cloned()));
    if let Some(script) = script {
        return print(&script);
    }
    eprintln!("Usage:\n\n  conclave completion bash|zsh|fish");
    ExitCode::from(USAGE_EXIT_CODE)
}

fn print(text: &str) -> ExitCode {
    use std::io::Write;
    // Ignore a closed pipe.
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

fn serve(config: Config) -> ExitCode {
    // Install signal handlers before logging, so that a signal sent after any log line causes a graceful stop.
    let main_runtime = MainRuntime::new();
    if let Err(reason) = logging::start(&config.log) {
        eprintln!("conclave: {reason}");
        return ExitCode::FAILURE;
    }
    failure::set_termination_log(config.termination_log.clone());

    match main_runtime.and_then(|main_runtime| run_member(config, main_runtime)) {
        Ok(()) => {
            logging::flush();
            // All state is durable. Skip C++ global destructors, because an export thread may still be using the store.
            signal_hook::low_level::exit(0)
        }
        Err(reason) => reason.stop(),
    }
}

fn run_member(mut config: Config, main_runtime: MainRuntime) -> Result<(), Failure> {
    let _reserved_ports = free_ports::assign(&mut config)?;
    let _throwaway_data = if config.dev { Some(dev::prepare(&mut config)?) } else { None };
    start_log::begin(&config);

    match Server::start(config, main_runtime)? {
        Some(server) => server.run(),
        // A signal stopped the member while it was starting.
        None => Ok(()),
    }
}

/// Bound sockets that are not accepting yet. Each is paired with the URL schemes that it serves.
struct Bound {
    client: Vec<(ListenSocket, Schemes)>,
    /// A peer socket serves a single scheme: TLS if the `bool` is true, and otherwise plaintext.
    peer: Vec<(ListenSocket, bool)>,
    metrics: Vec<(ListenSocket, Schemes)>,
    http: Vec<(ListenSocket, Schemes)>,
    front_ends: FrontEndSockets,
    zookeeper: ClosedPort,
}

/// Bound sockets with their TLS acceptors.
struct Sockets {
    client: Vec<Port>,
    peer: Vec<(ListenSocket, Option<Arc<tls::Server>>)>,
    metrics: Vec<Port>,
    http: Vec<Port>,
    front_ends: (FrontEndSockets, Option<Arc<tls::Server>>),
    zookeeper: (ClosedPort, Option<Arc<tls::Server>>),
}

impl Bound {
    fn bind(config: &Config) -> Result<Self, String> {
        let bind = |endpoints: &[Endpoint], flag: &str| socket::bind_all(endpoints, flag, config.reuse_port);
        Ok(Self {
            client: bind(&config.listen_client, "listen-client-urls")?,
            peer: socket::bind_peers(&config.listen_peer, config.reuse_port)?,
            metrics: bind(&config.listen_metrics, "listen-metrics-urls")?,
            http: bind(&config.listen_client_http, "listen-client-http-urls")?,
            front_ends: FrontEndSockets::bind(config)?,
            zookeeper: ClosedPort::check(&config.zookeeper.listen, "listen-zookeeper-urls", config.reuse_port)
                .map_err(ZooKeeperConfig::restore_schemes)?,
        })
    }

    fn with_tls(self, tls_setup: &TlsSetup) -> Sockets {
        Sockets {
            client: Port::all(self.client, &tls_setup.client),
            peer: self
                .peer
                .into_iter()
                .map(|(socket, secure)| (socket, if secure { tls_setup.peer.clone() } else { None }))
                .collect(),
            metrics: Port::all(self.metrics, &tls_setup.metrics),
            http: Port::all(self.http, &tls_setup.client),
            front_ends: (self.front_ends, tls_setup.client.clone()),
            zookeeper: (self.zookeeper, tls_setup.zookeeper.clone().or(tls_setup.client.clone())),
        }
    }
}

/// A member that has its sockets, certificates and data directory.
struct Opened {
    config: Config,
    bound: Bound,
    tls_setup: TlsSetup,
    probes: Probes,
    memory: conclave_state::memory::Budget,
    opening: Opening,
    feed: Feed,
}

impl Opened {
    /// Binds the sockets, converts etcd's data if there is any, and opens the data directory. Returns `None` if a
    /// signal arrives first.
    ///
    /// TLS is set up at one of three points:
    ///
    /// - Without self-signed certificates, it comes first, so that an invalid file fails before anything is written.
    /// - Self-signed certificates are stored in the data directory, so they are normally generated last, once the
    ///   directory is known to be this member's.
    /// - If the directory holds etcd's data, self-signed certificates are generated before the conversion, which
    ///   contacts the other members.
    fn open(
        mut config: Config,
        main_runtime: &runtime::Runtime,
        stop_signals: &mut StopSignals,
    ) -> Result<Option<Self>, Failure> {
        let makes_certificates = config.tls.client.auto || config.tls.peer.auto;
        let mut tls_setup = if makes_certificates { None } else { Some(TlsSetup::load(&config)?) };
        let bound = Bound::bind(&config)?;
        // Sockets keep the administrator's umask. Files written from here on are private, even in a directory that
        // others can read.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        forced::warn_if_no_sync(&config);
        forced::lock_memory(&config)?;

        if makes_certificates && etcd::has_data(&config.data_dir) {
            tls_setup = Some(TlsSetup::generate(&mut config)?);
        }
        let mut probes = Probes::start(&bound, tls_setup.as_ref(), &config)?;

        let ports = conversion::Ports { peer: &bound.peer, tls: tls_setup.as_ref(), probes: &probes };
        let Some(config) = main_runtime.block_on(conversion::run(config, ports, stop_signals))? else {
            return Ok(None);
        };
        // This does nothing without `--force-new-cluster`.
        forced::new_cluster(&config)?;
        probes.set_phase("looking for the other members");
        let Some(mut config) = main_runtime.block_on(initial_members::discover(config, stop_signals))? else {
            return Ok(None);
        };
        config.mode = main_runtime.block_on(start_mode::choose(&config, tls_setup.as_ref()))?;

        let memory = memory_budget(&config);
        let mut node_config = node_config(&config, &memory);
        let feed = Feed::attach(&config, &mut node_config);
        let opening = Node::open(node_config, &RocksDb)?;
        conversion::block_etcd_if_replacing_it(&config.data_dir)?;
        let tls_setup = match tls_setup {
            Some(tls_setup) => tls_setup,
            None => {
                // Restart the probe responder, which could not serve the TLS ports without certificates.
                let generated = TlsSetup::generate(&mut config)?;
                probes = Probes::start(&bound, Some(&generated), &config)?;
                generated
            }
        };
        Ok(Some(Self { config, bound, tls_setup, probes, memory, opening, feed }))
    }
}

/// A started member that is not accepting clients yet.
struct Server {
    config: Config,
    sockets: Sockets,
    probes: Probes,
    certificates: Arc<tls::Certificates>,
    /// The main thread's runtime, for signals, accepting and waiting.
    main_runtime: runtime::Runtime,
    stop_signals: StopSignals,
    peers: Peers,
    node: Node,
    journal: Option<Arc<Journal>>,
    memory: conclave_state::memory::Budget,
    /// The receiving ends of `leader_lost` and `stopping`, which the services use to end their streams.
    signals: Signals,
    leader_lost: watch::Sender<bool>,
    stopping: watch::Sender<bool>,
}

impl Server {
    /// Returns `None` if a signal arrives before the member runs.
    fn start(config: Config, main_runtime: MainRuntime) -> Result<Option<Self>, Failure> {
        let MainRuntime { runtime: main_runtime, mut stop_signals } = main_runtime;
        let Some(opened) = Opened::open(config, &main_runtime, &mut stop_signals)? else { return Ok(None) };
        let Opened { config, bound, tls_setup, probes, memory, opening, feed } = opened;

        let mut sockets = bound.with_tls(&tls_setup);
        let certificates = tls_setup.certificates();
        let dialer = tls_setup.dialer;
        probes.set_phase("joining the cluster");
        let joined =
            main_runtime.block_on(members::join(&config, opening, &sockets.peer, &dialer, &mut stop_signals))?;
        let Some(opening) = joined else { return Ok(None) };

        probes.set_phase("opening the Raft log and the store");
        let prepared = opening.prepare()?;
        let peers = members::connect(&config, std::mem::take(&mut sockets.peer), dialer, &prepared)?;
        probes.set_phase("waiting for the other members");
        let may_start = main_runtime.block_on(first_start::check(&prepared, &peers, &mut stop_signals))?;
        if !may_start {
            peers.stop();
            return Ok(None);
        }

        // A member whose log or store is damaged first fetches the state from the others.
        let recovered = main_runtime.block_on(recovering::recover(prepared, &probes, &peers, &mut stop_signals))?;
        let Some(prepared) = recovered else {
            peers.stop();
            return Ok(None);
        };

        let identity = prepared.identity().clone();
        let node = prepared.start()?;
        let journal = feed.start_journal(&config, &identity, &node, &main_runtime)?;
        let (leader_lost, lost) = watch::channel(false);
        let (stopping, stop) = watch::channel(false);
        let awaits_first_leader = Arc::new(AtomicBool::new(true));
        let signals = Signals { leader_lost: lost, awaits_first_leader, stopping: stop, departures: Arc::default() };
        Ok(Some(Self {
            config,
            sockets,
            probes,
            certificates,
            main_runtime,
            stop_signals,
            peers,
            node,
            journal,
            memory,
            signals,
            leader_lost,
            stopping,
        }))
    }

    /// Serves until a shutdown signal arrives.
    fn run(self) -> Result<(), Failure> {
        let (signals, journal) = (self.signals.clone(), self.journal.clone());
        let services =
            Services::new(&self.config, self.memory, signals, self.certificates, self.peers.pages(), journal)?;
        let mut threads = Threads::new(&self.node, settings(&self.config), self.signals.stopping.clone());
        let clients = threads.start("api", services.for_clients())?;
        // Probes and peer HTTP requests get their own threads, so that client load cannot starve them.
        let metrics = threads.start("probe", services.for_metrics())?;
        let peer_http = threads.start("peer-http", services.for_peers())?;
        let http = threads.start("http", services.for_http())?;
        // A handle spawns a task, so it must be created within a runtime.
        let zookeeper =
            services.for_zookeeper(&self.config, &self.main_runtime.block_on(async { self.node.handle() }))?;
        let zookeeper = threads.start("zookeeper", zookeeper)?;
        let mut joins = threads.joins;

        let peer_limits = non_client_limits();
        self.peers.serve_http(move |stream| {
            peer_http.dispatch_within_limits(peer_wire(stream), &peer_limits);
        });

        let mut stop_signals = self.stop_signals;
        let removed = self.main_runtime.block_on(LocalSet::new().run_until(async {
            let handle = self.node.handle();
            members::begin_catching_up(&self.config, &self.peers, &handle);
            let prepare = async {
                // If the initial corruption check is on, compare this member's data with the voters' first.
                corruption::before_serving(&handle, self.peers.pages(), &self.config).await?;
                root_user::ensure_auth(&handle, services.passwords(), &self.config).await
            };
            tokio::select! {
                prepared = prepare => prepared?,
                signal = stop_signals.next() => {
                    tracing::info!(signal, "stopping");
                    return Ok(None);
                }
            }

            // No port may open earlier, or it would serve clients without authentication.
            let limits = descriptors::client_limits(&self.config);
            joins.extend(front_ends::start(&self.config, self.sockets.front_ends, &self.node, &services, &limits)?);
            let (closed_port, tls) = self.sockets.zookeeper;
            let zookeeper_ports = Port::all(closed_port.open().map_err(ZooKeeperConfig::restore_schemes)?, &tls);
            let listeners = [
                ListenerGroup { listeners: self.sockets.client, workers: clients, limits: Arc::clone(&limits) },
                ListenerGroup { listeners: zookeeper_ports, workers: zookeeper, limits: Arc::clone(&limits) },
                ListenerGroup { listeners: self.sockets.http, workers: http, limits },
                ListenerGroup { listeners: self.sockets.metrics, workers: metrics, limits: non_client_limits() },
            ];

            // From here on, the workers answer on the member's ports.
            drop(self.probes);
            leader::track(&handle, self.config.election_timeout, &self.signals, self.leader_lost);
            spawn_monitors(&self.node, &self.peers, handle, &self.config);
            accept_until_stopped(listeners, &self.node, &self.peers, &mut stop_signals).await
        }))?;

        // A removed member cannot renew sessions while they wait for their turn.
        let departures = removed.is_none().then_some(self.signals.departures);
        let stopped =
            shut_down(self.main_runtime, self.node, self.peers, departures, self.stopping, joins, stop_signals);
        self.journal.inspect(|journal| journal.stop());
        match removed {
            // A removed member stops gracefully too, but exits with an error code.
            Some(failure) => Err(failure),
            None => stopped,
        }
    }
}

fn peer_wire(connection: HttpConnection) -> Wire {
    match connection {
        HttpConnection::Plain(stream) => Wire::Plain(Stream::Tcp(stream)),
        HttpConnection::Tls(stream) => Wire::Decrypted(stream),
    }
}

/// Starts the main thread's tasks that follow the member's status.
fn spawn_monitors(node: &Node, peers: &Peers, handle: Handle, config: &Config) {
    corruption::start(&handle, peers.pages(), config);
    staleness::enforce(&handle, config.read_replica_max_staleness);
    tokio::task::spawn_local(catch_up::track(handle.clone(), config.election_timeout));
    tokio::task::spawn_local(log_when_ready(handle.clone(), config.clone()));

    let member_list = node.transport().member_list();
    let removal = members::turn_clients_away_after_removal(handle, member_list.clone(), peers.handshake_status());
    tokio::task::spawn_local(removal);
    tokio::task::spawn_local(members::persist_addresses(config.data_dir.clone(), node.status().cluster, member_list));
}

/// Accepts clients and joining members until a signal arrives or this member is removed. For a removal, returns the
/// failure to report after a graceful stop.
async fn accept_until_stopped(
    listeners: impl IntoIterator<Item = ListenerGroup>,
    node: &Node,
    peers: &Peers,
    stop_signals: &mut StopSignals,
) -> Result<Option<Failure>, Failure> {
    let accept_loops = AcceptLoops::new(listeners);
    let handle = node.handle();
    peers.set_join_handler(move |request| {
        let handle = handle.clone();
        async move { handle.handle_join(request).await }
    });

    let removed = tokio::select! {
        signal = stop_signals.next() => {
            tracing::info!(signal, "stopping");
            None
        }
        // A removed member's data is intact, so it stops gracefully and keeps it. If the peers refuse this member for
        // any other reason, `?` returns the failure, which stops it at once.
        failure = members::wait_until_expelled(peers) => Some(causes::accept_only_removal(failure)?),
    };
    accept_loops.close().await;
    Ok(removed)
}

fn api_threads(config: &Config) -> usize {
    /// Each thread needs its own [`Handle`], and a member supports at most 255. The rest are left for the threads of
    /// the other ports.
    const MAX_THREADS: usize = 192;
    /// More threads sleep more often, and apply wakes each one separately. With eight, a put would cost a third more CPU
    /// time than with two. With one for each of 64 cores, it would cost twice as much.
    const MAX_DEFAULT_THREADS: usize = 4;

    match config.api_threads {
        0 => thread::available_parallelism().map_or(1, usize::from).min(MAX_DEFAULT_THREADS),
        configured => configured.min(MAX_THREADS),
    }
}

fn settings(config: &Config) -> Settings {
    Settings {
        http2: config.http2,
        max_concurrent_streams: config.max_concurrent_streams,
        min_ping_time: config.keepalive_min_time,
        keepalive_interval: config.keepalive_interval,
        keepalive_timeout: config.keepalive_timeout,
        header_timeout: config.limits.headers,
        header_bytes: config.limits.header_bytes,
        pending_resets: config.limits.pending_resets,
        error_resets: config.limits.error_resets,
        accepts_raw_targets: false,
    }
}

/// Shuts the member down, starting with clients. A second signal exits immediately.
///
/// A leader first transfers leadership while still serving, so clients see only a brief delay.
fn shut_down(
    main_runtime: runtime::Runtime,
    node: Node,
    peers: Peers,
    departures: Option<Arc<Departures>>,
    stopping: watch::Sender<bool>,
    workers: Vec<thread::JoinHandle<()>>,
    mut stop_signals: StopSignals,
) -> Result<(), Failure> {
    let stopped = thread::spawn(move || {
        node.transfer_leadership();
        let status = node.status();
        let has_other_leader = status.leader.is_some_and(|leader| leader != status.member);
        if has_other_leader && let Some(departures) = departures {
            departures.send_away(thread::sleep);
        }

        stopping.send_replace(true);
        let panicked = workers.into_iter().filter_map(|worker| worker.join().err()).count();
        node.stop();
        // Stop peers last, because the node's final messages are queued there.
        peers.stop();
        if panicked == 0 { Ok(()) } else { Err("a thread that serves clients panicked".to_owned()) }
    });
    main_runtime.block_on(async move {
        tokio::select! {
            outcome = tokio::task::spawn_blocking(|| stopped.join()) => match outcome {
                Ok(Ok(outcome)) => outcome,
                _ => Err("the shutdown task panicked".to_owned()),
            },
            signal = stop_signals.next() => {
                tracing::warn!(signal, "received a second signal; exiting immediately");
                logging::flush();
                // Acknowledged writes are on disk, so SIGKILL loses nothing. `exit` would run library exit handlers
                // while threads still use the libraries.
                let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
                Err("killed".to_owned())
            }
        }
    })?;
    tracing::info!("stopped");
    Ok(())
}

/// Listeners and the workers that serve their connections.
struct ListenerGroup {
    listeners: Vec<Port>,
    workers: Arc<Workers>,
    limits: Arc<ConnectionLimits>,
}

/// The running accept loops.
struct AcceptLoops {
    closing: watch::Sender<bool>,
    accepting: JoinSet<()>,
}

impl AcceptLoops {
    fn new(groups: impl IntoIterator<Item = ListenerGroup>) -> Self {
        let mut open = Self { closing: watch::Sender::new(false), accepting: JoinSet::new() };
        for ListenerGroup { listeners, workers, limits } in groups {
            for listener in listeners {
                let workers = Arc::clone(&workers);
                let limits = Arc::clone(&limits);
                let accept = listen::accept(listener, workers, limits, open.closing.subscribe());
                open.accepting.spawn_local(async move {
                    if let Err(error) = accept.await {
                        tracing::error!(error = %error, "stopped accepting connections");
                    }
                });
            }
        }
        open
    }

    /// Stops accepting, after taking the connections already in the backlog.
    async fn close(mut self) {
        self.closing.send_replace(true);
        while self.accepting.join_next().await.is_some() {}
    }
}

fn thread_failed(error: std::io::Error) -> String {
    format!("cannot start a thread: {error}")
}

/// The main thread's runtime and the shutdown signals.
struct MainRuntime {
    runtime: runtime::Runtime,
    stop_signals: StopSignals,
}

impl MainRuntime {
    fn new() -> Result<Self, Failure> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| format!("cannot start a runtime: {error}"))?;
        let stop_signals = runtime.block_on(async { StopSignals::new() })?;
        Ok(Self { runtime, stop_signals })
    }
}

/// The shutdown signals. A second signal exits immediately.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn new() -> Result<Self, String> {
        let listen = |kind| signal(kind).map_err(|error| format!("cannot listen for signals: {error}"));
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "terminated",
            _ = self.interrupt.recv() => "interrupt",
        }
    }
}

/// Logs that the member is ready once it has caught up and can serve requests. Tools wait for this line.
async fn log_when_ready(handle: Handle, config: Config) {
    start_log::listeners(&config);
    // After a conversion of etcd's data, this waits until the converted cluster has committed an entry.
    conversion::record_commit(&handle, config.data_dir.clone()).await;

    let readiness = handle.readiness();
    let until_ready = || readiness.wait_for(|now| now.probe_failure().is_none());
    while tokio::time::timeout(NOT_READY_LOG_INTERVAL, until_ready()).await.is_err() {
        let reason = readiness.get().probe_failure();
        let status = handle.status();
        tracing::warn!(reason, applied = status.applied.0, commit = status.committed.0, "not serving clients yet");
    }
    while !conclave_api::reaches_leader(&handle) {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }

    // A new cluster sets its version promptly, and the first client should see it. The wait is bounded because a member
    // may fail before publishing its version.
    let until = tokio::time::Instant::now() + VERSION_WAIT;
    while handle.agreed_versions().cluster.is_none() && tokio::time::Instant::now() < until {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }

    let urls: Vec<String> = config.advertise_client.iter().map(Endpoint::to_string).collect();
    tracing::info!(advertise_client_urls = urls.join(","), "ready to serve client requests");
    if config.dev {
        dev::announce(&config);
    }
    start_log::serving_clients(&[config.listen_client, config.listen_client_http].concat());
    notify::ready();
}
