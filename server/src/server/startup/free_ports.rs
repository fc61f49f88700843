//! Replaces port 0 in the listen addresses with free ports, so that the member logs and advertises the real ones.
//!
//! Some listeners open only once the member serves. Until then, each port is reserved by a socket that is bound but
//! does not listen. Linux gives such a port to no other process that asks for a free one, but lets the listener bind it.

use std::{io, net::UdpSocket};

use conclave_net::url::{Endpoint, Url};
use socket2::{Domain, Socket, Type};

use crate::{config::Config, server::ports::socket::resolve};

/// How many free TCP ports are tried, to find one that DNS could also use for UDP.
const MAX_ATTEMPTS: usize = 100;

/// Returns the reservations, which must be kept until all listeners are open.
pub(crate) fn assign(config: &mut Config) -> Result<Vec<Socket>, String> {
    let listeners = [
        ("listen-client-urls", network_urls(&mut config.listen_client)),
        ("listen-client-http-urls", network_urls(&mut config.listen_client_http)),
        ("listen-peer-urls", network_urls(&mut config.listen_peer)),
        ("listen-metrics-urls", network_urls(&mut config.listen_metrics)),
        ("listen-zookeeper-urls", network_urls(&mut config.zookeeper.listen)),
        ("listen-xds-urls", network_urls(&mut config.registry.listen_xds)),
        ("listen-consul-urls", network_urls(&mut config.front_ends.listen_consul)),
        ("listen-dns", config.front_ends.listen_dns.iter_mut().collect()),
    ];
    let mut reservations = Vec::new();
    for (flag, urls) in listeners {
        for url in urls.into_iter().filter(|url| url.port == 0) {
            reservations.push(reserve(url).map_err(|error| format!("cannot listen on {url} (--{flag}): {error}"))?);
            tracing::info!(flag, host = url.host.as_str(), port = url.port, "chose a free port");
        }
    }

    // Advertised peer URLs stay as they are, because the member's ID is derived from them.
    for advertised in network_urls(&mut config.advertise_client).into_iter().filter(|url| url.port == 0) {
        let closest = with_scheme(&config.listen_client, advertised.tls).min_by_key(|url| url.host != advertised.host);
        advertised.port = closest.map_or(0, |url| url.port);
    }
    let zookeeper = &mut config.zookeeper;
    zookeeper.options.port = with_scheme(&zookeeper.listen, /* tls */ false).next().map(|url| url.port);
    zookeeper.options.tls_port = with_scheme(&zookeeper.listen, /* tls */ true).next().map(|url| url.port);
    Ok(reservations)
}

fn network_urls(endpoints: &mut [Endpoint]) -> Vec<&mut Url> {
    endpoints
        .iter_mut()
        .filter_map(|endpoint| if let Endpoint::Network(url) = endpoint { Some(url) } else { None })
        .collect()
}

fn with_scheme(endpoints: &[Endpoint], tls: bool) -> impl Iterator<Item = &Url> {
    endpoints.iter().filter_map(Endpoint::network).filter(move |url| url.tls == tls)
}

/// Sets the port of `url` to a free one, and returns the socket that reserves it.
fn reserve(url: &mut Url) -> io::Result<Socket> {
    let any_port = resolve(url)?;
    for _ in 0..MAX_ATTEMPTS {
        let socket = Socket::new(Domain::for_address(any_port), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&any_port.into())?;
        let address = socket.local_addr()?.as_socket().expect("a TCP socket has an IP address");
        if UdpSocket::bind(address).is_ok() {
            url.port = address.port();
            return Ok(socket);
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}
