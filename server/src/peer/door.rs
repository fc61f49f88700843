//! The door: connections are accepted, TLS is taken off them, and it is found out what they speak.
//!
//! Anybody may begin a handshake, and each costs a processor the better part of a millisecond. On the thread that carries
//! heartbeats a flood of them would delay these until another member stands for election. So the door has a thread of its
//! own, and connections come in behind it only when somebody has said that he speaks as a member.
//!
//! Who has not been let in yet is a stranger. There is room for few of them, and no address takes all of it; a member needs
//! it for milliseconds, and comes again if it found none.

use std::{
    io,
    net::IpAddr,
    rc::Rc,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::BytesMut;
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
use crate::{
    places::{Place, Places},
    tls,
};

/// Of [`MAX_STRANGERS`], those from one address: twenty members behind it could start at the same time.
const MAX_OF_ONE: usize = MAX_STRANGERS / 4;

/// How long accepting rests after it failed for want of descriptors or memory: trying again at once would only spin.
const REST: Duration = Duration::from_millis(100);

/// What a pipe to whoever serves HTTP holds each way: as much as a socket's buffer.
const PIPE_BYTES: usize = 64 << 10;

/// A socket, and who takes TLS off its connections, if there is any on them.
pub(super) type Listener = (ListenSocket, Option<Arc<tls::Server>>);

/// A connection that speaks as a member does.
pub(super) struct Arrived {
    pub(super) wire: Wire,
    /// Of one who was not let in yet.
    pub(super) stranger: Place,
}

/// Of another thread: the runtime that is to wake its readers must still be told.
pub(super) enum Wire {
    Plain(std::net::TcpStream),
    /// With what was read already.
    Secure(Box<tls::Stream>, BytesMut),
}

/// Where connections go from the door.
struct Ways {
    members: mpsc::Sender<Arrived>,
    http: Arc<OnceLock<HandOver>>,
}

/// Accepts until the room stops.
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
            Err(error) => tracing::error!(target: "conclave", %error, "cannot listen for members"),
        }
    }
    // An error means that nobody is left who could ask for the end.
    let _ = stopped.wait_for(|stop| *stop).await;
}

async fn accept(listener: Acceptor, tls: Option<Arc<tls::Server>>, ways: Rc<Ways>, strangers: Arc<Places>) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // One too many is closed at once.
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
        // Whoever takes it counts it among their own, and closes it when it is done.
        drop(stranger);
        let (mut ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        hand_over(Inside::Tls(theirs));
        ours.write_all(&first).await?;
        tokio::io::copy_bidirectional(&mut stream, &mut ours).await?;
        Ok(())
    }

    fn arrived(&self, wire: Wire, stranger: Place) {
        // There is room for all strangers that there can be; without a receiver the room is about to end.
        let _ = self.members.try_send(Arrived { wire, stranger });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_address_takes_all_the_room() {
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
