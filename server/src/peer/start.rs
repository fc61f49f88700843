//! Starts the peer threads and runtimes, and holds the state that their tasks share.
//!
//! One thread accepts connections and runs their TLS handshakes ([`listener`]). The other, the *peer thread*, runs the
//! peer protocol in both directions.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::TcpStream,
    pin::Pin,
    rc::Rc,
    sync::{Arc, LazyLock, OnceLock},
    thread::JoinHandle,
    time::Duration,
};

use conclave_net::tls;
use conclave_node::{
    datadir::KnownPeers,
    handle::Handle,
    peers::{
        admission::{Gate, HandshakeStatus, Handshakes},
        guard::{Guard, GuardConfig, SETTLING_TIME},
        handshake::{LocalIdentity, Purpose, Rejection},
        membership::MemberList,
        pass::PassKey,
        seeds::SeedSearch,
        transport::{Lane, Transport},
        trust::Trust,
    },
    runtime::thread::spawn,
    startup::{
        bootstrap::StartRole,
        join::{JoinRequest, JoinResponse},
    },
};
use conclave_storage::{fs::RealIo, types::MemberId};
use tokio::{
    io::DuplexStream,
    runtime,
    sync::{Notify, mpsc, watch},
    task::{JoinHandle as TaskHandle, LocalSet},
    time::{Instant, Interval, MissedTickBehavior},
};

use super::{
    MAX_UNAUTHENTICATED, accept,
    dial::{self, Target},
    listener::{self, PeerConnection, PeerPort},
    pages::PeerPages,
    seeds, snapshot,
};

/// Handshake timeout.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a handshake that may be a join request, which waits for a leader like any other request.
pub(super) const HELLO_OR_JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// Interval between pings and idle checks. Several fit in the shortest idle timeout.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum idle timeout, regardless of the election timeout. A busy machine can stall this long.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Ticks at once and then every [`POLL_INTERVAL`], and does not make up for missed ticks. All tickers keep the same
/// phase, so that one wake-up serves every connection.
pub(super) fn poll_ticker() -> Interval {
    static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

    let mut ticker = tokio::time::interval_at(*FIRST_TICK, POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}

/// Configurable timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub election: Duration,
    /// How long a connection may receive nothing before it is closed (`--raft-read-timeout`).
    pub read: Duration,
    /// How long sent data may go unacknowledged (`--raft-write-timeout`).
    pub write: Duration,
}

impl Timing {
    pub(super) fn receive_idle_timeout(&self) -> Duration {
        self.read
    }

    /// Returns how long an outgoing connection may go without a response before it is closed.
    ///
    /// The control lane, which carries heartbeats, uses two election timeouts, after which Raft has given up on the
    /// member. A new connection then recovers faster than one whose retransmissions have backed off.
    pub(super) fn send_idle_timeout(&self, lane: Lane) -> Duration {
        match lane {
            Lane::Control => (2 * self.election).max(MIN_IDLE_TIMEOUT).min(self.write),
            Lane::Append => self.write,
        }
    }
}

/// Configuration of the peer transport.
pub struct PeersConfig {
    pub identity: LocalIdentity,
    pub role: StartRole,
    /// The members and their addresses. May include this member.
    pub members: BTreeMap<MemberId, Vec<String>>,
    /// Members from the join response that are not in the local table yet.
    pub members_at_join: BTreeMap<MemberId, Vec<String>>,
    pub timing: Timing,
    /// Used for `https` peer URLs.
    pub tls: Arc<tls::Dialer>,
    /// Whether every peer listener requires a certificate from its callers.
    pub requires_certificates: bool,
}

impl PeersConfig {
    fn for_guard(&self, transport: &Transport) -> GuardConfig {
        GuardConfig {
            cluster: self.identity.cluster,
            member: self.identity.member,
            requires_certificates: self.requires_certificates,
            table: transport.member_list(),
        }
    }
}

/// An HTTP connection on the peer port.
#[derive(Debug)]
pub enum HttpConnection {
    Plain(TcpStream),
    /// The decrypted stream; the listener terminates TLS.
    Tls(DuplexStream),
}

/// A handler for HTTP connections.
pub(super) type HttpHandler = Box<dyn Fn(HttpConnection) + Send + Sync>;
/// A handler for join requests.
pub(super) type JoinHandler =
    Box<dyn Fn(JoinRequest) -> Pin<Box<dyn Future<Output = JoinResponse> + Send>> + Send + Sync>;

