//! The peer listener. Accepts connections, terminates TLS and detects the protocol.
//!
//! Any host can start a TLS handshake, which costs almost a millisecond of CPU. A flood of them on the thread that
//! sends heartbeats would trigger an election. The listener therefore has its own thread, and passes a connection to
//! the peer thread only once it starts the peer protocol.
//!
//! A connection is *admitted* once the peer handshake has accepted its sender. Until then it holds a *slot*, and slots
//! are limited in total and per address. A member needs a slot only for milliseconds, and retries if none is free.

use std::{
    io,
    net::IpAddr,
    rc::Rc,
    sync::{Arc, OnceLock},
};

use bytes::BytesMut;
use conclave_net::{
    connection_limits::{ConnectionLimits, ConnectionSlot},
    tls,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, watch},
    time::timeout,
};

use super::{
    MAX_UNAUTHENTICATED, socket,
    start::{HELLO_TIMEOUT, HttpConnection, HttpHandler},
    wire::{MAGIC, WireError},
};
use crate::listener::{Accepted, ListenSocket, Listener, PortKind};

/// One address's share of [`MAX_UNAUTHENTICATED`]. Enough for twenty members starting at once.
const MAX_PER_ADDRESS: usize = MAX_UNAUTHENTICATED / 4;

/// Capacity of the pipe to the HTTP server in each direction, similar to a socket buffer.
const PIPE_BYTES: usize = 64 << 10;

/// A socket and its optional TLS acceptor.
pub(super) type PeerPort = (ListenSocket, Option<Arc<tls::Server>>);

/// A connection that uses the peer protocol.
pub(super) struct PeerConnection {
    pub(super) wire: Wire,
    /// The connection's slot until it is admitted.
    pub(super) slot: ConnectionSlot,
}

/// A stream from another thread. It must be registered with the receiving runtime.
pub(super) enum Wire {
    Plain(std::net::TcpStream),
    /// Includes the bytes already read.
    Secure(Box<tls::Stream>, BytesMut),
}

/// The destinations for accepted connections.
struct Routes {
    peer_thread: mpsc::Sender<PeerConnection>,
    /// Until the handler is set, HTTP connections are closed.
    http: Arc<OnceLock<HttpHandler>>,
}

/// Accepts connections until shutdown.
pub(super) async fn run(
    listeners: Vec<PeerPort>,
    peer_thread: mpsc::Sender<PeerConnection>,
    http: Arc<OnceLock<HttpHandler>>,
    mut stopped: watch::Receiver<bool>,
) {
    let routes = Rc::new(Routes { peer_thread, http });
    let unauthenticated = ConnectionLimits::new(MAX_UNAUTHENTICATED, MAX_PER_ADDRESS);
    for (listener, tls) in listeners {
        match Listener::new(listener, PortKind::Peer, Arc::clone(&unauthenticated)) {
            Ok(listener) => {
                tokio::task::spawn_local(accept(listener, tls, Rc::clone(&routes)));
            }
            Err(error) => tracing::error!(target: "conclave", %error, "cannot listen for peers"),
        }
    }
    // An error means that all senders were dropped.
    let _ = stopped.wait_for(|stop| *stop).await;
}

async fn accept(mut listener: Listener, tls: Option<Arc<tls::Server>>, routes: Rc<Routes>) {
    loop {
        let Accepted { stream, from, slot } = listener.accept().await;
        let from = from.map(|from| from.ip().to_canonical());
        let routes = Rc::clone(&routes);
        let tls = tls.clone();
        tokio::task::spawn_local(async move {
            let result = match (socket::register(stream), tls) {
                (Ok(stream), None) => routes.route(stream, slot).await,
                (Ok(stream), Some(tls)) => routes.route_tls(stream, from, &tls, slot).await,
                (Err(error), _) => Err(error.into()),
            };
            if let Err(error) = result {
                tracing::debug!(target: "conclave", ?from, %error, "a connection on the peer port ended");
            }
        });
    }
}

impl Routes {
    /// Routes a plaintext connection by its first byte: the peer protocol starts with [`MAGIC`], and the rest is HTTP.
    async fn route(&self, stream: TcpStream, slot: ConnectionSlot) -> Result<(), WireError> {
        let mut first = [0];
        let bytes_read = timeout(HELLO_TIMEOUT, stream.peek(&mut first)).await.map_err(|_| WireError::TimedOut)??;
        if bytes_read == 0 {
            return Err(WireError::Closed);
        }
        if first[0] == MAGIC[0] {
            self.send_to_peer_thread(Wire::Plain(stream.into_std()?), slot);
        } else if let Some(hand_over) = self.http.get() {
            hand_over(HttpConnection::Plain(stream.into_std()?));
        }
        Ok(())
    }

    /// Like [`Self::route`], after a TLS handshake. For HTTP, this task stays and relays the decrypted bytes.
    async fn route_tls(
        &self,
        stream: TcpStream,
        from: Option<IpAddr>,
        tls: &tls::Server,
        slot: ConnectionSlot,
    ) -> Result<(), WireError> {
        let rejected = |rejected| WireError::Io(io::Error::other(rejected));
        let (mut stream, _) = tls.accept(stream, from).await.map_err(rejected)?;
        let mut first = BytesMut::with_capacity(512);
        let bytes_read =
            timeout(HELLO_TIMEOUT, stream.read_buf(&mut first)).await.map_err(|_| WireError::TimedOut)??;
        if bytes_read == 0 {
            return Err(WireError::Closed);
        }
        if first[0] == MAGIC[0] {
            self.send_to_peer_thread(Wire::Secure(Box::new(stream), first), slot);
            return Ok(());
        }

        let Some(hand_over) = self.http.get() else { return Ok(()) };
        // The HTTP server counts the connection against its own limit and closes it.
        drop(slot);
        let (mut ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        hand_over(HttpConnection::Tls(theirs));
        ours.write_all(&first).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut ours).await?;
        Ok(())
    }

    fn send_to_peer_thread(&self, wire: Wire, slot: ConnectionSlot) {
        // The channel holds all possible unadmitted connections, so this fails only at shutdown.
        let _ = self.peer_thread.try_send(PeerConnection { wire, slot });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_handshake_slots() {
        let unauthenticated = ConnectionLimits::new(MAX_UNAUTHENTICATED, MAX_PER_ADDRESS);
        let from = |last| IpAddr::from([10, 0, 0, last]);
        let mut held = Vec::new();
        for last in 1..=6 {
            held.extend((0..MAX_UNAUTHENTICATED).map_while(|_| unauthenticated.take(Some(from(last))).ok()));
            assert_eq!(held.len(), MAX_UNAUTHENTICATED.min(usize::from(last) * MAX_PER_ADDRESS));
        }
        held.truncate(MAX_PER_ADDRESS - 1);
        assert!(unauthenticated.take(Some(from(1))).is_ok() && unauthenticated.take(Some(from(7))).is_ok());
        held.clear();
        assert!(unauthenticated.are_free(), "nothing is remembered");
    }
}
