//! The DNS port of `consul agent`. It passes each query to a member unchanged, and returns that member's response.
//! While no member answers, it repeats their last answer, or responds with SERVFAIL if it has none.
//!
//! # Invariants
//!
//! - Only private addresses are served. The members see the agent's address, so their `--dns-allow` cannot protect them.

mod last_answers;
mod relay;
mod upstreams;

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt::Ipv6DontFrag};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    task::spawn_local,
    time::{sleep, timeout},
};

use crate::{
    local_check::connect_udp,
    log::{announce, warn},
    machine::Link,
};
use relay::Relay;
use upstreams::Upstreams;

const MAX_MESSAGE_BYTES: usize = u16::MAX as usize;
/// For each address. A query uses a socket for each member that it tries.
const MAX_UDP_QUERIES: usize = 256;
const MAX_TCP_CONNECTIONS: usize = 128;
/// How long a TCP client may take to send its next query and read the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const ERROR_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Udp,
    Tcp,
}

impl Transport {
    /// Each query has its own socket, because a member that hangs still accepts connections.
    async fn exchange(self, server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        match self {
            Self::Udp => {
                let socket = connect_udp(server).await?;
                socket.send(query).await?;
                let mut response = Vec::with_capacity(MAX_MESSAGE_BYTES);
                socket.recv_buf(&mut response).await.map(|_| response)
            }
            Self::Tcp => {
                let mut stream = TcpStream::connect(server).await?;
                write_message(&mut stream, query).await?;
                read_message(&mut stream).await
            }
        }
    }
}

/// Serves `addresses` through the servers in `dns_to`, or else through the members of `link`.
pub async fn serve(addresses: Vec<SocketAddr>, dns_to: Vec<String>, link: Rc<Link>) {
    let relay = Relay::new(Upstreams::find(dns_to, link).await);
    for address in addresses {
        match listen(address, &relay).await {
            Ok(()) => announce(format_args!("relaying DNS on {address}")),
            Err(error) => warn(format_args!("cannot serve DNS on {address}: {error}; ports.dns = -1 turns it off")),
        }
    }
}

async fn listen(address: SocketAddr, relay: &Rc<Relay>) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let socket = UdpSocket::bind(address).await?;
    // This reports each query's destination, from which a wildcard socket must respond. It also forbids fragments,
    // which a large response needs.
    let state = UdpSocketState::new((&socket).into())?;
    sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::WANT)?;
        setsockopt(&socket, Ipv6DontFrag, &false)?;
    }

    spawn_local(serve_udp(Rc::new(UdpPort { socket, state, relay: Rc::clone(relay) })));
    spawn_local(serve_tcp(listener, Rc::clone(relay)));
    Ok(())
}

/// The same networks as in the default of `--dns-allow`.
fn is_private(source: SocketAddr) -> bool {
    match source.ip().to_canonical() {
        IpAddr::V4(ip) => {
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..])
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

struct UdpPort {
    socket: UdpSocket,
    state: UdpSocketState,
    relay: Rc<Relay>,
}

async fn serve_udp(port: Rc<UdpPort>) {
    let permits = Arc::new(Semaphore::new(MAX_UDP_QUERIES));
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    loop {
        let mut received = [RecvMeta::default()];
        let read = || port.state.recv((&port.socket).into(), &mut [IoSliceMut::new(&mut buffer)], &mut received);
        if port.socket.async_io(Interest::READABLE, read).await.is_err() {
            sleep(ERROR_PAUSE).await;
            continue;
        }

        let [meta] = received;
        // The kernel may join datagrams of equal size from one sender.
        for query in buffer[..meta.len].chunks(meta.stride.max(1)).filter(|_| is_private(meta.addr)) {
            let permit = Arc::clone(&permits).acquire_owned().await;
            let relaying = relay_datagram(Rc::clone(&port), query.to_vec(), meta);
            spawn_local(async move {
                // The client asks again if it gets no response.
                let _ = relaying.await;
                drop(permit);
            });
        }
    }
}

async fn relay_datagram(port: Rc<UdpPort>, query: Vec<u8>, meta: RecvMeta) -> io::Result<()> {
    let contents = &port.relay.respond(&query, Transport::Udp).await?;
    let response = Transmit { destination: meta.addr, src_ip: meta.dst_ip, contents, ecn: None, segment_size: None };
    port.state.try_send((&port.socket).into(), &response)
}

async fn serve_tcp(listener: TcpListener, relay: Rc<Relay>) {
    let permits = Arc::new(Semaphore::new(MAX_TCP_CONNECTIONS));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((mut client, source)) if is_private(source) => {
                let relay = Rc::clone(&relay);
                spawn_local(async move {
                    while let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, relay_message(&mut client, &relay)).await {}
                    drop(permit);
                });
            }
            Ok(_) => {}
            Err(_) => sleep(ERROR_PAUSE).await,
        }
    }
}

async fn relay_message(client: &mut TcpStream, relay: &Rc<Relay>) -> io::Result<()> {
    let query = read_message(client).await?;
    write_message(client, &relay.respond(&query, Transport::Tcp).await?).await
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await.map(|_| message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
