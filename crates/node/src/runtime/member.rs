//! Assembles the stages of a member's event loop, gives each a thread, and stops them in order.

use std::{
    sync::{Arc, Mutex},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use conclave_replica::{
    housekeeping::{proposer::Housekeeping, publish::Publisher},
    lease::lessor::Lessor,
    log::LogStore,
    raft::{
        core::{Fetch, RaftStart, RaftStartError},
        driver::{Driver, DriverConfig},
    },
    snapshot::staging::Staging,
    throttle::WorkClass,
};
use conclave_state::{
    auth::Tokens,
    error::Error,
    state::State,
    watch::{HubOptions, Inbox},
};
use conclave_storage::{
    engine::Engine,
    fs::{LogIo, RealIo, ballast::Ballast, removal},
    types::LogIndex,
};

use super::{
    event::Event,
    identity::Identity,
    queue::Queue,
    readiness::Integrity,
    shared::{OutcomesByRuntime, Shared, SharedOptions},
    thread::spawn,
};
use crate::{
    datadir::diverged_marker,
    handle::{Handle, Limits, ReadLog},
    maintenance::{compare::DigestComparison, scrub, space::SpaceMonitor},
    peers::transport::Transport,
    snapshot::{endpoint::SnapshotEndpoint, sessions::Outgoing, transfer},
    stages::{
        apply::{ApplyItem, ApplyStage},
        catch_up::CatchUpReader,
        log::{LogStage, TruncationIndex},
        raft::{RaftStage, Timers},
        reclaim::Reclaim,
        watch::WatchStage,
    },
    startup::config::NodeConfig,
};

/// Maximum requests of watch streams that are queued for the *hub*, the part of the watch stage that holds all
/// watchers. Each stream queues one or two. Beyond this limit, streams are rejected.
const MAX_WATCH_INPUTS: usize = 65_536;
/// Maximum bytes of changes queued for the watch hub. If the hub lags further, it reads them from the store.
const MAX_PUBLISH_BYTES: usize = 32 << 20;
/// Bytes of log entries returned to a backup at a time.
const BACKUP_READ_BYTES: u64 = 2 << 20;
/// How long a clean stop waits for in-flight proposals. Equals the default request timeout.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);
/// The same wait in a cluster with other voters. They either respond quickly or not at all, and keep serving.
const DRAIN_TIMEOUT_WITH_PEERS: Duration = Duration::from_secs(1);
/// How long a stop waits for a leadership transfer that no longer depends on this member.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often start-up, a leadership transfer and a stop check their progress. About the duration of a sync.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The components from which a [`Replica`] is assembled.
pub(crate) struct Parts<Io: LogIo> {
    pub(crate) identity: Identity,
    pub(crate) start: RaftStart,
    pub(crate) state: State,
    pub(crate) engine: Engine,
    pub(crate) log: LogStore<Io>,
    pub(crate) staging: Arc<Mutex<Staging<Io>>>,
    /// The top level of the data directory.
    pub(crate) root: Io,
    pub(crate) transport: Transport,
    pub(crate) config: NodeConfig,
    /// Whether another version of Conclave created the data directory.
    pub(crate) is_upgraded: bool,
}

/// A member's event loop: stages that are connected by queues and have not run yet.
///
/// A stage's `step` never waits for input. The server gives each stage a thread that waits and steps; the simulator
/// steps them in an order of its choice ([`super::stepped::Stepped`]).
pub struct Replica<Io: LogIo> {
    pub(crate) raft: RaftStage<Io>,
    pub(crate) log: LogStage<Io>,
    pub(crate) apply: ApplyStage<Io>,
    pub(crate) watch: WatchStage,
    pub(crate) reclaim: Reclaim<Io>,
    pub(crate) catch_up_reader: CatchUpReader<Io>,
    pub(crate) snapshots: Arc<SnapshotEndpoint<Io>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) engine: Engine,
    pub(crate) read_log: ReadLog,
    pub(crate) limits: Limits,
    /// The store must not be read until this entry is applied, because a crash left it half applied.
    pub(crate) consistent_from: LogIndex,
    config: NodeConfig,
}

