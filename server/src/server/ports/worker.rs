//! The runtimes that serve clients. Each has one thread, so a connection's work never moves between threads.
//!
//! Such a thread is a *worker*, and each kind of port has its own pool of [`Workers`]. An accept loop calls
//! [`Workers::dispatch`] with a new connection (a [`Wire`]) and its slot in the port's connection limit. The worker
//! with the fewest connections then serves it in a task, and frees the slot when it ends.

use std::{
    cell::OnceCell,
    io,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use conclave_api::{Api, ConnectionState, is_from_etcd_go_client};
use conclave_net::connection_limits::{ConnectionLimits, ConnectionSlot};
use conclave_node::{handle::Handle, startup::Node};
use tokio::{
    runtime,
    sync::{Notify, mpsc, watch::Receiver},
    task::{JoinSet, LocalSet},
};

use super::routing::Service;
use crate::{
    availability::Availability,
    server::connection::{Ended, Settings, Wire, shutdown::ShutdownSignal},
    transport::Incoming,
};

/// Maximum connections queued for a worker. A worker that lags further is stuck, so new connections are closed.
const MAX_QUEUED_CONNECTIONS: usize = 1024;

/// How long active calls may take to finish at shutdown. One silent client uses all of this time, during which the member
/// accepts no connection. A lock holder with no other endpoint must be served again within 3.3 s.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes the service of one worker, on its thread, from that thread's handle.
pub(crate) type MakeService<S = Service> = Box<dyn FnOnce(Handle) -> S + Send>;

/// Serves the connections of one worker.
pub(crate) trait Protocol: 'static {
    /// Completes when the connection has ended.
    async fn serve(self: Rc<Self>, wire: Wire, settings: Settings, shutdown: ShutdownSignal) -> Ended;
}

impl Protocol for Service {
    async fn serve(self: Rc<Self>, wire: Wire, settings: Settings, shutdown: ShutdownSignal) -> Ended {
        let connection_state = ConnectionState::for_client(wire.origin().map(|origin| origin.0));
        // This task completes if the connection holds memory that other clients need and makes no progress, which closes
        // the connection. The set aborts the task on drop, and stays empty on a port without a memory budget.
        let mut stalled = JoinSet::new();
        if let Some(memory) = self.memory() {
            stalled.spawn_local(conclave_api::stalled(
                connection_state.backlog().clone(),
                memory.clone(),
                connection_state.origin(),
            ));
        }

        // etcd's Go client keeps its connection whatever errors it gets. Only a GOAWAY makes it dial again.
        let dismissal = Arc::new(Notify::new());
        let shutdown = ShutdownSignal { dismissal: Some(Arc::clone(&dismissal)), ..shutdown };
        let dismissing = OnceCell::new();
        let call = move |request: http::Request<Incoming>| {
            if let Some(api) = &self.api
                && dismissing.get().is_none()
                && is_from_etcd_go_client(request.headers())
            {
                dismissing.get_or_init(|| spawn_dismissal(Rc::clone(api), Arc::clone(&dismissal)));
            }
            Rc::clone(&self).call(request, connection_state.clone())
        };
        tokio::select! {
            biased;
            ended = wire.serve(call, &settings, shutdown) => ended,
            Some(_) = stalled.join_next() => Ok(()),
        }
    }
}

/// Signals `dismissal` once the member cannot serve. Dropping the result cancels that.
fn spawn_dismissal(api: Rc<Api>, dismissal: Arc<Notify>) -> JoinSet<()> {
    let mut task = JoinSet::new();
    task.spawn_local(async move {
        api.until_goaway_is_due().await;
        dismissal.notify_one();
    });
    task
}

/// Starts pools of workers and collects their threads.
pub(crate) struct Threads<'a> {
    node: &'a Node,
    settings: Settings,
    stopping: Receiver<bool>,
    pub(crate) joins: Vec<JoinHandle<()>>,
}

impl<'a> Threads<'a> {
    pub(crate) fn new(node: &'a Node, settings: Settings, stopping: Receiver<bool>) -> Self {
        Self { node, settings, stopping, joins: Vec::new() }
    }

    pub(crate) fn start(
        &mut self,
        name: &str,
        makers: Vec<MakeService<impl Protocol>>,
    ) -> Result<Arc<Workers>, String> {
        let started = Workers::start(name, makers, self.node, self.settings, &self.stopping);
        let (workers, joins) = started.map_err(crate::server::thread_failed)?;
        self.joins.extend(joins);
        Ok(Arc::new(workers))
    }
}

