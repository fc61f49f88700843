//! Starts the peer threads and runtimes, and holds the state that their tasks share.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::TcpStream,
    pin::Pin,
    rc::Rc,
    sync::{Arc, OnceLock},
    thread::JoinHandle,
    time::Duration,
};

use conclave_net::tls;
use conclave_node::{
    datadir::KnownPeers,
    peers::{
        admission::{Gate, Greeted, Greetings},
        handshake::{Me, Purpose, Refusal},
        membership::Roster,
        transport::{Lane, Transport},
    },
    runtime::thread::spawn,
    startup::{
        bootstrap::StartRole,
        join::{JoinAnswer, JoinAsk},
    },
};
use conclave_storage::{fs::RealIo, types::MemberId};
use tokio::{
    io::DuplexStream,
    runtime,
    sync::{Notify, mpsc, watch},
    task::{JoinHandle as TaskHandle, LocalSet},
};

use super::{
    MAX_STRANGERS, accept,
    dial::{self, Target},
    listener::{self, Listener},
    snapshot,
};

/// Handshake timeout.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a handshake that may be a join request, which waits for a leader like any other request.
pub(super) const GREET_TIMEOUT: Duration = Duration::from_secs(12);
/// Interval between pings and idle checks. Several fit in the shortest idle timeout.
pub(super) const LOOK: Duration = Duration::from_millis(250);
/// Minimum idle timeout, regardless of the election timeout. A busy machine can stall this long.
const LEAST_SILENCE: Duration = Duration::from_secs(1);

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
    pub(super) fn receive_silence(&self) -> Duration {
        self.read
    }

    /// Returns a lane's idle timeout. The control lane uses two election timeouts, after which Raft has given up on the
    /// member. A new connection then recovers faster than one whose retransmissions have backed off.
    pub(super) fn send_silence(&self, lane: Lane) -> Duration {
        match lane {
            Lane::Control => (2 * self.election).max(LEAST_SILENCE).min(self.write),
            Lane::Append => self.write,
        }
    }
}

/// Configuration of the peer transport.
pub struct PeersConfig {
    pub me: Me,
    pub role: StartRole,
    /// The members and their addresses. May include this member.
    pub members: BTreeMap<MemberId, Vec<String>>,
    /// Members from the join response that are not in the local table yet.
    pub named: BTreeMap<MemberId, Vec<String>>,
    pub timing: Timing,
    /// Used for `https` peer URLs.
    pub tls: Arc<tls::Dialer>,
}

/// An HTTP connection on the peer port.
#[derive(Debug)]
pub enum Inside {
    Plain(TcpStream),
    /// The decrypted stream; the listener terminates TLS.
    Tls(DuplexStream),
}

/// A handler for HTTP connections.
pub(super) type HandOver = Box<dyn Fn(Inside) + Send + Sync>;
/// A handler for join requests.
pub(super) type Newcomers = Box<dyn Fn(JoinAsk) -> Pin<Box<dyn Future<Output = JoinAnswer> + Send>> + Send + Sync>;

/// State shared by the tasks of the peer thread.
pub(super) struct Shell {
    pub(super) gate: Arc<Gate<RealIo>>,
    pub(super) transport: Transport,
    pub(super) timing: Timing,
    pub(super) tls: Arc<tls::Dialer>,
    pub(super) newcomers: Arc<OnceLock<Newcomers>>,
    pub(super) turns: Turns,
    /// Notified when a peer advertises new addresses.
    pub(super) moved: Notify,
    greetings: RefCell<Greetings>,
    greeted: watch::Sender<Greeted>,
    dialled: RefCell<BTreeMap<MemberId, Dialled>>,
    /// The last rejection logged for each member, to suppress repeats.
    said: RefCell<BTreeMap<MemberId, Refusal>>,
}

/// A member that is dialled.
struct Dialled {
    target: Target,
    kicks: Rc<[Notify; 2]>,
    lanes: Vec<TaskHandle<()>>,
}

/// Maximum rejected members tracked. Unauthenticated peers can claim any ID.
const MAX_SAID: usize = 64;

impl Shell {
    /// Records that a peer admitted this member.
    pub(super) fn accepted(&self, by: MemberId) {
        self.greetings.borrow_mut().accepted(by);
        self.tell();
    }

