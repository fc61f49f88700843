//! The UDP and TCP sockets of `--listen-dns`.
//!
//! The DNS thread passes each query to the [`Responder`], which answers from the service registry. Most answers are
//! ready at once. If an instance's host name must be resolved first, `respond` returns that lookup as its `Err`, and
//! `respond_after` waits for it and builds the answer.
//!
//! A member without a leader cannot tell whether the others have one. It keeps answering, but late, so that a resolver
//! that asks all members takes the answer of a current one.

use std::{
    io::{self, IoSliceMut},
    net,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use conclave_dns::{Arrival, Responder, Transport};
use conclave_net::{connection_limits::ConnectionLimits, url::Url};
use conclave_registry::{CUT_OFF_AFTER, Registry};
use nix::sys::socket::{setsockopt, sockopt::Ipv6DontFrag};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use socket2::{Domain, Socket, Type};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::{TcpStream, UdpSocket},
    sync::Semaphore,
    task::spawn_local,
    time::{sleep, timeout},
};

use crate::{
    listener::{Accepted, ERROR_BACKOFF, ListenSocket, Listener, PortKind, Stream},
    server::ports::socket::bind_network,
};

/// Datagrams read per system call.
const BATCH_DATAGRAMS: usize = 16;

/// Bytes kept of each request. Real queries are far smaller, and one that is cut off gets FORMERR.
const MAX_REQUEST_BYTES: usize = 4096;

/// Holds a burst of a few thousand queries. The kernel caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// How long a TCP client may take to send its next query and read the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a UDP query waits at a member that is cut off.
const CUT_OFF_DELAY: Duration = Duration::from_millis(100);

/// The most queries that wait for [`CUT_OFF_DELAY`] on one socket. Further ones are answered at once.
const MAX_DELAYED_QUERIES: usize = 1024;

/// Both sockets of one address.
pub(super) struct DnsSockets {
    tcp: net::TcpListener,
    udp: net::UdpSocket,
    /// Reports each datagram's destination. On a wildcard socket the response must come from that address, or the client
    /// discards it.
    udp_state: UdpSocketState,
}

impl DnsSockets {
    pub(super) fn bind(url: &Url, reuse_port: bool) -> Result<Self, String> {
        // The flag takes HOST:PORT, so the error must not show the scheme that a `Url` prints.
        let tcp = bind_network(url, "listen-dns", reuse_port).map_err(|error| error.replace("http://", ""))?;
        let with_udp = || -> io::Result<Self> {
            let address = tcp.local_addr()?;
            let udp = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
            if address.is_ipv6() {
                udp.set_only_v6(false)?;
            }
            udp.set_reuse_port(reuse_port)?;
            udp.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
            udp.bind(&address.into())?;
            tracing::info!(%address, "listening for DNS queries");

            let udp_state = UdpSocketState::new((&udp).into())?;
            allow_fragments(&udp, address.is_ipv6())?;
            Ok(Self { tcp, udp_state, udp: udp.into() })
        };
        with_udp().map_err(|error| format!("cannot listen on UDP port {} (--listen-dns): {error}", url.port))
    }

    /// Serves on this thread's `LocalSet` until that is dropped.
    pub(super) fn serve(
        self,
        responder: &Rc<Responder>,
        registry: &Arc<Registry>,
        limits: &Arc<ConnectionLimits>,
    ) -> io::Result<()> {
        let udp = UdpSocket::from_std(self.udp)?;
        spawn_local(serve_udp(udp, self.udp_state, Rc::clone(responder), Arc::clone(registry)));
        let listener = Listener::new(ListenSocket::Tcp(self.tcp), PortKind::Other, Arc::clone(limits))?;
        spawn_local(serve_tcp(listener, Rc::clone(responder)));
        Ok(())
    }
}

/// `UdpSocketState` forbids fragments, so a response above the link's MTU could not be sent.
fn allow_fragments(socket: &Socket, is_ipv6: bool) -> io::Result<()> {
    sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT)?;
    if is_ipv6 {
        sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::WANT)?;
        setsockopt(socket, Ipv6DontFrag, &false)?;
    }
    Ok(())
}

/// Sends the response to `query`. There is none if the datagram was not a DNS request.
fn send((socket, state): &(UdpSocket, UdpSocketState), query: &RecvMeta, response: Option<&[u8]>) {
    let Some(contents) = response else { return };
    let response = Transmit { destination: query.addr, src_ip: query.dst_ip, contents, ecn: None, segment_size: None };
    // The client retries if its response is lost.
    let _ = state.try_send(socket.into(), &response);
}