/// A running member. Dropping it without [`Running::stop`] leaves its threads running until the process ends.
pub(crate) struct Running {
    pub(crate) shared: Arc<Shared>,
    pub(crate) transport: Transport,
    events: Arc<Queue<Event>>,
    engine: Engine,
    read_log: ReadLog,
    limits: Limits,
    raft: JoinHandle<()>,
    log: JoinHandle<()>,
    apply: JoinHandle<()>,
    prefetch: Vec<JoinHandle<()>>,
    watch: JoinHandle<()>,
    reclaim: JoinHandle<()>,
    space: JoinHandle<()>,
    scrub: Option<scrub::ScrubThread>,
    applies: Arc<Queue<ApplyItem>>,
    outgoing_snapshots: Arc<Queue<Outgoing>>,
    /// Keeps the endpoint alive, because the threads that transfer snapshots hold only weak references to it.
    _snapshots: Arc<SnapshotEndpoint>,
    /// Raft's requests to the catch-up stage for old entries.
    fetches: Arc<Queue<Fetch>>,
}

fn driver_config(config: &NodeConfig, identity: Identity, proposal_timeout_ms: u64) -> DriverConfig {
    DriverConfig {
        member: identity.member,
        boot: identity.boot,
        heartbeat_ms: config.heartbeat_ms,
        election_ms: config.election_ms,
        proposal_timeout_ms,
        feed: config.host.feed,
        elections: config.elections,
        seed: config.host.random(),
    }
}

fn housekeeping(config: &NodeConfig, identity: Identity) -> Housekeeping {
    let publisher = Publisher::new(identity.member, config.name.clone(), config.client_urls.clone());
    Housekeeping::new(identity.member, config.host.level, publisher, config.auto_compaction, config.downgrade_check_ms)
}

fn limits(config: &NodeConfig) -> Limits {
    // etcd's request timeout: 5 s for the disk, and two elections.
    let proposal_timeout_ms = 5_000 + 2 * config.election_ms;
    Limits { max_request_bytes: config.max_request_bytes, proposal_timeout_ms, election_ms: config.election_ms }
}

fn hub_options(config: &NodeConfig, identity: Identity) -> HubOptions {
    let defaults = HubOptions::new(identity.cluster, identity.member);
    HubOptions {
        progress_interval_ms: config.watch_progress_interval_ms,
        max_watchers: config.max_watchers,
        memory: config.memory.clone(),
        catch_up_bytes: defaults.catch_up_bytes.min(config.host.watch_buffer_bytes),
        ring_bytes: defaults.ring_bytes.min(config.host.watch_buffer_bytes),
        ..defaults
    }
}

fn shared<Io: LogIo>(parts: &Parts<Io>) -> Shared {
    let config = &parts.config;
    let inbox = Arc::new(Inbox::new(MAX_WATCH_INPUTS, MAX_PUBLISH_BYTES.min(config.host.watch_buffer_bytes)));
    let lessor = Lessor::new(config.election_ms);
    let options = SharedOptions {
        quota_bytes: config.quota_bytes,
        max_writes: config.max_writes,
        tokens: Tokens::new(config.token_ttl_ms),
        // Replaying the log must not revive the authentication tokens of an earlier boot, which may have expired.
        tokens_above: parts.log.reader().last_index(),
    };
    let mut shared = Shared::new(parts.identity, parts.state.published(), inbox, lessor, &parts.transport, options);
    shared.timeline.clone_from(&config.timeline);
    shared.with_host(config.host.clone(), config.throttle, config.data_dir.clone())
}

