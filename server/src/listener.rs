//! The accept loop behind every TCP and Unix port: clients, peers, metrics, the front ends and the proxies.
//!
//! A connection is returned only with a slot of the port's [`ConnectionLimits`]. One over the limit is closed at once,
//! so that its client notices. TLS and the protocol are left to the caller, which may run them on another thread.

use std::{
    fs, io,
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    os::{
        fd::{AsRawFd, RawFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use conclave_net::connection_limits::{ConnectionLimits, ConnectionSlot, Full};
use rustix::net::{RecvFlags, recv};
use tokio::io::{Interest, unix::AsyncFd};

/// The listen backlog. Go uses `net.core.somaxconn`, which is 4096 on Linux and also caps this value.
pub(crate) const BACKLOG: i32 = 4096;

/// Pause after a socket runs out of descriptors or memory, to avoid spinning.
pub(crate) const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// A bound, non-blocking socket that belongs to no runtime.
pub enum ListenSocket {
    Tcp(TcpListener),
    /// Holds its file if that is to be removed with the last handle.
    Unix(UnixListener, Option<Arc<SocketFile>>),
}

/// A Unix socket's file, removed on drop.
pub struct SocketFile(pub(crate) PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The file may already be gone.
        let _ = fs::remove_file(&self.0);
    }
}

impl ListenSocket {
    /// Returns another handle to the same socket.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(socket) => Self::Tcp(socket.try_clone()?),
            Self::Unix(socket, file) => Self::Unix(socket.try_clone()?, file.clone()),
        })
    }

    /// Returns a queued connection and, for TCP, its source. Fails with `WouldBlock` if there is none.
    fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Self::Tcp(socket) => {
                let (stream, from) = socket.accept()?;
                stream.set_nonblocking(true)?;
                Ok((Stream::Tcp(stream), Some(from)))
            }
            Self::Unix(socket, _) => {
                let (stream, _) = socket.accept()?;
                stream.set_nonblocking(true)?;
                Ok((Stream::Unix(stream), None))
            }
        }
    }
}

impl AsRawFd for ListenSocket {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Self::Tcp(socket) => socket.as_raw_fd(),
            Self::Unix(socket, _) => socket.as_raw_fd(),
        }
    }
}

/// A connection that belongs to no runtime yet.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Stream {
    /// Waits for the first byte, without consuming it, and reports whether it starts a TLS handshake.
    pub(crate) async fn detect_tls(self) -> io::Result<(Self, bool)> {
        const HANDSHAKE_RECORD: u8 = 0x16;
        let mut first = [0];
        let stream = match self {
            Self::Tcp(stream) => {
                let stream = tokio::net::TcpStream::from_std(stream)?;
                stream.peek(&mut first).await?;
                Self::Tcp(stream.into_std()?)
            }
            Self::Unix(stream) => {
                let stream = tokio::net::UnixStream::from_std(stream)?;
                stream.async_io(Interest::READABLE, || Ok(recv(&stream, &mut first[..], RecvFlags::PEEK)?)).await?;
                Self::Unix(stream.into_std()?)
            }
        };
        Ok((stream, first == [HANDSHAKE_RECORD]))
    }
}

/// Who connects to a port, where that changes how its limits are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortKind {
    /// etcd's or ZooKeeper's clients. Refusals are logged with the flags that set the limits.
    Client,
    /// Other members. They often share an IPv6 network, so each address counts on its own.
    Peer,
    Other,
}

/// A connection within the limits.
pub(crate) struct Accepted {
    pub(crate) stream: Stream,
    /// `None` for a Unix socket.
    pub(crate) from: Option<SocketAddr>,
    pub(crate) slot: ConnectionSlot,
}

/// Accepts the connections of one socket.
pub(crate) struct Listener {
    socket: AsyncFd<ListenSocket>,
    kind: PortKind,
    limits: Arc<ConnectionLimits>,
    /// The limit that refused the previous connection. Only the first of consecutive refusals is logged.
    last_refusal: Option<Full>,
}

impl Listener {
    /// Registers the socket with the current runtime.
    #[allow(
        deprecated,
        reason = "it is sound for a type that owns its descriptor, and its successor is not a safe function"
    )]
    pub(crate) fn new(socket: ListenSocket, kind: PortKind, limits: Arc<ConnectionLimits>) -> io::Result<Self> {
        Ok(Self { socket: AsyncFd::with_interest(socket, Interest::READABLE)?, kind, limits, last_refusal: None })
    }

    /// Waits for the next connection. Dropping the future loses none.
    pub(crate) async fn accept(&mut self) -> Accepted {
        loop {
            let result = self.socket.async_io(Interest::READABLE, ListenSocket::accept).await;
            match result {
                Ok((stream, from)) => {
                    if let Some(accepted) = self.admit(stream, from) {
                        return accepted;
                    }
                }
                // The client disconnected before it was accepted.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ERROR_BACKOFF).await;
                }
            }
        }
    }

    /// Passes the queued connections to `serve`, and stops listening. Closing the socket would reset them, leaving
    /// their clients unsure whether the first call ran.
    pub(crate) fn drain(mut self, mut serve: impl FnMut(Accepted)) {
        for _ in 0..BACKLOG {
            let Ok((stream, from)) = self.socket.get_ref().accept() else { break };
            if let Some(accepted) = self.admit(stream, from) {
                serve(accepted);
            }
        }
    }

    fn admit(&mut self, stream: Stream, from: Option<SocketAddr>) -> Option<Accepted> {
        let address = from.map(|from| from.ip().to_canonical());
        let key = if self.kind == PortKind::Peer { address } else { address.map(address_key) };
        match self.limits.take(key) {
            Ok(slot) => {
                self.last_refusal = None;
                Some(Accepted { stream, from, slot })
            }
            Err(full) => {
                if self.kind == PortKind::Client && self.last_refusal != Some(full) {
                    tracing::warn!(from = address.map(tracing::field::display), "refusing connections: {full}");
                }
                self.last_refusal = Some(full);
                None
            }
        }
    }
}

/// Returns the key for per-address limits. IPv6 uses the /64 network, which one host may own (RFC 4291, 2.5.1).
fn address_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[tokio::test]
    async fn draining_serves_queued_connections_within_the_limit() {
        use std::io::Read;

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let socket = UnixListener::bind(&path).unwrap();
        socket.set_nonblocking(true).unwrap();
        let limits = ConnectionLimits::new(2, 2);
        let mut listener =
            Listener::new(ListenSocket::Unix(socket, None), PortKind::Client, Arc::clone(&limits)).unwrap();
        let mut clients = [(); 3].map(|()| UnixStream::connect(&path).unwrap());

        let mut served = vec![listener.accept().await];
        listener.drain(|accepted| served.push(accepted));
        assert_eq!(served.len(), 2);
        assert_eq!(clients[2].read(&mut [0]).unwrap(), 0, "the third connection is closed, not reset");

        drop(served);
        assert!(limits.are_free());
    }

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
