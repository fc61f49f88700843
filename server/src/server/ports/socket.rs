//! Binds the TCP and Unix sockets that the flags name.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs},
    os::unix::{
        fs::FileTypeExt,
        net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::Arc,
    time::Duration,
};

use conclave_net::url::{Endpoint, Url};
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};

use crate::listener::{BACKLOG, ListenSocket, SocketFile};

/// The TCP keepalive of Go and etcd.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// How long a client may acknowledge nothing. Keepalive alone does not cover a connection with data in flight.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(150);

/// The URL schemes with which an address is listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schemes {
    Plain,
    Tls,
    Both,
}

/// Binds each address of `--{flag}` once.
pub(crate) fn bind_all(
    endpoints: &[Endpoint],
    flag: &str,
    reuse_port: bool,
) -> Result<Vec<(ListenSocket, Schemes)>, String> {
    let mut sockets = Vec::new();
    for endpoint in binding_order(endpoints) {
        let has_both_schemes = endpoints.contains(&endpoint.with_other_scheme());
        let schemes = match (endpoint.tls(), has_both_schemes) {
            (false, false) => Schemes::Plain,
            (true, false) => Schemes::Tls,
            (true, true) => Schemes::Both,
            // The address is bound for its TLS entry.
            (false, true) => continue,
        };
        sockets.push((bind(endpoint, flag, reuse_port)?, schemes));
    }
    Ok(sockets)
}

/// The addresses of a port that refuses connections until the member serves. A listening socket would queue them, and
/// their clients would wait instead of trying another member.
pub(crate) struct ClosedPort {
    network: Vec<Endpoint>,
    /// These stay bound, because they must be created with the administrator's umask.
    unix_sockets: Vec<(ListenSocket, Schemes)>,
    flag: &'static str,
    reuse_port: bool,
}

impl ClosedPort {
    /// Binds the addresses for a moment, so that an unusable one stops the member before it writes anything.
    pub(crate) fn check(endpoints: &[Endpoint], flag: &'static str, reuse_port: bool) -> Result<Self, String> {
        let mut sockets = bind_all(endpoints, flag, reuse_port)?;
        sockets.retain(|(socket, _)| matches!(socket, ListenSocket::Unix(..)));
        let network = endpoints.iter().filter(|endpoint| endpoint.network().is_some()).cloned().collect();
        Ok(Self { network, unix_sockets: sockets, flag, reuse_port })
    }

    pub(crate) fn open(self) -> Result<Vec<(ListenSocket, Schemes)>, String> {
        let mut sockets = bind_all(&self.network, self.flag, self.reuse_port)?;
        sockets.extend(self.unix_sockets);
        Ok(sockets)
    }
}

/// Binds `--listen-peer-urls`, and reports for each socket whether it uses TLS.
///
/// Unlike with [`bind`], a Unix socket's file is not removed when the socket closes.
pub(crate) fn bind_peers(endpoints: &[Endpoint], reuse_port: bool) -> Result<Vec<(ListenSocket, bool)>, String> {
    const FLAG: &str = "listen-peer-urls";
    let bind = |endpoint: &Endpoint| match endpoint {
        Endpoint::Network(url) => bind_network(url, FLAG, reuse_port).map(ListenSocket::Tcp),
        Endpoint::Socket { path, .. } => bind_file(path)
            .map(|socket| ListenSocket::Unix(socket, None))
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
pub(crate) fn bind(endpoint: &Endpoint, flag: &str, reuse_port: bool) -> Result<ListenSocket, String> {
    let bound = match endpoint {
        Endpoint::Network(url) => return bind_network(url, flag, reuse_port).map(ListenSocket::Tcp),
        Endpoint::Socket { path, .. } => {
            bind_file(path).map(|socket| ListenSocket::Unix(socket, Some(Arc::new(SocketFile(path.clone())))))
        }
    };
    bound.map_err(|error| format!("cannot listen on {endpoint} (--{flag}): {error}"))
}

/// Like [`bind`], for TCP only.
pub(crate) fn bind_network(url: &Url, flag: &str, reuse_port: bool) -> Result<TcpListener, String> {
    let address = resolve(url).map_err(|error| format!("cannot resolve {url} (--{flag}): {error}"))?;
    let listen = |address: SocketAddr| -> io::Result<TcpListener> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // Allows a restart while old connections linger. Go sets it too.
        socket.set_reuse_address(true)?;
        if reuse_port {
            socket.set_reuse_port(true)?;
        }
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // Accepted connections inherit these three.
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
        socket.set_tcp_user_timeout(Some(SILENCE_TIMEOUT))?;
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
            // IPv6 is unavailable, or `0.0.0.0` was asked for and another socket may have only the IPv6 port.
            _ => listen((Ipv4Addr::UNSPECIFIED, url.port).into()),
        })
    } else {
        listen(address)
    };
    listener.map_err(|error| format!("cannot listen on {url} (--{flag}): {error}"))
}

pub(crate) fn resolve(url: &Url) -> io::Result<SocketAddr> {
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::net::TcpStream;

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
