//! The server's [`Api`] in one simulated process, on a tokio runtime whose clock is paused.
//!
//! The runtime runs only in [`ApiRuntime::run`], which advances its clock to the machine's. A pause of the process skips
//! those calls, and a crash drops the runtime. This file takes the place of the server's gRPC transport.

#![allow(unexpected_cfgs, reason = "tokio defines `tokio_unstable`")]

use std::{
    cell::RefCell,
    path::PathBuf,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Wake, Waker},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{
    Api, Busy, Call, Common, ConnectionState, Inspector, Limits, LockDirectory, Method, Part, Passwords, PreAuth,
    Readers, Signals, Status, ZnodeRules, waiter_permits,
};
use conclave_net::tls::{Caller, PresentedCertificate};
use conclave_node::{metrics::Calls, runtime::stepped::Stepped};
use conclave_registry::Registry;
use conclave_state::memory::Budget;
use conclave_storage::types::Revision;
use conclave_wire::conclave::{
    admin::v1::{HandOverRequest, HandOverResponse},
    v1::{LockSessionRequest, LockSessionResponse},
};
use futures::{FutureExt, StreamExt, stream};
use prost::Message;
use tokio::{
    runtime::Runtime,
    sync::{mpsc, oneshot, watch},
    task::{JoinHandle, LocalSet, yield_now},
    time::Instant,
};

use super::{
    disk::SimDir,
    peer_queries::{PeerQueries, PeerQuery},
    permissions::ROOT,
};

/// Tasks that wake each other this often, while no time passes, are in an endless loop.
const MAX_ROUNDS: usize = 10_000;

/// Identifies a stream within a run. Later streams have higher IDs.
pub(super) type StreamId = u64;

/// What travels on a stream.
#[derive(Debug)]
pub(super) enum Frame {
    Request(LockSessionRequest),
    /// The member notices that the client has closed the stream, or is gone.
    Reset,
    Response(LockSessionResponse),
    /// The stream has ended at the member, for this reason.
    End(String),
}

/// Passes requests to a stream's handler. Dropping it resets the stream.
pub(super) struct StreamInput {
    requests: mpsc::UnboundedSender<Bytes>,
    _reset: oneshot::Sender<()>,
}

impl StreamInput {
    pub(super) fn send(&self, request: &LockSessionRequest) {
        // This fails only if the handler has ended.
        let _ = self.requests.send(request.encode_to_vec().into());
    }
}

/// One call of `Admin.HandOver`.
pub(super) struct HandoverCall {
    pub(super) caller: usize,
    pub(super) request: HandOverRequest,
    /// The committed revision when it began.
    pub(super) called: Revision,
}

/// Set when a task is ready to run.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// The frames that handlers have sent.
pub(super) type Output = Rc<RefCell<Vec<(StreamId, Frame)>>>;

pub(super) struct ApiRuntime {
    tasks: LocalSet,
    runtime: Runtime,
    /// The machine's clock at the last run.
    clock_us: u64,
    woken: Arc<Woken>,
    api: Rc<Api>,
    /// All streams share it, so that a heartbeat can count for several.
    connection: ConnectionState,
    output: Output,
    handover_steps: Rc<RefCell<Vec<(HandoverCall, HandOverResponse)>>>,
    lock_clients: Arc<LockDirectory>,
    peer_queries: PeerQueries,
    /// Nothing is ever sent here, but streams end if a sender is dropped.
    _signals: watch::Sender<bool>,
}

impl ApiRuntime {
    pub(super) fn new(node: &Stepped<SimDir>, clock_us: u64, seed: u64) -> Self {
        let (runtime, tasks) = paused_runtime(seed);
        let (handle, dispatcher) = node.handle().expect("a simulated member has few handles");
        tasks.spawn_local(dispatcher);

        let (signals, never) = watch::channel(false);
        let (lock_clients, peer_queries) = (Arc::default(), PeerQueries::default());
        let inspector = Inspector::new(Box::new(peer_queries.clone()), Arc::clone(&lock_clients), None);
        let common = common(runtime.block_on(async { Instant::now() }), never, inspector);
        Self {
            tasks,
            runtime,
            clock_us,
            woken: Arc::new(Woken(AtomicBool::new(true))),
            api: Rc::new(Api::new(handle, common, Arc::new(Calls::new(Method::ALL.len())))),
            connection: ConnectionState::default(),
            output: Output::default(),
            handover_steps: Rc::default(),
            lock_clients,
            peer_queries,
            _signals: signals,
        }
    }

