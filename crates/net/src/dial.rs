//! Opens TCP connections without waiting for a silent machine. `docs/operations/timeouts.md` states the times.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{sleep, timeout},
};

use crate::lookup;

/// The limit for each address. It replaces the operating system's, which is several minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which the next address is tried too (RFC 8305, 5).
const HEAD_START: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_ATTEMPTS: usize = 4;

const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Three probes fit in [`SILENCE_TIMEOUT`], so one lost packet ends no connection.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(2)).with_interval(Duration::from_secs(1));

/// Connects to the first address of `host` that answers, from the source address `local` if given.
///
/// # Errors
/// Returns the lookup's error or the last address's. Also fails if no address has the IP version of `local`.
pub async fn connect(local: Option<IpAddr>, host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses = lookup::resolve(host, port).await?;
    if let Some(local) = local {
        addresses.retain(|address| address.is_ipv4() == local.is_ipv4());
        if addresses.is_empty() {
            let reason = format!("the peer has no address reachable from {local}");
            return Err(io::Error::new(ErrorKind::AddrNotAvailable, reason));
        }
    }
    let attempts = addresses.into_iter().map(|address| connect_address(local, address));
    first_success(attempts).await.unwrap_or_else(|| Err(ErrorKind::AddrNotAvailable.into()))
}

/// Connects to one address, from the source address `local` if given.
///
/// # Errors
/// Fails if the address refuses the connection or does not answer in time.
pub async fn connect_address(local: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_nodelay(true)?;
    if let Some(local) = local {
        socket.bind((local, 0).into())?;
    }
    timeout(CONNECT_TIMEOUT, socket.connect(address)).await?
}

/// Connects to the first of `addresses` that answers, for a caller that has its own time limit.
///
/// # Errors
/// Returns the last address's error.
pub async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempts = addresses.into_iter().map(TcpStream::connect);
    first_success(attempts).await.unwrap_or_else(|| Err(ErrorKind::AddrNotAvailable.into()))
}

/// Makes a connection fail once the other machine has acknowledged nothing for 5 s, whether or not data is in flight.
/// Linux counts a full receive window as silence, so this does not suit a peer that may stop reading.
///
/// # Errors
/// Fails if the socket rejects an option.
pub fn fail_when_silent(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_tcp_user_timeout(Some(SILENCE_TIMEOUT))
}

/// Returns the first success or else the last failure, and `None` if there are no attempts.
///
/// The attempts start in order, and may overlap. The next one starts when one fails, or after a head start. This has
/// no time limit of its own.
pub async fn first_success<T, E>(
    mut attempts: impl ExactSizeIterator<Item: Future<Output = Result<T, E>>>,
) -> Option<Result<T, E>> {
    let mut running = FuturesUnordered::new();
    loop {
        running.extend(attempts.next());
        let has_more = attempts.len() > 0;
        let may_add = has_more && running.len() < MAX_CONCURRENT_ATTEMPTS;
        let result = tokio::select! {
            biased;
            ended = running.next() => ended?,
            () = sleep(HEAD_START), if may_add => continue,
        };
        if result.is_ok() || (running.is_empty() && !has_more) {
            return Some(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_or_failing_address_does_not_hide_a_working_one() {
        let attempts = [None, Some(Err("refused")), Some(Ok(3))].map(|result| async move {
            match result {
                Some(result) => result,
                None => std::future::pending().await,
            }
        });
        assert_eq!(first_success(attempts.into_iter()).await, Some(Ok(3)));
    }
}
