//! The peer listener. Accepts connections, terminates TLS and detects the protocol.
//!
//! Any host can start a TLS handshake, which costs almost a millisecond of CPU. A flood of them on the thread that
//! sends heartbeats would trigger an election. The listener therefore has its own thread, and passes a connection to
//! the peer thread only once it starts the peer protocol.
//!
//! Connections that are not yet admitted are limited in total and per address. A member needs a slot only for
//! milliseconds, and retries if none is free.

use std::{
    io,
    net::IpAddr,
    rc::Rc,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::BytesMut;
use conclave_net::{
    connection_limits::{Place, Places},
    tls,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, watch},
    time::timeout,
};

use super::{
    MAX_STRANGERS,
    socket::{Acceptor, ListenSocket},
    start::{HELLO_TIMEOUT, HandOver, Inside},
    wire::{MAGIC, WireError},
};

/// One address's share of [`MAX_STRANGERS`]. Enough for twenty members starting at once.
const MAX_OF_ONE: usize = MAX_STRANGERS / 4;

/// Pause after `accept` runs out of descriptors or memory, to avoid spinning.
const REST: Duration = Duration::from_millis(100);

/// Capacity of the pipe to the HTTP server in each direction, similar to a socket buffer.
const PIPE_BYTES: usize = 64 << 10;

/// A socket and its optional TLS acceptor.
pub(super) type Listener = (ListenSocket, Option<Arc<tls::Server>>);

/// A connection that uses the peer protocol.
pub(super) struct Arrived {
    pub(super) wire: Wire,
    /// The connection's slot until it is admitted.
    pub(super) stranger: Place,
}

/// A stream from another thread. It must be registered with the receiving runtime.
pub(super) enum Wire {
    Plain(std::net::TcpStream),
    /// Includes the bytes already read.
    Secure(Box<tls::Stream>, BytesMut),
}

/// The destinations for accepted connections.
struct Ways {
    members: mpsc::Sender<Arrived>,
    http: Arc<OnceLock<HandOver>>,
}

/// Accepts connections until shutdown.
pub(super) async fn open(
    listeners: Vec<Listener>,
    members: mpsc::Sender<Arrived>,
    http: Arc<OnceLock<HandOver>>,
    mut stopped: watch::Receiver<bool>,
) {
    let (ways, strangers) = (Rc::new(Ways { members, http }), Places::new(MAX_STRANGERS, MAX_OF_ONE));
    for (listener, tls) in listeners {
        match Acceptor::new(listener) {
            Ok(listener) => {
                tokio::task::spawn_local(accept(listener, tls, Rc::clone(&ways), Arc::clone(&strangers)));
            }
            Err(error) => tracing::error!(target: "conclave", %error, "cannot listen for peers"),
        }
    }
    // An error means that all senders were dropped.
    let _ = stopped.wait_for(|stop| *stop).await;
}

async fn accept(listener: Acceptor, tls: Option<Arc<tls::Server>>, ways: Rc<Ways>, strangers: Arc<Places>) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // Close connections over the limit immediately.
                let Ok(stranger) = strangers.take(from) else { continue };
                let (ways, tls) = (Rc::clone(&ways), tls.clone());
                tokio::task::spawn_local(async move {
                    let met = match tls {
                        None => ways.meet(stream, stranger).await,
                        Some(tls) => ways.meet_securely(stream, from, &tls, stranger).await,
                    };
                    if let Err(error) = met {
                        tracing::debug!(target: "conclave", ?from, %error, "a connection on the peer port ended");
                    }
                });
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(target: "conclave", %error, "cannot accept a connection");
                tokio::time::sleep(REST).await;
            }
        }
    }
}

impl Ways {
    async fn meet(&self, stream: TcpStream, stranger: Place) -> Result<(), WireError> {
        let mut first = [0];
        let seen = timeout(HELLO_TIMEOUT, stream.peek(&mut first)).await.map_err(|_| WireError::Silence)??;
        if seen == 0 {
            return Err(WireError::Closed);
        }
        if first[0] == MAGIC[0] {
            self.arrived(Wire::Plain(stream.into_std()?), stranger);
        } else if let Some(hand_over) = self.http.get() {
            hand_over(Inside::Plain(stream.into_std()?));
        }
        Ok(())
    }

    async fn meet_securely(
        &self,
        stream: TcpStream,
        from: Option<IpAddr>,
        tls: &tls::Server,
        stranger: Place,
    ) -> Result<(), WireError> {
        let refused = |refused| WireError::Io(io::Error::other(refused));
        let (mut stream, _) = tls.accept(stream, from).await.map_err(refused)?;
        let mut first = BytesMut::with_capacity(512);
        let seen = timeout(HELLO_TIMEOUT, stream.read_buf(&mut first)).await.map_err(|_| WireError::Silence)??;
        if seen == 0 {
            return Err(WireError::Closed);
        }
        if first[0] == MAGIC[0] {
            self.arrived(Wire::Secure(Box::new(stream), first), stranger);
            return Ok(());
        }
        let Some(hand_over) = self.http.get() else { return Ok(()) };
        // The HTTP server counts the connection against its own limit and closes it.
        drop(stranger);
        let (mut ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        hand_over(Inside::Tls(theirs));
        ours.write_all(&first).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut ours).await?;
        Ok(())
    }

    fn arrived(&self, wire: Wire, stranger: Place) {
        // The channel holds all possible unadmitted connections, so this fails only at shutdown.
        let _ = self.members.try_send(Arrived { wire, stranger });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_handshake_slots() {
        let strangers = Places::new(MAX_STRANGERS, MAX_OF_ONE);
        let from = |last| IpAddr::from([10, 0, 0, last]);
        let mut held = Vec::new();
        for last in 1..=6 {
            held.extend((0..MAX_STRANGERS).map_while(|_| strangers.take(Some(from(last))).ok()));
            assert_eq!(held.len(), MAX_STRANGERS.min(usize::from(last) * MAX_OF_ONE));
        }
        held.truncate(MAX_OF_ONE - 1);
        assert!(strangers.take(Some(from(1))).is_ok() && strangers.take(Some(from(7))).is_ok());
        held.clear();
        assert!(strangers.are_free(), "nothing is remembered");
    }
}