    /// Returns whether a task is ready. A timer that has expired since the last run does not count.
    pub(super) fn has_work(&self) -> bool {
        self.woken.0.load(Relaxed)
    }

    /// Advances the clock, and runs the tasks until all of them wait. Returns whether any ran.
    pub(super) fn run(&mut self, clock_us: u64) -> bool {
        let elapsed = Duration::from_micros(clock_us - std::mem::replace(&mut self.clock_us, clock_us));
        let waker = Waker::from(Arc::clone(&self.woken));

        // This future only ever yields. If it waited, tokio would advance the clock to its next timer.
        self.runtime.block_on(async {
            tokio::time::advance(elapsed).await;
            for round in 0..MAX_ROUNDS {
                if !self.woken.0.swap(false, Relaxed) {
                    return round > 0;
                }
                let _ = self.tasks.poll_unpin(&mut Context::from_waker(&waker));
                // The runtime now wakes the tasks that have yielded.
                yield_now().await;
            }
            panic!("the tasks of the API never rest");
        })
    }

    /// Takes the frames that the handlers have sent. The last one of each stream is [`Frame::End`].
    pub(super) fn take_output(&self) -> Vec<(StreamId, Frame)> {
        self.output.take()
    }

    /// Takes the calls of `Admin.HandOver` that have succeeded.
    pub(super) fn take_handover_steps(&self) -> Vec<(HandoverCall, HandOverResponse)> {
        self.handover_steps.take()
    }

    pub(super) fn take_peer_queries(&self) -> Vec<PeerQuery> {
        self.peer_queries.take()
    }

    /// Answers another member's query, as the peer port would.
    pub(super) fn answer(&self, query: PeerQuery) {
        // The directory reads the runtime's clock.
        let _entered = self.runtime.enter();
        // This fails only if the query has timed out.
        let _ = query.reply.send(self.lock_clients.answer(query.query, &query.keys));
    }

    /// Starts the handler of a call. A call that fails has no result.
    pub(super) fn hand_over(&self, call: HandoverCall) {
        let (api, steps) = (Rc::clone(&self.api), Rc::clone(&self.handover_steps));
        self.tasks.spawn_local(async move {
            let Ok(mut started) = start_call(api, Method::AdminHandOver, ConnectionState::default()) else { return };
            let Ok(mut responses) = started.unary(call.request.encode_to_vec().into()).await else { return };
            if let Some(Ok(part)) = responses.next().await {
                steps.borrow_mut().push((call, decode(part)));
            }
        });
    }

    /// Starts the handler of a unary call that must succeed.
    pub(super) fn call(&self, method: Method, request: Bytes) -> JoinHandle<()> {
        let api = Rc::clone(&self.api);
        self.tasks.spawn_local(async move {
            let mut started = start_call(api, method, ConnectionState::default()).expect("the member serves");
            let mut responses = started.unary(request).await.expect("the call succeeds");
            assert!(matches!(responses.next().await, Some(Ok(_))), "the call has no response");
        })
    }

    /// Starts the handler of a `LockSession` stream.
    pub(super) fn accept(&self, id: StreamId) -> StreamInput {
        self.accept_with_output(id, Rc::clone(&self.output))
    }

    /// Like [`ApiRuntime::accept`], but the stream's frames go to `output`.
    pub(super) fn accept_with_output(&self, id: StreamId, output: Output) -> StreamInput {
        let (requests, received) = mpsc::unbounded_channel();
        let (reset, is_reset) = oneshot::channel();
        let (api, connection) = (Rc::clone(&self.api), self.connection.clone());
        self.tasks.spawn_local(async move {
            let send = |frame: Frame| output.borrow_mut().push((id, frame));
            let reason = tokio::select! {
                biased;
                _ = is_reset => "reset".to_owned(),
                outcome = serve(api, connection, received, &send) => {
                    outcome.map_or_else(|status| status.text.into_owned(), |()| "done".to_owned())
                }
            };
            send(Frame::End(reason));
        });
        StreamInput { requests, _reset: reset }
    }
}