/// State shared by the tasks of the peer thread.
pub(super) struct PeerContext {
    /// Validates each peer's handshake, and records its incarnation: the number that identifies its data directory.
    pub(super) gate: Arc<Gate<RealIo>>,
    /// The message queues to and from Raft. Each peer has two outgoing *lanes*, for urgent messages and for entries.
    pub(super) transport: Transport,
    pub(super) timing: Timing,
    pub(super) guard: Arc<Guard>,
    pub(super) tls: Arc<tls::Dialer>,
    pub(super) join_handler: Arc<OnceLock<JoinHandler>>,
    pub(super) connections: ActiveConnections,
    /// Notified when a peer advertises new addresses.
    pub(super) addresses_changed: Notify,
    /// The peers' replies to this member's hellos. `handshake_status` publishes their outcome.
    handshakes: RefCell<Handshakes>,
    handshake_status: watch::Sender<HandshakeStatus>,
    dialled: RefCell<BTreeMap<MemberId, Dialled>>,
    /// The last rejection logged for each member, to suppress repeats.
    logged_rejections: RefCell<BTreeMap<MemberId, Rejection>>,
}

/// A member that is dialled.
struct Dialled {
    target: Target,
    /// Ends a dialer's backoff early. Indexed by lane.
    redial: Rc<[Notify; 2]>,
    lane_tasks: Vec<TaskHandle<()>>,
}

/// Maximum rejected members tracked. Unauthenticated peers can claim any ID.
const MAX_LOGGED_REJECTIONS: usize = 64;

impl PeerContext {
    /// Serves inbound connections, and keeps one dialer per member and lane, until `stopped` is set.
    async fn run(
        self: Rc<Self>,
        arrived: mpsc::Receiver<PeerConnection>,
        mut member_list: watch::Receiver<MemberList>,
        mut stopped: watch::Receiver<bool>,
    ) {
        tokio::task::spawn_local(accept::serve_all(Rc::clone(&self), arrived));
        // `node` opens a pipe, a pair of channels, for each snapshot that it wants to send.
        if let Some(opened) = self.transport.opened_pipes() {
            tokio::task::spawn_local(snapshot::connect_all(Rc::clone(&self), opened));
        }

        let guard = Arc::clone(&self.guard);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(SETTLING_TIME).await;
            guard.settle();
        });

        let mut trust = self.guard.follow_trust();
        loop {
            if let Err(error) = self.guard.update_gate(&self.gate) {
                tracing::warn!(target: "conclave", %error, "cannot save the members' addresses in known-peers");
            }
            self.update_dialers();
            tokio::select! {
                // An error means that all senders were dropped.
                _ = stopped.wait_for(|stop| *stop) => break,
                Ok(()) = member_list.changed() => {
                    self.gate.follow(member_list.borrow_and_update().clone());
                }
                Ok(()) = trust.changed() => {}
                () = self.addresses_changed.notified() => {}
            }
        }
    }

    /// Records that a peer admitted this member.
    pub(super) fn record_accepted(&self, by: MemberId) {
        self.handshakes.borrow_mut().accepted(by);
        self.publish_status();
    }

    /// Records that a peer knows this member by another incarnation, `known`: its data directory was replaced.
    pub(super) fn record_emptied(&self, by: MemberId, known: u64) {
        self.handshakes.borrow_mut().emptied(by, known);
        self.publish_status();
    }

    /// Records that a peer reported this member as removed.
    pub(super) fn record_removed(&self, by: MemberId) {
        self.handshakes.borrow_mut().removed(by);
        self.publish_status();
    }

    fn publish_status(&self) {
        let now = self.handshakes.borrow().state().clone();
        self.handshake_status.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
    }

    /// Makes a member's dialers retry immediately.
    pub(super) fn request_redial(&self, member: MemberId) {
        if let Some(dialled) = self.dialled.borrow().get(&member) {
            dialled.redial.iter().for_each(Notify::notify_waiters);
        }
    }

    /// Completes at the next [`Self::request_redial`] for this member. Never completes if the member is not dialled.
    pub(super) async fn redial_requested(&self, member: MemberId, lane: Lane) {
        let redial = self.dialled.borrow().get(&member).map(|dialled| Rc::clone(&dialled.redial));
        match redial {
            Some(redial) => redial[lane as usize].notified().await,
            None => std::future::pending().await,
        }
    }

    /// Returns a member's dial target, or `None` if it is unknown.
    pub(super) fn target(&self, member: MemberId) -> Option<Target> {
        self.dialled.borrow().get(&member).map(|dialled| dialled.target.clone())
    }

    /// Starts and stops dialers to match the current membership.
    fn update_dialers(self: &Rc<Self>) {
        let mut wanted = self.gate.addresses();
        wanted.remove(&self.gate.identity().member);
        let mut dialled = self.dialled.borrow_mut();
        let removed: Vec<_> = dialled.keys().copied().filter(|member| !wanted.contains_key(member)).collect();
        for gone in removed {
            let lane_tasks = dialled.remove(&gone).map_or_else(Vec::new, |dialled| dialled.lane_tasks);
            // Aborting the task drops its connection, which closes its lane.
            lane_tasks.iter().for_each(TaskHandle::abort);
            self.transport.forget(gone);
            self.connections.end(gone);
            tracing::info!(target: "conclave", member = %format_args!("{:x}", gone.0), "peer is no longer a member");
        }

        for (member, urls) in wanted {
            if let Some(dialled) = dialled.get(&member) {
                dialled.target.urls.replace(urls);
                continue;
            }
            let target = Target { member, urls: Rc::new(RefCell::new(urls)) };
            let dial = |lane| tokio::task::spawn_local(dial::keep_connected(Rc::clone(self), target.clone(), lane));
            let lane_tasks = Lane::ALL.into_iter().map(dial).collect();
            dialled.insert(member, Dialled { target: target.clone(), redial: Rc::default(), lane_tasks });
        }
    }

    pub(super) fn log_rejection(&self, member: MemberId, rejection: Rejection) {
        let mut logged = self.logged_rejections.borrow_mut();
        let is_repeat = logged.get(&member) == Some(&rejection);
        let has_room = logged.len() < MAX_LOGGED_REJECTIONS || logged.contains_key(&member);
        if is_repeat || !has_room {
            return;
        }
        logged.insert(member, rejection);
        let member = format_args!("{:x}", member.0);
        tracing::warn!(target: "conclave", %member, why = rejection.text(), "rejected peer connection");
    }
}

