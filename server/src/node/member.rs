//! Putting a member together from its parts, and taking it down in order.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::{
    apply_thread::ApplyThread,
    archives::Outgoing,
    chores::Chores,
    compactor::AutoCompaction,
    compare::Comparing,
    core::{FeedConfig, Fetch, RaftStart},
    drive::{Driver, DriverConfig, Elections},
    feeder::Feeder,
    handle::{Handle, Limits, ReadLog},
    history::HistoryPace,
    integrity::Care,
    keeper::Keeper,
    log::{LogIo, LogReader, LogStore},
    log_thread::{CutBelow, LogThread},
    publish::Publisher,
    queue::Queue,
    raft_thread::{Clock, Event, RaftThread},
    reclaim::{KeepLog, Reclaim},
    scrub,
    shared::{Identity, Shared, Sorted},
    space::{Ballast, SpaceWatch},
    staging::Staging,
    thread::spawn,
    transport::Transport,
    watch_thread,
};
use crate::{
    auth::Tokens,
    engine::Engine,
    error::Error,
    state::{LEVEL, State},
    types::LogIndex,
    watch::{HubOptions, Inbox},
};

/// Requests of watch streams that wait for the hub. Each stream has one or two; more than this many at once is a storm,
/// and its streams are refused rather than queued.
const MAX_WATCH_INPUTS: usize = 65_536;
/// Changes that wait for the hub, in bytes. When it falls behind by more it reads them from the store.
const MAX_PUBLISH_BYTES: usize = 32 << 20;
/// Entries that a backup is given at a time.
const SHIPPED_BYTES: u64 = 2 << 20;
/// How long a clean stop waits for what is in flight: what a client would wait for its proposal.
const DRAIN: Duration = Duration::from_secs(7);
/// The same with other voters: what they do not answer soon they will not answer, and the others serve on.
const DRAIN_AMONG_OTHERS: Duration = Duration::from_secs(1);
/// How long a hand-over of leadership may take: raft gives up after an election timeout, and whoever stops this member
/// waits for it.
const HAND_OVER: Duration = Duration::from_secs(1);
/// How often a clean stop looks whether anything is still in flight; a sync takes about as long.
const DRAIN_LOOK: Duration = Duration::from_millis(5);

/// What a running member is made of.
pub(super) struct Parts<Io: LogIo> {
    pub(super) identity: Identity,
    pub(super) start: RaftStart,
    pub(super) state: State,
    pub(super) engine: Engine,
    pub(super) log: LogStore<Io>,
    pub(super) staging: Arc<Mutex<Staging<Io>>>,
    pub(super) transport: Transport,
    pub(super) watch: HubOptions,
    pub(super) keep_log: KeepLog,
    pub(super) history_pace: HistoryPace,
    pub(super) care: Care,
    /// On the disk whose room is watched.
    pub(super) folder: PathBuf,
    pub(super) ballast: Option<Ballast>,
    pub(super) name: String,
    pub(super) client_urls: Vec<String>,
    pub(super) heartbeat_ms: u64,
    pub(super) election_ms: u64,
    pub(super) max_request_bytes: usize,
    pub(super) max_writes: usize,
    pub(super) quota_bytes: Option<u64>,
    pub(super) auto_compaction: Option<AutoCompaction>,
    /// None yet; and where the log ended at the start.
    pub(super) tokens: (Tokens, LogIndex),
    pub(super) downgrade_check_ms: u64,
    pub(super) slow_apply_ms: u64,
    pub(super) elections: Elections,
    /// Decides the election timeouts.
    pub(super) seed: u64,
}