async fn serve_udp(socket: UdpSocket, state: UdpSocketState, responder: Rc<Responder>, registry: Arc<Registry>) {
    let udp = Rc::new((socket, state));
    let (socket, state) = &*udp;
    let mut storage = vec![0; BATCH_DATAGRAMS * MAX_REQUEST_BYTES];
    let mut received = [RecvMeta::default(); BATCH_DATAGRAMS];
    let mut buffers: Vec<_> = storage.chunks_mut(MAX_REQUEST_BYTES).map(IoSliceMut::new).collect();
    let delay_permits = Arc::new(Semaphore::new(MAX_DELAYED_QUERIES));

    loop {
        let read = || state.recv(socket.into(), &mut buffers, &mut received);
        let count = match socket.async_io(Interest::READABLE, read).await {
            Ok(count) => count,
            Err(error) => {
                tracing::warn!(%error, "cannot receive DNS queries");
                sleep(ERROR_BACKOFF).await;
                continue;
            }
        };

        let is_cut_off = registry.staleness() > CUT_OFF_AFTER;
        for (buffer, &meta) in buffers.iter().zip(&received[..count]) {
            // The kernel may join datagrams of equal size from one sender.
            for request in buffer[..meta.len].chunks(meta.stride.max(1)) {
                if is_cut_off && let Ok(permit) = Arc::clone(&delay_permits).try_acquire_owned() {
                    let udp = Rc::clone(&udp);
                    let responder = Rc::clone(&responder);
                    let request = request.to_vec();
                    spawn_local(async move {
                        sleep(CUT_OFF_DELAY).await;
                        answer_datagram(&udp, &responder, meta, &request);
                        drop(permit);
                    });
                } else {
                    answer_datagram(&udp, &responder, meta, request);
                }
            }
        }
    }
}

fn answer_datagram(udp: &Rc<(UdpSocket, UdpSocketState)>, responder: &Rc<Responder>, meta: RecvMeta, request: &[u8]) {
    let destination = meta.dst_ip.unwrap_or(net::Ipv4Addr::UNSPECIFIED.into());
    let arrival = Arrival { transport: Transport::Udp, source: meta.addr, destination };
    match responder.respond(request, arrival) {
        Ok(response) => send(udp, &meta, response.as_deref()),
        // This is no failure: the response needs a lookup first, which must not delay other queries.
        Err(lookup) => {
            let udp = Rc::clone(udp);
            let responder = Rc::clone(responder);
            let request = request.to_vec();
            spawn_local(async move {
                send(&udp, &meta, responder.respond_after(lookup, &request, arrival).await.as_deref());
            });
        }
    }
}

async fn serve_tcp(mut listener: Listener, responder: Rc<Responder>) {
    loop {
        let Accepted { stream: Stream::Tcp(stream), from: Some(from), slot } = listener.accept().await else {
            unreachable!("DNS listens on TCP sockets")
        };
        if responder.allows(from.ip())
            && let Ok(mut stream) = TcpStream::from_std(stream)
            && let Ok(local) = stream.local_addr()
        {
            let arrival = Arrival { transport: Transport::Tcp, source: from, destination: local.ip() };
            let responder = Rc::clone(&responder);
            spawn_local(async move {
                let _slot = slot;
                while let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, exchange(&mut stream, &responder, arrival)).await {
                    // One connection's pipelined queries must not delay other clients.
                    tokio::task::yield_now().await;
                }
            });
        }
    }
}

/// Answers one query. Over TCP, each message follows its 16-bit length.
async fn exchange(stream: &mut TcpStream, responder: &Responder, arrival: Arrival) -> io::Result<()> {
    let length = usize::from(stream.read_u16().await?);
    let mut request = vec![0; length.min(MAX_REQUEST_BYTES)];
    stream.read_exact(&mut request).await?;
    // Discard the rest of an oversized request, so that the next one starts at its length.
    if length > request.len() {
        tokio::io::copy(&mut stream.take((length - request.len()) as u64), &mut tokio::io::sink()).await?;
    }

    let response = match responder.respond(&request, arrival) {
        Ok(response) => response,
        Err(lookup) => responder.respond_after(lookup, &request, arrival).await,
    };
    let mut response = response.ok_or(io::ErrorKind::InvalidData)?;

    let length = u16::try_from(response.len()).map_err(io::Error::other)?;
    response.splice(..0, length.to_be_bytes());
    // The response counts against the clients' memory budget until it is written.
    let _charge = responder.charge(&response);
    stream.write_all(&response).await
}