/// Keeps only the newest connection per member and purpose.
#[derive(Default)]
pub(super) struct ActiveConnections(RefCell<BTreeMap<(MemberId, Purpose), Rc<Notify>>>);

/// Tells an inbound connection when to close: a newer one has replaced it, or its member was removed.
pub(super) struct ActiveConnection(Rc<Notify>);

impl ActiveConnections {
    /// Registers a connection, and tells the previous one with this member and purpose to close.
    pub(super) fn register(&self, member: MemberId, purpose: Purpose) -> ActiveConnection {
        let superseded = Rc::new(Notify::new());
        if let Some(before) = self.0.borrow_mut().insert((member, purpose), Rc::clone(&superseded)) {
            before.notify_one();
        }
        ActiveConnection(superseded)
    }

    /// Ends all connections of a member.
    pub(super) fn end(&self, member: MemberId) {
        self.0.borrow_mut().retain(|(owner, _), active| {
            if *owner == member {
                active.notify_one();
            }
            *owner != member
        });
    }
}

impl ActiveConnection {
    pub(super) async fn superseded(&self) {
        self.0.notified().await;
    }
}

/// The running peer transport.
pub struct Peers {
    gate: Arc<Gate<RealIo>>,
    pages: Arc<PeerPages>,
    transport: Transport,
    threads: [JoinHandle<()>; 2],
    stop: watch::Sender<bool>,
    handshake_status: watch::Receiver<HandshakeStatus>,
    http: Arc<OnceLock<HttpHandler>>,
    join_handler: Arc<OnceLock<JoinHandler>>,
}

