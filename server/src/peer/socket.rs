//! Peer connections over TCP and Unix sockets.
//!
//! A connected socket of either family is held as a `TcpStream`. Reading, writing, peeking and shutting down are the same system
//! calls for both, so everything that depends on the family (addresses and TCP options) stays in this file.

use std::{io, net::IpAddr, os::fd::OwnedFd, time::Duration};

use conclave_net::{dial, url::Endpoint};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, UnixStream};

use crate::listener::Stream;

/// Detects dead idle connections even while this process is suspended. Pings detect the rest.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// Connects to a peer URL, from the address `local` if one is given. The caller adds TLS.
///
/// # Errors
/// If the host cannot be resolved or the connection fails.
pub async fn connect(local: Option<IpAddr>, endpoint: &Endpoint) -> io::Result<TcpStream> {
    match endpoint {
        Endpoint::Socket { path, .. } => register(Stream::Unix(UnixStream::connect(path).await?.into_std()?)),
        Endpoint::Network(url) => {
            let stream = dial::connect(local, &url.host, url.port).await?;
            SockRef::from(&stream)
                .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
            Ok(stream)
        }
    }
}

/// Registers a connection with the current runtime.
pub(super) fn register(stream: Stream) -> io::Result<TcpStream> {
    match stream {
        Stream::Tcp(stream) => {
            stream.set_nodelay(true)?;
            TcpStream::from_std(stream)
        }
        Stream::Unix(stream) => TcpStream::from_std(OwnedFd::from(stream).into()),
    }
}