/// Starts a call for a client with root's certificate.
fn start_call(api: Rc<Api>, method: Method, connection: ConnectionState) -> Result<Call, Status> {
    let root = Caller { common_name: ROOT.to_owned(), is_user: true, ..Caller::default() };
    let request =
        http::Request::builder().header("hasleader", "true").extension(PresentedCertificate(Some(root.into())));
    let (parts, ()) = request.body(()).expect("the header is valid").into_parts();
    Call::start(api, method, &parts, connection)
}

fn decode<M: Message + Default>(part: Part) -> M {
    let Part::Message(message) = part else { panic!("a response about one lock is small") };
    let mut bytes = Vec::new();
    message.write(&mut bytes);
    M::decode(&bytes[..]).expect("the response is valid")
}

/// Serves one `LockSession` stream.
async fn serve(
    api: Rc<Api>,
    connection: ConnectionState,
    mut requests: mpsc::UnboundedReceiver<Bytes>,
    send: &impl Fn(Frame),
) -> Result<(), Status> {
    let requests = stream::poll_fn(move |cx| requests.poll_recv(cx)).map(Ok);
    let mut responses = start_call(api, Method::LockSession, connection)?.stream(Box::pin(requests), None);
    while let Some(part) = responses.next().await {
        send(Frame::Response(decode(part?)));
    }
    Ok(())
}

/// Returns the server's default settings, with pools that have no threads.
fn common(started: Instant, never: watch::Receiver<bool>, inspector: Inspector) -> Common {
    let limits = Limits {
        max_request_bytes: 3 << 19,
        max_txn_ops: 128,
        max_txn_all_ops: 10_000,
        max_txn_depth: 8,
        max_leases: 1_000_000,
        quota_bytes: 2 << 30,
        election_timeout: Duration::from_secs(1),
        watch_outbox_bytes: 1 << 20,
        strict_reconfiguration: true,
        max_learners: 1,
        pre_auth: PreAuth::default(),
        allow_anonymous_status: false,
        znodes: ZnodeRules::default(),
    };
    let signals = Signals {
        leader_lost: never.clone(),
        awaits_first_leader: Arc::default(),
        stopping: never,
        departures: Arc::default(),
    };
    Common {
        started,
        limits,
        readers: Arc::new(Readers::start(0).expect("no thread is started")),
        memory: Budget::unlimited(),
        passwords: Arc::new(Passwords::start(4, 0).expect("no thread is started")),
        data_dir: PathBuf::new(),
        admission: Arc::default(),
        rates: Arc::default(),
        jwt: None,
        oidc: Arc::default(),
        traces: None,
        signals,
        busy: Busy::new(false),
        inspector: Arc::new(inspector),
        waiter_permits: waiter_permits(),
        queue_watchers: Arc::default(),
        registry: Arc::new(Registry::new(Default::default())),
        certificates: Arc::default(),
    }
}

/// `select!` and `watch` draw random numbers, so the runtime needs a seed. A task's panic must fail the run.
#[cfg(tokio_unstable)]
fn paused_runtime(seed: u64) -> (Runtime, LocalSet) {
    use tokio::runtime::{Builder, RngSeed, UnhandledPanic};

    let seed = RngSeed::from_bytes(&seed.to_le_bytes());
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).rng_seed(seed).build();
    let mut tasks = LocalSet::new();
    tasks.unhandled_panic(UnhandledPanic::ShutdownRuntime);
    (runtime.expect("a runtime without I/O needs no resource"), tasks)
}

#[cfg(not(tokio_unstable))]
fn paused_runtime(_: u64) -> (Runtime, LocalSet) {
    unreachable!("no world is created without the flag")
}

/// This is no compile error, because plain `cargo build` includes the simulator, and must work in a fresh clone.
pub(super) fn require_seeded_tokio() {
    if cfg!(not(tokio_unstable)) {
        panic!(
            "the simulator was built without `--cfg tokio_unstable`, so a seed would not determine its run. \
             Run `make test` once, which puts the flag into .cargo/config.toml. If you set RUSTFLAGS, add it there"
        );
    }
}