    /// Records that a peer knows a different incarnation of this member.
    pub(super) fn emptied(&self, by: MemberId, known: u64) {
        self.greetings.borrow_mut().emptied(by, known);
        self.tell();
    }

    /// Records that a peer reported this member as removed.
    pub(super) fn removed(&self, by: MemberId) {
        self.greetings.borrow_mut().removed(by);
        self.tell();
    }

    fn tell(&self) {
        let now = self.greetings.borrow().state().clone();
        self.greeted.send_if_modified(|before| {
            let changed = *before != now;
            *before = now;
            changed
        });
    }

    /// Makes a member's dialers retry immediately.
    pub(super) fn kick(&self, member: MemberId) {
        if let Some(dialled) = self.dialled.borrow().get(&member) {
            dialled.kicks.iter().for_each(Notify::notify_waiters);
        }
    }

    pub(super) async fn kicked(&self, member: MemberId, lane: Lane) {
        let kicks = self.dialled.borrow().get(&member).map(|dialled| Rc::clone(&dialled.kicks));
        match kicks {
            Some(kicks) => kicks[lane as usize].notified().await,
            None => std::future::pending().await,
        }
    }

    /// Returns a member's dial target, or `None` if it is unknown.
    pub(super) fn target(&self, member: MemberId) -> Option<Target> {
        self.dialled.borrow().get(&member).map(|dialled| dialled.target.clone())
    }

    /// Starts and stops dialers to match the current membership.
    fn follow(self: &Rc<Self>) {
        let mut wanted = self.gate.addresses();
        wanted.remove(&self.gate.me().member);
        let mut dialled = self.dialled.borrow_mut();
        let all_gone: Vec<_> = dialled.keys().copied().filter(|member| !wanted.contains_key(member)).collect();
        for gone in all_gone {
            let lanes = dialled.remove(&gone).map_or_else(Vec::new, |dialled| dialled.lanes);
            // Aborting the task drops its connection, which closes its lane.
            lanes.iter().for_each(TaskHandle::abort);
            self.transport.forget(gone);
            self.turns.end(gone);
            tracing::info!(target: "conclave", member = %format_args!("{:x}", gone.0), "peer is no longer a member");
        }
        for (member, urls) in wanted {
            if let Some(dialled) = dialled.get(&member) {
                dialled.target.urls.replace(urls);
                continue;
            }
            let target = Target { member, urls: Rc::new(RefCell::new(urls)) };
            let dial = |lane| tokio::task::spawn_local(dial::dial(Rc::clone(self), target.clone(), lane));
            let lanes = Lane::ALL.into_iter().map(dial).collect();
            dialled.insert(member, Dialled { target: target.clone(), kicks: Rc::default(), lanes });
        }
    }

    pub(super) fn say_refused(&self, member: MemberId, refusal: Refusal) {
        let mut said = self.said.borrow_mut();
        if said.get(&member) == Some(&refusal) || (said.len() >= MAX_SAID && !said.contains_key(&member)) {
            return;
        }
        said.insert(member, refusal);
        let member = format_args!("{:x}", member.0);
        tracing::warn!(target: "conclave", %member, why = refusal.text(), "rejected peer connection");
    }
}

/// Keeps only the newest connection per member and purpose.
#[derive(Default)]
pub(super) struct Turns(RefCell<BTreeMap<(MemberId, Purpose), Rc<Notify>>>);

/// A connection's slot, held until a newer connection replaces it.
pub(super) struct Turn(Rc<Notify>);

impl Turns {
    pub(super) fn take(&self, member: MemberId, purpose: Purpose) -> Turn {
        let mine = Rc::new(Notify::new());
        if let Some(before) = self.0.borrow_mut().insert((member, purpose), Rc::clone(&mine)) {
            before.notify_one();
        }
        Turn(mine)
    }

    /// Ends all connections of a member.
    pub(super) fn end(&self, member: MemberId) {
        self.0.borrow_mut().retain(|(of, _), turn| {
            if *of == member {
                turn.notify_one();
            }
            *of != member
        });
    }
}

impl Turn {
    pub(super) async fn over(&self) {
        self.0.notified().await;
    }
}

/// The running peer transport.
pub struct Peers {
    gate: Arc<Gate<RealIo>>,
    threads: [JoinHandle<()>; 2],
    stop: watch::Sender<bool>,
    greeted: watch::Receiver<Greeted>,
    http: Arc<OnceLock<HandOver>>,
    newcomers: Arc<OnceLock<Newcomers>>,
}

