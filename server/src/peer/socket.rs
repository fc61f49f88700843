//! Peer connections over TCP and Unix sockets.
//!
//! A connected socket of either family is held as a `TcpStream`. Reading, writing, peeking and shutting down are the same system
//! calls for both, so everything that depends on the family (addresses and TCP options) stays in this file.

use std::{io, net::IpAddr, os::fd::OwnedFd, time::Duration};

use conclave_net::url::Endpoint;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::dial::reach;

/// Detects dead idle connections even while this process is suspended. Pings detect the rest.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// A bound, non-blocking peer listener.
pub enum ListenSocket {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener),
}

impl ListenSocket {
    /// # Errors
    /// If the descriptor cannot be duplicated.
    pub fn try_clone(&self) -> io::Result<Self> {
        match self {
            Self::Tcp(socket) => socket.try_clone().map(Self::Tcp),
            Self::Unix(socket) => socket.try_clone().map(Self::Unix),
        }
    }
}

/// A [`ListenSocket`] that is registered with the current runtime.
pub(super) enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Acceptor {
    pub(super) fn new(socket: ListenSocket) -> io::Result<Self> {
        match socket {
            ListenSocket::Tcp(socket) => TcpListener::from_std(socket).map(Self::Tcp),
            ListenSocket::Unix(socket) => UnixListener::from_std(socket).map(Self::Unix),
        }
    }

    /// Returns the next connection and, for TCP, its source address.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, Option<IpAddr>)> {
        match self {
            Self::Tcp(socket) => {
                let (stream, from) = socket.accept().await?;
                stream.set_nodelay(true)?;
                Ok((stream, Some(from.ip().to_canonical())))
            }
            Self::Unix(socket) => Ok((from_unix(socket.accept().await?.0)?, None)),
        }
    }
}

/// Connects to a peer URL, from the address `local` if one is given. The caller adds TLS.
///
/// # Errors
/// If the host cannot be resolved or the connection fails.
pub async fn connect(local: Option<IpAddr>, endpoint: &Endpoint) -> io::Result<TcpStream> {
    match endpoint {
        Endpoint::Socket { path, .. } => from_unix(UnixStream::connect(path).await?),
        Endpoint::Network(url) => {
            let stream = reach(local, &url.host, url.port).await?;
            stream.set_nodelay(true)?;
            SockRef::from(&stream)
                .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
            Ok(stream)
        }
    }
}

fn from_unix(stream: UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
}