/// A pool of workers with identical services.
pub(crate) struct Workers {
    workers: Vec<Worker>,
}

struct Worker {
    connections: mpsc::Sender<(Wire, ConnectionSlot)>,
    /// The connections that are queued or being served.
    connection_count: Arc<AtomicUsize>,
}

impl Workers {
    /// Starts a thread for each service. They end when the member stops and their connections are done.
    fn start(
        name: &str,
        makers: Vec<MakeService<impl Protocol>>,
        node: &Node,
        settings: Settings,
        stopping: &Receiver<bool>,
    ) -> io::Result<(Self, Vec<JoinHandle<()>>)> {
        let mut workers = Vec::new();
        let mut threads = Vec::new();
        for (number, make_service) in makers.into_iter().enumerate() {
            let (connections, handed_over) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
            let connection_count = Arc::new(AtomicUsize::new(0));
            workers.push(Worker { connections, connection_count: Arc::clone(&connection_count) });

            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            // The handle's task must run on the worker's runtime.
            let handle = {
                let _worker = runtime.enter();
                node.handle()
            };

            let shutdown = ShutdownSignal { stopping: stopping.clone(), draining: handle.draining(), dismissal: None };
            let thread = thread::Builder::new().name(format!("{name}-{number}")).spawn(move || {
                LocalSet::new().block_on(&runtime, async move {
                    tokio::task::spawn_local(crate::server::allocator::release_periodically(handle.clone()));
                    let service = Rc::new(make_service(handle.clone()));
                    serve_connections(handed_over, service, Rc::new(handle), settings, shutdown, connection_count)
                        .await;
                });
            })?;
            threads.push(thread);
        }
        Ok((Self { workers }, threads))
    }

    /// Takes a connection accepted elsewhere, or closes it if the limit is reached.
    pub(crate) fn dispatch_within_limits(&self, wire: Wire, limits: &Arc<ConnectionLimits>) {
        // Without an address, only the limit on the total number of connections applies.
        let client_address = None;
        if let Ok(slot) = limits.take(client_address) {
            self.dispatch(wire, slot);
        }
    }

    /// Passes a connection to the worker with the fewest connections.
    pub(crate) fn dispatch(&self, wire: Wire, slot: ConnectionSlot) {
        let worker = self
            .workers
            .iter()
            .min_by_key(|worker| worker.connection_count.load(Relaxed))
            .expect("there is at least one worker");
        worker.connection_count.fetch_add(1, Relaxed);
        if worker.connections.try_send((wire, slot)).is_err() {
            worker.connection_count.fetch_sub(1, Relaxed);
        }
    }
}

async fn serve_connections(
    mut handed_over: mpsc::Receiver<(Wire, ConnectionSlot)>,
    service: Rc<impl Protocol>,
    handle: Rc<Handle>,
    settings: Settings,
    shutdown: ShutdownSignal,
    connection_count: Arc<AtomicUsize>,
) {
    let mut connections = JoinSet::new();
    let mut stop = shutdown.stopping.clone();
    let serve = |connections: &mut JoinSet<()>, (wire, slot): (Wire, ConnectionSlot)| {
        let service = Rc::clone(&service);
        let handle = Rc::clone(&handle);
        let shutdown = shutdown.for_new_connection();
        let connection_count = Arc::clone(&connection_count);
        connections.spawn_local(async move {
            let _slot = slot;
            let client = wire.unless_monitor(&|| Availability::of(&handle), &shutdown).await;
            if let Some(wire) = client
                && let Err(error) = service.serve(wire, settings, shutdown).await
            {
                // Client and network errors need no action.
                tracing::debug!(%error, "connection ended");
            }
            connection_count.fetch_sub(1, Relaxed);
        });
    };

    loop {
        tokio::select! {
            Some(connection) = handed_over.recv() => serve(&mut connections, connection),
            Some(_) = connections.join_next() => {}
            _ = stop.wait_for(|stopping| *stopping) => break,
        }
    }

    // Close queued connections gracefully too.
    handed_over.close();
    while let Some(connection) = handed_over.recv().await {
        serve(&mut connections, connection);
    }
    let drained =
        tokio::time::timeout(SHUTDOWN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
    if drained.is_err() {
        tracing::warn!(connections = connections.len(), "closing connections whose calls did not end in time");
    }
}
