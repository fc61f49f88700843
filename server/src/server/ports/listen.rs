//! Serves a port's connections, on the workers or on the accepting thread.
//!
//! - [`accept`] only accepts, and passes each connection to a pool of worker threads. A running member uses it for its
//!   etcd, ZooKeeper and metrics ports.
//! - [`serve_on_this_thread`] also serves the connections. The Consul and xDS front ends use it, as do the gRPC proxy
//!   and a member that is still starting.

use std::{future::Future, io, rc::Rc, sync::Arc};

use conclave_net::{connection_limits::ConnectionLimits, tls};
use conclave_node::handle::Handle;
use conclave_state::memory::{Backlog, Budget};
use send_wrapper::SendWrapper;
use tokio::{sync::watch::Receiver, task::JoinSet};

use super::{
    socket::Schemes,
    worker::{SHUTDOWN_TIMEOUT, Workers},
};
use crate::{
    availability::Availability,
    http::Starting,
    listener::{Accepted, ListenSocket, Listener, PortKind, Stream},
    proxy::Clients,
    server::connection::{Handler, Settings, Wire, shutdown::ShutdownSignal},
    transport::{Body, Incoming},
};

/// Connection limit for metrics and peer HTTP. Scrapers, probes and members are few.
const OTHER_CONNECTIONS: usize = 1024;

/// Returns the limits for non-client connections. One address may use half.
pub(crate) fn non_client_limits() -> Arc<ConnectionLimits> {
    ConnectionLimits::new(OTHER_CONNECTIONS, OTHER_CONNECTIONS / 2)
}

/// A socket and its optional TLS acceptor.
pub(crate) struct Port {
    pub(crate) socket: ListenSocket,
    pub(crate) tls: Option<Arc<tls::Server>>,
    /// The address is listed both with and without TLS.
    pub(crate) tls_optional: bool,
}

impl Port {
    /// Pairs each socket that serves TLS with the acceptor.
    pub(crate) fn all(sockets: Vec<(ListenSocket, Schemes)>, tls: &Option<Arc<tls::Server>>) -> Vec<Self> {
        let port = |(socket, schemes)| Self {
            socket,
            tls: if schemes == Schemes::Plain { None } else { tls.clone() },
            tls_optional: schemes == Schemes::Both,
        };
        sockets.into_iter().map(port).collect()
    }

    fn listen(&self, kind: PortKind, limits: Arc<ConnectionLimits>) -> io::Result<Listener> {
        Listener::new(self.socket.try_clone()?, kind, limits)
    }

    /// Pairs an accepted stream with this port's TLS mode.
    pub(crate) fn wire(&self, stream: Stream) -> Wire {
        match &self.tls {
            None => Wire::Plain(stream),
            Some(tls) if self.tls_optional => Wire::Either(stream, Arc::clone(tls)),
            Some(tls) => Wire::Tls(stream, Arc::clone(tls)),
        }
    }
}

/// Passes connections to the workers until `closing` is set.
pub(crate) async fn accept(
    port: Port,
    workers: Arc<Workers>,
    limits: Arc<ConnectionLimits>,
    mut closing: Receiver<bool>,
) -> io::Result<()> {
    let mut listener = port.listen(PortKind::Client, limits)?;
    let dispatch = |accepted: Accepted| {
        workers.dispatch(port.wire(accepted.stream), accepted.slot);
    };
    loop {
        tokio::select! {
            accepted = listener.accept() => dispatch(accepted),
            _ = closing.wait_for(|closing| *closing) => break,
        }
    }
    // Serve the connections that the kernel has already queued. Closing the socket would reset them.
    listener.drain(dispatch);
    Ok(())
}

/// The user of [`serve_on_this_thread`], where that changes how connections are treated.
pub(crate) enum PortOwner {
    /// A front end of a running member. A connection is closed if it *stalls*: it makes no progress while it holds
    /// memory that other clients need. Each request carries the client's address (`Origin`) and the connection's
    /// [`Backlog`], which tracks that memory and progress.
    FrontEnd(Handle, Budget),
    /// A client port of a member that has not started.
    Starting(Receiver<Starting>),
    /// The gRPC proxy, which also closes stalled connections. Each request carries its `Client`.
    Proxy(Rc<Clients>),
    Other,
}

impl PortOwner {
    /// Serves one connection. Its errors need no action.
    async fn serve(&self, wire: Wire, handler: Handler<'_>, settings: &Settings, shutdown: ShutdownSignal) {
        match self {
            Self::FrontEnd(handle, memory) => {
                let Some(wire) = wire.unless_monitor(&|| Availability::of(handle), &shutdown).await else { return };
                let backlog = Backlog::default();
                let origin = wire.origin();
                let call = |mut request: http::Request<Incoming>| {
                    request.extensions_mut().insert(backlog.clone());
                    if let Some(origin) = origin {
                        request.extensions_mut().insert(origin);
                    }
                    handler(request)
                };
                tokio::select! {
                    _ = wire.serve(call, settings, shutdown) => {}
                    () = conclave_api::stalled(backlog.clone(), memory.clone(), origin.map(|origin| origin.0)) => {}
                }
            }
            Self::Starting(state) => {
                let Some(wire) = wire.unless_monitor(&|| Availability::Starting, &shutdown).await else { return };
                let reason = state.borrow().reason();
                let _ = Box::pin(wire.serve_only_http1(handler, &reason, settings, shutdown)).await;
            }
            Self::Proxy(clients) => {
                let client = clients.add(wire.origin().map(|origin| origin.0));
                let call = |mut request: http::Request<Incoming>| {
                    request.extensions_mut().insert(SendWrapper::new(Rc::clone(&client)));
                    handler(request)
                };
                tokio::select! {
                    _ = wire.serve(call, settings, shutdown) => {}
                    () = client.stalled() => {}
                }
            }
            Self::Other => drop(wire.serve(handler, settings, shutdown).await),
        }
    }
}

/// Accepts and serves on this thread until `stop` is set. `make_handler` creates each connection's request handler.
pub(crate) async fn serve_on_this_thread<F, R>(
    port: Port,
    settings: Settings,
    limits: Arc<ConnectionLimits>,
    owner: PortOwner,
    mut stop: Receiver<bool>,
    make_handler: impl Fn() -> F,
) where
    F: Fn(http::Request<Incoming>) -> R + Unpin + 'static,
    R: Future<Output = http::Response<Body>> + 'static,
{
    let Ok(mut listener) = port.listen(PortKind::Other, limits) else { return };
    let owner = Rc::new(owner);
    let mut connections = JoinSet::new();
    let shutdown = ShutdownSignal::only(stop.clone());
    loop {
        let Accepted { stream, slot, .. } = tokio::select! {
            // After the stop, new connections belong to the socket's next user, such as the workers after start-up.
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };

        let wire = port.wire(stream);
        let handler = make_handler();
        let shutdown = shutdown.clone();
        let owner = Rc::clone(&owner);
        connections.spawn_local(async move {
            // The connection counts against `limits` until its slot is dropped.
            let _slot = slot;
            owner.serve(wire, &|request| Box::pin(handler(request)), &settings, shutdown).await;
        });
    }

    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
}