/// A member that runs. Dropping it without [`Running::stop`] leaves its threads running until the process ends.
pub(super) struct Running {
    pub(super) shared: Arc<Shared>,
    pub(super) transport: Transport,
    events: Arc<Queue<Event>>,
    engine: Engine,
    read_log: ReadLog,
    limits: Limits,
    raft: JoinHandle<()>,
    log: JoinHandle<()>,
    apply: JoinHandle<()>,
    watch: JoinHandle<()>,
    reclaim: JoinHandle<()>,
    space: JoinHandle<()>,
    scrub: scrub::Scrubbing,
    applies: Arc<Queue<super::apply_thread::ApplyItem>>,
    pub(super) carrier: Arc<Queue<Outgoing>>,
    feeder: Arc<Queue<Fetch>>,
}

fn driver_config<Io: LogIo>(parts: &Parts<Io>, proposal_timeout_ms: u64) -> DriverConfig {
    DriverConfig {
        member: parts.identity.member,
        boot: parts.identity.boot,
        heartbeat_ms: parts.heartbeat_ms,
        election_ms: parts.election_ms,
        proposal_timeout_ms,
        feed: FeedConfig::default(),
        elections: parts.elections,
        seed: parts.seed,
    }
}

fn limits<Io: LogIo>(parts: &Parts<Io>) -> Limits {
    // etcd's request timeout: 5 s for the disk, and two elections.
    let proposal_timeout_ms = 5_000 + 2 * parts.election_ms;
    Limits { max_request_bytes: parts.max_request_bytes, proposal_timeout_ms, election_ms: parts.election_ms }
}

/// Starts the threads.
pub(super) fn run<Io: LogIo>(parts: Parts<Io>) -> Result<Running, String> {
    let (limits, reader) = (limits(&parts), parts.log.reader());
    let driver = Driver::new(driver_config(&parts, limits.proposal_timeout_ms), &parts.start, reader.clone())?;

    let (inbox, keeper) = (Arc::new(Inbox::new(MAX_WATCH_INPUTS, MAX_PUBLISH_BYTES)), Keeper::new(parts.election_ms));
    let transport = parts.transport;
    let events = Arc::clone(transport.events());
    let (published, bounds) = (parts.state.published(), (parts.quota_bytes, parts.max_writes));
    let shared = Arc::new(Shared::new(parts.identity, published, inbox, keeper, &transport, bounds, parts.tokens));
    let publisher = Publisher::new(parts.identity.member, parts.name, parts.client_urls);
    let chores = Chores::new(parts.identity.member, LEVEL, publisher, parts.auto_compaction, parts.downgrade_check_ms);
    let (applies, batches) = (Arc::new(Queue::new()), Arc::new(Queue::new()));
    let cut_below = Arc::new(CutBelow::default());
    let (carrier, fetches) = (Arc::new(Queue::new()), Arc::new(Queue::new()));
    transport.set_running();

    let raft = RaftThread {
        driver,
        shared: Arc::clone(&shared),
        events: Arc::clone(&events),
        log: Arc::clone(&batches),
        apply: Arc::clone(&applies),
        transport: transport.clone(),
        carrier: Arc::clone(&carrier),
        chores,
        comparing: Comparing::new(parts.identity.member),
        heals: parts.care.heals,
        feeder: Arc::clone(&fetches),
        sorted: Sorted::default(),
        clock: Clock::new(parts.start.applied, parts.heartbeat_ms, parts.election_ms),
    };
    let log = LogThread {
        store: parts.log,
        batches,
        raft: Arc::clone(&events),
        apply: Arc::clone(&applies),
        transport: transport.clone(),
        shared: Arc::clone(&shared),
        cut_below: Arc::clone(&cut_below),
    };
    let apply =
        ApplyThread::new(parts.state, parts.staging, Arc::clone(&shared), Arc::clone(&applies), parts.slow_apply_ms);
    feed(&reader, &fetches, &events)?;
    let (keep, pace) = (parts.keep_log, parts.history_pace);
    let reclaim = Reclaim::new(Arc::clone(&shared), parts.engine.clone(), reader.clone(), cut_below, keep, pace);
    let space = SpaceWatch::begun(parts.folder, parts.ballast, Arc::clone(&shared.space));
    let scrub = scrub::start(Arc::clone(&shared), parts.engine.scrub(), reader.clone(), parts.care.scrub, parts.seed);
    let (watched, options) = (Arc::clone(&shared), parts.watch);

    Ok(Running {
        apply: spawn("apply", move || apply.run()).map_err(failed)?,
        watch: spawn("watch", move || watch_thread::run(&watched, options)).map_err(failed)?,
        reclaim: spawn("reclaim", move || reclaim.run()).map_err(failed)?,
        space: spawn("space", move || space.run()).map_err(failed)?,
        log: spawn("log", move || log.run()).map_err(failed)?,
        raft: spawn("raft", move || raft.run()).map_err(failed)?,
        scrub: scrub.map_err(failed)?,
        shared,
        transport,
        events,
        engine: parts.engine,
        read_log: Arc::new(move |from, to| reader.read(from, to, SHIPPED_BYTES)),
        limits,
        applies,
        carrier,
        feeder: fetches,
    })
}

