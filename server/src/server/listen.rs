//! Accepts connections within the limits and passes them to workers.

use std::{
    future::Future,
    io,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use conclave_net::{connection_limits::Places, tls};
use tokio::{sync::watch::Receiver, task::JoinSet};

use super::{
    connection::{Ending, Settings, Wire},
    socket::{BACKLOG, Socket, Stream},
    worker::{DRAIN, Workers},
};
use crate::transport::{Body, Incoming};

/// Connection limit for metrics and peer HTTP. Scrapers, probes and members are few.
const OTHER_CONNECTIONS: usize = 1024;

/// Pause after `accept` runs out of descriptors or memory, to avoid spinning.
const REST: Duration = Duration::from_millis(100);

/// Returns the limits for non-client connections. One address may use half.
pub(super) fn places_of_others() -> Arc<Places> {
    Places::new(OTHER_CONNECTIONS, OTHER_CONNECTIONS / 2)
}

/// Returns the key for per-address limits. IPv6 uses the /64 network, which one host may own (RFC 4291, 2.5.1).
pub(super) fn household(address: IpAddr) -> IpAddr {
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
    /// Returns another handle to the same socket.
    pub(super) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { socket: self.socket.try_clone()?, tls: self.tls.clone(), tls_optional: self.tls_optional })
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
    places: Arc<Places>,
    mut closing: Receiver<bool>,
) -> io::Result<()> {
    let socket = listener.socket.accepting()?;
    let mut refusing = None;
    let mut let_in = |stream, from: Option<IpAddr>| match places.take(from.map(household)) {
        Ok(place) => {
            refusing = None;
            workers.hand_over(listener.wire(stream), place);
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
            Ok((stream, from)) => let_in(stream, from),
            // The client disconnected before it was accepted.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(error = %error, "cannot accept a connection");
                tokio::time::sleep(REST).await;
            }
        }
    }
    // Closing the socket would reset queued connections, leaving their clients unsure whether the first call ran.
    // Accept them and close them gracefully.
    for _ in 0..BACKLOG {
        let Ok((stream, from)) = listener.socket.accept_waiting() else { break };
        let_in(stream, from);
    }
    Ok(())
}

/// Accepts and serves on this thread until `over` is set. `answer` creates each connection's request handler.
pub(super) async fn serve_here<F, R>(
    listener: Listener,
    settings: Settings,
    places: Arc<Places>,
    mut over: Receiver<bool>,
    answer: impl Fn() -> F,
) where
    F: Fn(http::Request<Incoming>) -> R + Unpin + 'static,
    R: Future<Output = http::Response<Body>> + 'static,
{
    let Ok(socket) = listener.socket.accepting() else { return };
    let (mut connections, ending) = (JoinSet::new(), Ending::only(over.clone()));
    loop {
        let accepted = tokio::select! {
            accepted = socket.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            _ = over.wait_for(|over| *over) => break,
        };
        let Ok((stream, from)) = accepted else {
            // Running out of descriptors is transient.
            tokio::time::sleep(REST).await;
            continue;
        };
        let Ok(place) = places.take(from.map(household)) else { continue };
        let (wire, answer, ending) = (listener.wire(stream), answer(), ending.clone());
        connections.spawn_local(async move {
            let _place = place;
            // Client connection errors need no action.
            let _ = wire.serve(answer, settings, ending).await;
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
        let places = Places::new(3, 2);
        let take = |from: &str| places.take(Some(household(from.parse().unwrap())));
        let held = [take("10.0.0.1").unwrap(), take("::ffff:10.0.0.1").unwrap()];
        assert_eq!(take("10.0.0.1").err(), Some(Full::Address));
        let other = take("2001:db8::1").unwrap();
        assert_eq!(take("10.0.0.2").err(), Some(Full::InAll));
        drop(held);
        let same_network = take("2001:db8::ffff:1").unwrap();
        assert_eq!(take("2001:db8::2").err(), Some(Full::Address));
        drop((other, same_network));
        let inside = [(); 3].map(|()| places.take(None).unwrap());
        assert_eq!(places.take(None).err(), Some(Full::InAll));
        drop(inside);
        assert!(places.are_free(), "nothing is remembered");
    }
}
