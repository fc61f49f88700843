//! TCP and Unix listeners and their connections.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs},
    os::unix::{
        fs::FileTypeExt,
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_net::url::{Endpoint, Url};
use rustix::net::{RecvFlags, recv};
use socket2::{Domain, Protocol, Socket as Raw, TcpKeepalive, Type};
use tokio::io::Interest;

use crate::peer::ListenSocket;

/// The listen backlog. Go uses `net.core.somaxconn`, which is 4096 on Linux and also caps this value.
pub(super) const BACKLOG: i32 = 4096;

/// The TCP keepalive of Go and etcd. Detects a vanished peer within minutes.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// A listening socket.
pub(super) enum Socket {
    Network(TcpListener),
    File(UnixListener, Arc<File>),
}

/// A Unix socket's file, removed on drop.
pub(super) struct File(PathBuf);

impl Drop for File {
    fn drop(&mut self) {
        // The file may already be gone.
        let _ = fs::remove_file(&self.0);
    }
}

/// A listening socket registered with a runtime.
pub(super) enum AsyncListener {
    Network(tokio::net::TcpListener),
    File(tokio::net::UnixListener),
}

/// A connection that belongs to no runtime yet.
#[derive(Debug)]
pub(super) enum Stream {
    Network(TcpStream),
    File(UnixStream),
}

impl Stream {
    /// Waits for the first byte, without consuming it, and reports whether it starts a TLS handshake.
    pub(super) async fn detect_tls(self) -> io::Result<(Self, bool)> {
        const HANDSHAKE_RECORD: u8 = 0x16;
        let mut first = [0];
        let stream = match self {
            Self::Network(stream) => {
                let stream = tokio::net::TcpStream::from_std(stream)?;
                stream.peek(&mut first).await?;
                Self::Network(stream.into_std()?)
            }
            Self::File(stream) => {
                let stream = tokio::net::UnixStream::from_std(stream)?;
                stream.async_io(Interest::READABLE, || Ok(recv(&stream, &mut first[..], RecvFlags::PEEK)?)).await?;
                Self::File(stream.into_std()?)
            }
        };
        Ok((stream, first == [HANDSHAKE_RECORD]))
    }
}

/// The URL schemes with which an address is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Schemes {
    Plain,
    Tls,
    Both,
}

/// Binds each address of `--{flag}` once.
pub(super) fn bind_all(endpoints: &[Endpoint], flag: &str, reuse_port: bool) -> Result<Vec<(Socket, Schemes)>, String> {
    let mut sockets = Vec::new();
    for endpoint in binding_order(endpoints) {
        let schemes = match (endpoint.tls(), endpoints.contains(&endpoint.with_other_scheme())) {
            (false, false) => Schemes::Plain,
            (true, false) => Schemes::Tls,
            (true, true) => Schemes::Both,
            (false, true) => continue,
        };
        sockets.push((bind(endpoint, flag, reuse_port)?, schemes));
    }
    Ok(sockets)
}

/// Binds `--listen-peer-urls`, and reports for each socket whether it uses TLS.
pub(super) fn bind_peers(endpoints: &[Endpoint], reuse_port: bool) -> Result<Vec<(ListenSocket, bool)>, String> {
    const FLAG: &str = "listen-peer-urls";
    let bind = |endpoint: &Endpoint| match endpoint {
        Endpoint::Network(url) => bind_network(url, FLAG, reuse_port).map(ListenSocket::Tcp),
        Endpoint::Socket { path, .. } => bind_file(path)
            .map(ListenSocket::Unix)
            .map_err(|error| format!("cannot listen on {endpoint} (--{FLAG}): {error}")),
    };
    binding_order(endpoints).into_iter().map(|endpoint| Ok((bind(endpoint)?, endpoint.tls()))).collect()
}

/// `0.0.0.0` goes last, so that it stays IPv4-only if an IPv6 address is listed with the same port.
fn binding_order(endpoints: &[Endpoint]) -> Vec<&Endpoint> {
    let mut ordered: Vec<_> = endpoints.iter().collect();
    ordered.sort_by_key(|endpoint| matches!(endpoint, Endpoint::Network(url) if url.host == "0.0.0.0"));
    ordered
}

/// Binds one URL of `--{flag}`. Errors name the URL and the cause.
pub(super) fn bind(endpoint: &Endpoint, flag: &str, reuse_port: bool) -> Result<Socket, String> {
    let bound = match endpoint {
        Endpoint::Network(url) => return bind_network(url, flag, reuse_port).map(Socket::Network),
        Endpoint::Socket { path, .. } => {
            bind_file(path).map(|socket| Socket::File(socket, Arc::new(File(path.clone()))))
        }
    };
    bound.map_err(|error| format!("cannot listen on {endpoint} (--{flag}): {error}"))
}