impl Peers {
    /// Starts listening and dialing. Each listener may have a TLS acceptor.
    ///
    /// # Errors
    /// Fails if a thread or runtime cannot be created.
    pub fn start(
        config: PeersConfig,
        listeners: Vec<Listener>,
        transport: Transport,
        known: KnownPeers<RealIo>,
    ) -> io::Result<Self> {
        let runtime = || runtime::Builder::new_current_thread().enable_all().build();
        let (runtime, at_the_door) = (runtime()?, runtime()?);
        let me = config.me.member;
        let others: BTreeSet<_> = config.members.keys().copied().filter(|member| *member != me).collect();
        let greetings = Greetings::new(others);
        // Subscribe before anything can change the membership, so that no change is missed.
        let mut roster = transport.roster();
        let begin_with = Roster { members: config.members, ..roster.borrow_and_update().clone() };
        let (greeted, watching) = watch::channel(greetings.state().clone());
        let (stop, mut stopped) = watch::channel(false);
        let (http, newcomers) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
        let (members, arrived) = mpsc::channel(MAX_STRANGERS);
        let (handed_on, until) = (Arc::clone(&http), stop.subscribe());
        let door = spawn("peer-door", move || {
            LocalSet::new().block_on(&at_the_door, listener::open(listeners, members, handed_on, until));
        })?;
        let gate = Arc::new(Gate::new(config.me, config.role, begin_with, config.named, known));
        let (asked, shared_gate) = (Arc::clone(&newcomers), Arc::clone(&gate));
        let thread = spawn("peer", move || {
            let shell = Rc::new(Shell {
                gate: shared_gate,
                transport,
                timing: config.timing,
                tls: config.tls,
                newcomers: asked,
                turns: Turns::default(),
                moved: Notify::new(),
                greetings: RefCell::new(greetings),
                greeted,
                dialled: RefCell::default(),
                said: RefCell::default(),
            });
            LocalSet::new().block_on(&runtime, async move {
                tokio::task::spawn_local(accept::serve_all(Rc::clone(&shell), arrived));
                if let Some(opened) = shell.transport.opened_pipes() {
                    tokio::task::spawn_local(snapshot::connect_all(Rc::clone(&shell), opened));
                }
                shell.follow();
                loop {
                    tokio::select! {
                        // An error means that all senders were dropped.
                        _ = stopped.wait_for(|stop| *stop) => break,
                        Ok(()) = roster.changed() => {
                            shell.gate.follow(roster.borrow_and_update().clone());
                            shell.follow();
                        }
                        () = shell.moved.notified() => shell.follow(),
                    }
                }
            });
        })?;
        Ok(Self { gate, threads: [door, thread], stop, greeted: watching, http, newcomers })
    }

    /// Returns the local member's ID.
    #[must_use]
    pub fn member(&self) -> MemberId {
        self.gate.me().member
    }

    /// See [`Gate::try_start`].
    ///
    /// # Errors
    /// Fails if the decision cannot be stored.
    pub fn try_start(&self, waited: Duration) -> io::Result<bool> {
        self.gate.try_start(waited)
    }

    /// Subscribes to whether the other members have accepted this member's data directory.
    #[must_use]
    pub fn greeted(&self) -> watch::Receiver<Greeted> {
        self.greeted.clone()
    }

    /// Sets the handler for HTTP connections on the peer port. Until then, they are closed.
    pub fn serve_http(&self, hand_over: impl Fn(Inside) + Send + Sync + 'static) {
        // Later calls are ignored.
        let _ = self.http.set(Box::new(hand_over));
    }

    /// Sets the handler for join requests. Until then, they get `Unavailable`.
    pub fn serve_newcomers<Answer>(&self, answer: impl Fn(JoinAsk) -> Answer + Send + Sync + 'static)
    where
        Answer: Future<Output = JoinAnswer> + Send + 'static,
    {
        // Later calls are ignored.
        let _ = self.newcomers.set(Box::new(move |ask| Box::pin(answer(ask))));
    }

    /// Closes all connections and drops queued messages.
    pub fn stop(self) {
        self.stop.send_replace(true);
        for thread in self.threads {
            thread.join().expect("a thread that panics stops the process");
        }
    }
}