fn failed(error: std::io::Error) -> String {
    format!("a thread cannot be started: {error}")
}

/// Starts the thread that reads for followers. It ends with its queue, and is not waited for: what it reads is for a raft
/// that is gone then.
fn feed<Io: LogIo>(
    reader: &LogReader<Io>,
    fetches: &Arc<Queue<Fetch>>,
    raft: &Arc<Queue<Event>>,
) -> Result<(), String> {
    let feeder = Feeder { reader: reader.clone(), fetches: Arc::clone(fetches), raft: Arc::clone(raft) };
    spawn("feeder", move || feeder.run()).map(drop).map_err(failed)
}

impl Running {
    /// A handle for the runtime that calls, and the task that must run on it.
    pub(super) fn handle(&self) -> Option<(Handle, super::mailbox::Carrier)> {
        Handle::open(&self.shared, &self.events, &self.engine, Arc::clone(&self.read_log), self.limits)
    }

    /// Comes back once the entry is applied. Only for one that is committed and in the log.
    pub(super) fn wait_applied(&self, index: LogIndex) {
        while self.shared.applied() < index {
            std::thread::park_timeout(DRAIN_LOOK);
        }
    }

    /// If this member leads others, lets another one lead, and comes back when one does, or when the attempt failed. Until
    /// then, and after it, clients are served: what they propose meanwhile goes to the new leader.
    pub(super) fn hand_over(&self) {
        let shared = &self.shared;
        if !shared.leading() || shared.is_sole() {
            return;
        }
        let (began, term) = (Instant::now(), shared.term());
        self.events.push(Event::Abdicate);
        // The new leader is known when its first message came.
        while began.elapsed() < HAND_OVER && !(shared.term() > term && shared.has_leader()) {
            std::thread::park_timeout(DRAIN_LOOK);
        }
        let took_ms = began.elapsed().as_millis();
        let handed_over = shared.term() > term && !shared.leading();
        tracing::info!(target: "conclave", handed_over, took_ms, "handed leadership over before stopping");
    }

    /// Refuses what is new, answers what is in flight, and makes everything durable.
    pub(super) fn stop(self) {
        self.shared.set_stopping();
        let until = Instant::now() + if self.shared.is_sole() { DRAIN } else { DRAIN_AMONG_OTHERS };
        while self.shared.in_flight.proposals() > 0 && Instant::now() < until {
            std::thread::park_timeout(DRAIN_LOOK);
        }
        // From the front of the pipeline to its end: each thread finishes what it was given.
        self.events.close();
        join(self.raft);
        join(self.log);
        self.carrier.close();
        self.feeder.close();
        self.applies.close();
        join(self.apply);
        self.shared.inbox.stop();
        join(self.watch);
        self.shared.reclaim.stop();
        join(self.reclaim);
        self.shared.space.stop();
        join(self.space);
        self.scrub.stop();
        self.shared.fail_all(Error::Stopped);
        // A next start finds nothing to apply again.
        self.engine.flush();
    }
}

fn join<R>(thread: JoinHandle<R>) -> R {
    thread.join().expect("a thread that panics stops the process")
}