/// Builds the stages and connects them.
pub(crate) fn assemble<Io: LogIo>(parts: Parts<Io>) -> Result<Replica<Io>, RaftStartError> {
    let shared = Arc::new(shared(&parts));
    shared.load_storage_quota();
    let Parts { identity, start, state, engine, log, staging, root, transport, config, is_upgraded } = parts;

    let limits = limits(&config);
    let reader = log.reader();
    let driver = Driver::new(driver_config(&config, identity, limits.proposal_timeout_ms), &start, reader.clone())?;

    let events = Arc::clone(transport.events());
    let applies = Arc::new(Queue::new());
    let batches = Arc::new(Queue::new());
    let fetches = Arc::new(Queue::new());
    let truncate_below = Arc::new(TruncationIndex::default());
    transport.set_running();

    let raft = RaftStage {
        driver,
        turns: Default::default(),
        shared: Arc::clone(&shared),
        events: Arc::clone(&events),
        log: Arc::clone(&batches),
        apply: Arc::clone(&applies),
        transport: transport.clone(),
        snapshot_sender: Arc::new(Queue::new()),
        housekeeping: housekeeping(&config, identity),
        is_upgraded,
        digest_comparison: DigestComparison::new(identity.member),
        alarms: Default::default(),
        non_voter_alarm: None,
        quota_alarms: config.auto_disarm_nospace.then(Default::default),
        heals: config.integrity.heals,
        catch_up_reader: Arc::clone(&fetches),
        by_runtime: OutcomesByRuntime::default(),
        reported_applied: start.applied,
        is_leading: false,
        last_leader: None,
        timers: Timers::new(config.host.now(), config.heartbeat_ms, config.election_ms),
    };
    let log = LogStage {
        store: log,
        batches,
        raft: Arc::clone(&events),
        apply: Arc::clone(&applies),
        transport,
        shared: Arc::clone(&shared),
        truncate_below: Arc::clone(&truncate_below),
        truncated_below: LogIndex(0),
    };
    let reclaim = Reclaim::new(Arc::clone(&shared), engine.clone(), reader.clone(), truncate_below, root, &config);
    let throttle = Arc::clone(&shared.throttle);
    let catch_up_reader = CatchUpReader { reader: reader.clone(), fetches, raft: Arc::clone(&events), throttle };
    Ok(Replica {
        raft,
        log,
        consistent_from: state.unfinished().unwrap_or_default(),
        apply: ApplyStage::new(state, Arc::clone(&staging), Arc::clone(&shared), applies, config.slow_apply_ms),
        watch: WatchStage::new(Arc::clone(&shared), hub_options(&config, identity)),
        reclaim,
        catch_up_reader,
        snapshots: Arc::new(SnapshotEndpoint::new(staging, Arc::clone(&shared), events)),
        read_log: Arc::new(move |from, to| reader.read(from, to, BACKUP_READ_BYTES)),
        shared,
        engine,
        limits,
        config,
    })
}

/// Starts the threads. Returns once any entry that a crash left half applied is complete.
pub(crate) fn run(replica: Replica<RealIo>) -> std::io::Result<Running> {
    let Replica { raft, log, apply, watch, reclaim, catch_up_reader, shared, engine, config, .. } = replica;
    // An earlier process may have found that the store differs from the majority's. The Raft thread must see this from
    // its start, or it would compare replayed entries and raise the alarm again.
    if diverged_marker(&config.data_dir).exists() {
        shared.readiness.set_integrity(Integrity::Diverged);
    }

    // The ballast reserves disk space, which the member can free when the disk is full.
    let ballast = config.hold_ballast.then(|| Ballast::of(&config.data_dir));
    let space = SpaceMonitor::measured(config.data_dir, ballast, Arc::clone(&shared.space));
    shared.update_deletion_allowance(&engine);
    let monitor_space = {
        let shared = Arc::clone(&shared);
        let engine = engine.clone();
        move || space.run(&shared, &engine)
    };

    let reader = catch_up_reader.reader.clone();
    let seed = config.host.random();
    let throttle = Arc::clone(&shared.throttle);
    // Deleting large files loads the disk, so it is paced like other background work.
    removal::set_throttle(move |bytes| throttle.pause(throttle.charge(WorkClass::Background, bytes)));

    // The catch-up stage's thread is never joined: it ends with its queue, and by then Raft needs no more entries.
    spawn("feeder", move || catch_up_reader.run())?;
    let running = Running {
        transport: raft.transport.clone(),
        events: Arc::clone(&raft.events),
        applies: Arc::clone(&raft.apply),
        outgoing_snapshots: Arc::clone(&raft.snapshot_sender),
        fetches: Arc::clone(&raft.catch_up_reader),
        scrub: scrub::start(Arc::clone(&shared), engine.scrub(), reader, config.integrity.scrub, seed)?,
        apply: spawn("apply", move || apply.run())?,
        prefetch: shared.prefetcher.start(&engine)?,
        watch: spawn("watch", move || watch.run())?,
        reclaim: spawn("reclaim", move || reclaim.run())?,
        space: spawn("space", monitor_space)?,
        log: spawn("log", move || log.run())?,
        raft: spawn("raft", move || raft.run())?,
        shared,
        engine,
        read_log: replica.read_log,
        limits: replica.limits,
        _snapshots: Arc::clone(&replica.snapshots),
    };

    running.wait_applied(replica.consistent_from);
    transfer::start(&replica.snapshots, &running.outgoing_snapshots, &running.transport)?;
    Ok(running)
}

