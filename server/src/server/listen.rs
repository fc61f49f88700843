//! Accepts connections within the limits and passes them to workers.

use std::{
    future::Future,
    io,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use conclave_net::{connection_limits::ConnectionLimits, tls};
use conclave_state::memory::{Backlog, Budget};
use tokio::{sync::watch::Receiver, task::JoinSet};

use super::{
    connection::{Settings, ShutdownSignal, Wire},
    socket::{BACKLOG, Schemes, Socket, Stream},
    worker::{DRAIN, Workers},
};
use crate::transport::{Body, Incoming};

/// Connection limit for metrics and peer HTTP. Scrapers, probes and members are few.
const OTHER_CONNECTIONS: usize = 1024;

/// Pause after `accept` runs out of descriptors or memory, to avoid spinning.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Returns the limits for non-client connections. One address may use half.
pub(super) fn non_client_limits() -> Arc<ConnectionLimits> {
    ConnectionLimits::new(OTHER_CONNECTIONS, OTHER_CONNECTIONS / 2)
}

/// Returns the key for per-address limits. IPv6 uses the /64 network, which one host may own (RFC 4291, 2.5.1).
pub(super) fn address_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// A socket and its optional TLS acceptor.
pub(super) struct Listener {
    pub(super) socket: Socket,
    pub(super) tls: Option<Arc<tls::Server>>,
    /// The address is listed both with and without TLS.
    pub(super) tls_optional: bool,
}

impl Listener {
    /// Pairs each socket that serves TLS with the acceptor.
    pub(super) fn all(sockets: Vec<(Socket, Schemes)>, tls: &Option<Arc<tls::Server>>) -> Vec<Self> {
        let one = |(socket, schemes)| Self {
            socket,
            tls: tls.clone().filter(|_| schemes != Schemes::Plain),
            tls_optional: schemes == Schemes::Both,
        };
        sockets.into_iter().map(one).collect()
    }

    /// Pairs an accepted stream with this listener's TLS mode.
    pub(super) fn wire(&self, stream: Stream) -> Wire {
        match &self.tls {
            None => Wire::Plain(stream),
            Some(tls) if self.tls_optional => Wire::Either(stream, Arc::clone(tls)),
            Some(tls) => Wire::Tls(stream, Arc::clone(tls)),
        }
    }
}

/// Accepts until `closing` is set. Connections over the limit are closed immediately, so that their clients notice.
pub(super) async fn accept(
    listener: Listener,
    workers: Arc<Workers>,
    limits: Arc<ConnectionLimits>,
    mut closing: Receiver<bool>,
) -> io::Result<()> {
    let socket = listener.socket.accepting()?;
    let mut refusing = None;
    let mut grant = |stream, from: Option<IpAddr>| match limits.take(from.map(address_key)) {
        Ok(slot) => {
            refusing = None;
            workers.dispatch(listener.wire(stream), slot);
        }
        Err(full) => {
            // Log only the first of consecutive rejections.
            if refusing.replace(full) != Some(full) {
                tracing::warn!(from = from.map(tracing::field::display), "refusing connections: {full}");
            }
        }
    };
    loop {
        let accepted = tokio::select! {
            accepted = socket.accept() => accepted,
            _ = closing.wait_for(|closing| *closing) => break,
        };
        match accepted {
            Ok((stream, from)) => grant(stream, from),
            // The client disconnected before it was accepted.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(error = %error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    // Closing the socket would reset queued connections, leaving their clients unsure whether the first call ran.
    // Accept them and close them gracefully.
    for _ in 0..BACKLOG {
        let Ok((stream, from)) = listener.socket.accept_waiting() else { break };
        grant(stream, from);
    }
    Ok(())
}

/// Accepts and serves on this thread until `stop` is set. `response` creates each connection's request handler.
///
/// With `memory`, requests carry the connection's `Origin` and [`Backlog`], and a connection that stalls is closed.
pub(super) async fn serve_on_this_thread<F, R>(
    listener: Listener,
    settings: Settings,
    limits: Arc<ConnectionLimits>,
    memory: Option<Budget>,
    mut stop: Receiver<bool>,
    response: impl Fn() -> F,
) where
    F: Fn(http::Request<Incoming>) -> R + Unpin + 'static,
    R: Future<Output = http::Response<Body>> + 'static,
{
    let Ok(socket) = listener.socket.accepting() else { return };
    let (mut connections, shutdown) = (JoinSet::new(), ShutdownSignal::only(stop.clone()));
    loop {
        let accepted = tokio::select! {
            // After the stop, new connections belong to the socket's next user.
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => continue,
            accepted = socket.accept() => accepted,
        };
        let Ok((stream, from)) = accepted else {
            // Running out of descriptors is transient.
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let Ok(slot) = limits.take(from.map(address_key)) else { continue };
        let (wire, response, shutdown) = (listener.wire(stream), response(), shutdown.clone());
        let memory = memory.clone();
        connections.spawn_local(async move {
            let (_slot, backlog) = (slot, Backlog::default());
            let details = memory.as_ref().map(|_| (wire.origin(), backlog.clone()));
            let call = move |mut request: http::Request<Incoming>| {
                if let Some((origin, backlog)) = &details {
                    request.extensions_mut().insert(backlog.clone());
                    if let Some(origin) = origin {
                        request.extensions_mut().insert(*origin);
                    }
                }
                response(request)
            };
            let origin = wire.origin().map(|origin| origin.0);
            let stalled = async move {
                match memory {
                    Some(memory) => conclave_api::stalled(backlog, memory, origin).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Client connection errors need no action.
                _ = wire.serve(call, settings, shutdown) => {}
                () = stalled => {}
            }
        });
    }
    let _ = tokio::time::timeout(DRAIN, async { while connections.join_next().await.is_some() {} }).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use conclave_net::connection_limits::Full;

    #[test]
    fn connections_are_limited_per_address_and_in_total() {
        let limits = ConnectionLimits::new(3, 2);
        let take = |from: &str| limits.take(Some(address_key(from.parse().unwrap())));
        let held = [take("10.0.0.1").unwrap(), take("::ffff:10.0.0.1").unwrap()];
        assert_eq!(take("10.0.0.1").err(), Some(Full::Address));
        let other = take("2001:db8::1").unwrap();
        assert_eq!(take("10.0.0.2").err(), Some(Full::Total));
        drop(held);
        let same_network = take("2001:db8::ffff:1").unwrap();
        assert_eq!(take("2001:db8::2").err(), Some(Full::Address));
        drop((other, same_network));
        let inside = [(); 3].map(|()| limits.take(None).unwrap());
        assert_eq!(limits.take(None).err(), Some(Full::Total));
        drop(inside);
        assert!(limits.are_free(), "nothing is remembered");
    }
}