/// Like [`bind`], for TCP only.
pub(super) fn bind_network(url: &Url, flag: &str, reuse_port: bool) -> Result<TcpListener, String> {
    let address = resolve(url).map_err(|error| format!("cannot resolve {url} (--{flag}): {error}"))?;
    let listen = |address: SocketAddr| -> io::Result<TcpListener> {
        let socket = Raw::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // Allows a restart while old connections linger. Go sets it too.
        socket.set_reuse_address(true)?;
        if reuse_port {
            socket.set_reuse_port(true)?;
        }
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // Accepted connections inherit both.
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
        socket.set_tcp_nodelay(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    // As in Go, a wildcard address is dual-stack wherever IPv6 is available.
    let listener = if address.ip().is_unspecified() {
        listen((Ipv6Addr::UNSPECIFIED, url.port).into()).or_else(|error| match error.kind() {
            io::ErrorKind::AddrInUse if address.is_ipv6() => Err(error),
            _ => listen((Ipv4Addr::UNSPECIFIED, url.port).into()),
        })
    } else {
        listen(address)
    };
    listener.map_err(|error| format!("cannot listen on {url} (--{flag}): {error}"))
}

fn resolve(url: &Url) -> io::Result<SocketAddr> {
    if url.host.is_empty() {
        return Ok((Ipv4Addr::UNSPECIFIED, url.port).into());
    }
    if let Ok(address) = url.host.parse::<IpAddr>() {
        return Ok((address, url.port).into());
    }
    // Go's listener prefers the first IPv4 address.
    let addresses: Vec<SocketAddr> = (url.host.as_str(), url.port).to_socket_addrs()?.collect();
    let fallback = (Ipv4Addr::LOCALHOST, url.port).into();
    Ok(addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied().unwrap_or(fallback))
}

/// Binds a Unix socket, replacing a stale one left by a killed member. Unlike etcd, it never removes other files or a
/// socket that is in use.
fn bind_file(path: &Path) -> io::Result<UnixListener> {
    match fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the path exists and is not a socket"));
        }
        Ok(_) if UnixStream::connect(path).is_ok() => return Err(io::ErrorKind::AddrInUse.into()),
        Ok(_) => fs::remove_file(path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

impl Socket {
    /// Returns another handle to the same socket.
    pub(super) fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Network(listener) => Self::Network(listener.try_clone()?),
            Self::File(listener, file) => Self::File(listener.try_clone()?, Arc::clone(file)),
        })
    }

    /// Registers the socket with the current runtime.
    pub(super) fn accepting(&self) -> io::Result<AsyncListener> {
        Ok(match self {
            Self::Network(listener) => {
                AsyncListener::Network(tokio::net::TcpListener::from_std(listener.try_clone()?)?)
            }
            Self::File(listener, _) => AsyncListener::File(tokio::net::UnixListener::from_std(listener.try_clone()?)?),
        })
    }

    /// Like [`AsyncListener::accept`], but fails if no connection is pending.
    pub(super) fn accept_waiting(&self) -> io::Result<(Stream, Option<IpAddr>)> {
        match self {
            Self::Network(listener) => {
                let (stream, from) = listener.accept()?;
                stream.set_nonblocking(true)?;
                Ok((Stream::Network(stream), Some(from.ip().to_canonical())))
            }
            Self::File(listener, _) => {
                let (stream, _) = listener.accept()?;
                stream.set_nonblocking(true)?;
                Ok((Stream::File(stream), None))
            }
        }
    }
}

impl AsyncListener {
    /// Returns the next connection and, for TCP, its source address.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Option<IpAddr>)> {
        match self {
            Self::Network(listener) => {
                let (stream, from) = listener.accept().await?;
                Ok((Stream::Network(stream.into_std()?), Some(from.ip().to_canonical())))
            }
            Self::File(listener) => Ok((Stream::File(listener.accept().await?.0.into_std()?), None)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn the_ipv4_wildcard_is_dual_stack_where_ipv6_exists() {
        let listener = bind_network(&Url::parse("http://0.0.0.0:0").unwrap(), "x", false).unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok(), has_ipv6);
    }

    #[test]
    fn only_stale_socket_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let endpoint = Endpoint::parse(&format!("unix://{}", path.display())).unwrap();
        let rejected = || bind(&endpoint, "x", false).err().unwrap();
        fs::write(&path, "mine").unwrap();
        assert!(rejected().contains("is not a socket"), "{}", rejected());
        fs::remove_file(&path).unwrap();
        let socket = bind(&endpoint, "x", false).unwrap();
        assert!(rejected().contains("(--x)"), "the socket is in use: {}", rejected());
        let same = socket.try_clone().unwrap();
        drop(socket);
        assert!(path.exists());
        drop(same);
        assert!(!path.exists());
        // Simulate the stale socket of a killed member.
        drop(UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(bind(&endpoint, "x", false).unwrap());
        assert!(!path.exists());
    }
}