impl Running {
    /// Returns a handle for the calling async runtime, and the task that must run there to deliver its responses.
    pub(crate) fn handle(&self) -> Option<(Handle, crate::handle::mailbox::Dispatcher)> {
        Handle::open(&self.shared, &self.events, &self.engine, Arc::clone(&self.read_log), self.limits)
    }

    /// Blocks until the entry is applied. It must be committed and in the log.
    fn wait_applied(&self, index: LogIndex) {
        while self.shared.applied() < index {
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }

    /// Transfers leadership, if this member leads other voters, and blocks until that succeeds or times out. Clients
    /// are still served, and their proposals go to the new leader.
    pub(crate) fn transfer_leadership(&self) {
        let shared = &self.shared;
        if !shared.leading() || shared.is_sole() {
            return;
        }
        let started = Instant::now();
        let term = shared.term();
        self.events.push(Event::StepDown);
        // The new leader is known once its first message arrives.
        let has_new_leader = || shared.term() > term && shared.has_leader();
        // On slow disks the successor may need this member's vote for much longer.
        let max_wait = Duration::from_millis(self.limits.proposal_timeout_ms);
        let timeout = || if shared.is_changing_leader() { max_wait } else { TRANSFER_TIMEOUT };
        while started.elapsed() < timeout() && !has_new_leader() {
            std::thread::park_timeout(POLL_INTERVAL);
        }

        let elapsed_ms = started.elapsed().as_millis();
        let handed_over = shared.term() > term && !shared.leading();
        tracing::info!(target: "conclave", handed_over, took_ms = elapsed_ms, "transferred leadership before stopping");
    }

    /// Rejects new requests, gives those in flight a limited time to complete, and makes everything durable.
    pub(crate) fn stop(self) {
        self.shared.set_stopping();
        self.shared.throttle.stop();
        let timeout = if self.shared.is_sole() { DRAIN_TIMEOUT } else { DRAIN_TIMEOUT_WITH_PEERS };
        let until = Instant::now() + timeout;
        while self.shared.in_flight.proposals() > 0 && Instant::now() < until {
            std::thread::park_timeout(POLL_INTERVAL);
        }

        // Stop the threads in pipeline order, so that each drains its input.
        self.events.close();
        join(self.raft);
        // The Raft thread closes the log's queue when it ends.
        join(self.log);
        self.outgoing_snapshots.close();
        self.fetches.close();
        self.applies.close();
        join(self.apply);
        self.shared.prefetcher.stop();
        self.prefetch.into_iter().for_each(join);
        self.shared.watch_inbox.stop();
        join(self.watch);
        self.shared.reclaim.stop();
        join(self.reclaim);
        self.shared.deletions.expiries.close();
        join(self.space);
        if let Some(scrub) = self.scrub {
            scrub.stop();
        }

        self.shared.fail_all(Error::Stopped);
        // Flush, so that the next start has nothing to replay.
        self.engine.flush();
    }
}

fn join<R>(thread: JoinHandle<R>) -> R {
    thread.join().expect("a thread that panics stops the process")
}