impl Peers {
    /// Starts listening and dialing. Each listener may have a TLS acceptor.
    ///
    /// # Errors
    /// Fails if a thread or runtime cannot be created.
    pub fn start(
        config: PeersConfig,
        listeners: Vec<PeerPort>,
        transport: Transport,
        known: KnownPeers<RealIo>,
    ) -> io::Result<Self> {
        let new_runtime = || runtime::Builder::new_current_thread().enable_all().build();
        let runtime = new_runtime()?;
        let accept_runtime = new_runtime()?;

        let guard_config = config.for_guard(&transport);
        let local = config.identity.member;
        let others: BTreeSet<_> = config.members.keys().copied().filter(|member| *member != local).collect();
        let handshakes = Handshakes::new(others);
        // Subscribe before anything can change the membership, so that no change is missed.
        let mut member_list = transport.member_list();
        let initial_members = MemberList { members: config.members, ..member_list.borrow_and_update().clone() };
        let (handshake_status, status_receiver) = watch::channel(handshakes.state().clone());
        let (stop, stopped) = watch::channel(false);
        let http = Arc::new(OnceLock::new());
        let join_handler = Arc::new(OnceLock::new());

        let (to_peer_thread, arrived) = mpsc::channel(MAX_UNAUTHENTICATED);
        let http_handler = Arc::clone(&http);
        let listener_stopped = stop.subscribe();
        let listener = spawn("peer-door", move || {
            LocalSet::new()
                .block_on(&accept_runtime, listener::run(listeners, to_peer_thread, http_handler, listener_stopped));
        })?;

        let trust =
            Trust::new(local, config.members_at_join.clone(), known.roster().cloned(), known.departed().to_vec());
        let guard = Arc::new(Guard::new(guard_config, PassKey::new(rand::random()), trust));
        let pages = Arc::new(PeerPages { guard: Arc::clone(&guard), tls: Arc::clone(&config.tls) });
        let gate = Arc::new(Gate::new(config.identity, config.role, initial_members, config.members_at_join, known));
        let shared_join_handler = Arc::clone(&join_handler);
        let shared_gate = Arc::clone(&gate);
        let shared_transport = transport.clone();
        let thread = spawn("peer", move || {
            let context = Rc::new(PeerContext {
                gate: shared_gate,
                transport: shared_transport,
                timing: config.timing,
                guard,
                tls: config.tls,
                join_handler: shared_join_handler,
                connections: ActiveConnections::default(),
                addresses_changed: Notify::new(),
                handshakes: RefCell::new(handshakes),
                handshake_status,
                dialled: RefCell::default(),
                logged_rejections: RefCell::default(),
            });
            LocalSet::new().block_on(&runtime, context.run(arrived, member_list, stopped));
        })?;
        Ok(Self {
            gate,
            pages,
            transport,
            threads: [listener, thread],
            stop,
            handshake_status: status_receiver,
            http,
            join_handler,
        })
    }

    /// Returns the local member's ID.
    #[must_use]
    pub fn member(&self) -> MemberId {
        self.gate.identity().member
    }

    /// Returns the gate, which validates handshakes and decides whether a member's first start may continue.
    #[must_use]
    pub fn gate(&self) -> &Gate<RealIo> {
        &self.gate
    }

    #[must_use]
    pub fn pages(&self) -> &Arc<PeerPages> {
        &self.pages
    }

    /// Returns the task that looks for the cluster at `urls` while this member reaches no leader.
    pub(crate) fn search_seeds(&self, handle: Handle, urls: &[String]) -> impl Future<Output = ()> + use<> {
        let PeerPages { guard, tls } = &*self.pages;
        let search = SeedSearch::new(Arc::clone(guard), handle, self.transport.clone(), urls);
        seeds::search(search, Arc::clone(guard), Arc::clone(tls))
    }

    /// Returns whether this member's log has ever held an entry.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.transport.last().0 > 0
    }

    /// Subscribes to whether the other members have accepted this member's data directory.
    #[must_use]
    pub fn handshake_status(&self) -> watch::Receiver<HandshakeStatus> {
        self.handshake_status.clone()
    }

    /// Sets the handler for HTTP connections on the peer port. Until then, they are closed.
    pub fn serve_http(&self, hand_over: impl Fn(HttpConnection) + Send + Sync + 'static) {
        // Later calls are ignored.
        let _ = self.http.set(Box::new(hand_over));
    }

    /// Sets the handler for join requests. Until then, they get `Unavailable`.
    pub fn set_join_handler<Answer>(&self, handler: impl Fn(JoinRequest) -> Answer + Send + Sync + 'static)
    where
        Answer: Future<Output = JoinResponse> + Send + 'static,
    {
        // Later calls are ignored.
        let _ = self.join_handler.set(Box::new(move |request| Box::pin(handler(request))));
    }

    /// Closes all connections and drops queued messages.
    pub fn stop(self) {
        self.stop.send_replace(true);
        for thread in self.threads {
            thread.join().expect("a thread that panics stops the process");
        }
    }
}
