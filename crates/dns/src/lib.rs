//! An authoritative DNS responder for the service registry (`docs/discovery/dns.md`). The server owns the sockets.
//!
//! `message` decodes a query and encodes its response with hickory, `name` interprets the queried name, `zone` finds its
//! records, and `targets` chooses among a service's instances.
//!
//! # Invariants
//!
//! - Answers come from this member's catalog and need no leader. The server reads no query until it is loaded.
//! - A member that has lost touch with its leader answers with a TTL of 0, so that caches keep the answers of others.
//! - NXDOMAIN is returned only if nothing exists at or below the name (RFC 8020).
//! - A service that the anonymous user may not read is indistinguishable from an unknown one.
//! - Queries are never forwarded, and responses are never answered.

mod external;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod message;
mod metrics;
mod name;
mod targets;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod zone;

use std::{
    cell::Cell,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use conclave_api::{Admitted, Gate, Operation, OperationKind, Protocol, Status};
use conclave_net::network::Network;
use conclave_registry::CUT_OFF_AFTER;
use conclave_state::{
    error::Code,
    memory::{Charge, Pool, UNCHARGED_BYTES},
};
use hickory_proto::{
    op::{Query, ResponseCode},
    rr::Name,
};
use tokio::time::{Instant, timeout_at};

use external::ExternalHosts;
use message::Answer;
use zone::{View, Zone};

pub use external::Lookup;
pub use message::Transport;
pub use metrics::Metrics;
pub use name::{Domain, InvalidDomain, is_label};

/// One host name that does not resolve must not hold up an SRV answer until its client gives up.
const MAX_RESOLVER_WAIT: Duration = Duration::from_secs(2);

/// The settings of the zone.
#[derive(Clone, Debug)]
pub struct Options {
    pub domain: Domain,
    pub datacenter: String,
    /// How long resolvers may cache positive and negative answers.
    pub ttl_seconds: u32,
    /// The most A or AAAA records in an answer.
    pub max_addresses: usize,
    /// The largest response over UDP, if the client accepts it. At least 512.
    pub max_udp_bytes: u16,
    /// Whether answers include the addresses of host names outside the zone.
    pub resolves_hosts: bool,
    /// The networks from which queries are accepted.
    pub allowed: Vec<Network>,
}

/// How a query arrived.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub transport: Transport,
    pub source: SocketAddr,
    pub destination: IpAddr,
}

/// Answers the queries of one thread.
pub struct Responder {
    gate: Gate,
    allowed: Vec<Network>,
    zone: Zone,
    max_udp_bytes: u16,
    /// `None` unless [`Options::resolves_hosts`] is set.
    external: Option<ExternalHosts>,
    /// Set while a response is built, if it needs a host name that the system's resolver has not resolved yet.
    pending_lookup: Cell<Option<Lookup>>,
    metrics: Arc<Metrics>,
}

impl Responder {
    #[must_use]
    pub fn new(gate: Gate, options: Options, metrics: Arc<Metrics>) -> Self {
        Self {
            gate,
            allowed: options.allowed.clone(),
            max_udp_bytes: options.max_udp_bytes,
            external: options.resolves_hosts.then(ExternalHosts::new),
            pending_lookup: Cell::new(None),
            zone: Zone::new(options),
            metrics,
        }
    }

    /// Returns whether `source` may send queries.
    #[must_use]
    pub fn allows(&self, source: IpAddr) -> bool {
        self.allowed.iter().any(|network| network.contains(source.to_canonical()))
    }

    /// Returns the response to a message, or `None` if the message is not a request.
    ///
    /// # Errors
    /// Returns a lookup that the response needs first. Pass it to [`Self::respond_after`].
    pub fn respond(&self, request: &[u8], arrival: Arrival) -> Result<Option<Vec<u8>>, Lookup> {
        let response = self.build_response(request, arrival);
        match self.pending_lookup.take() {
            Some(lookup) => Err(lookup),
            None => Ok(self.count_into_bytes(response, arrival)),
        }
    }

    /// Waits for `lookup` and any further ones, and then responds. Hosts that do not resolve in time get no addresses.
    pub async fn respond_after(&self, mut lookup: Lookup, request: &[u8], arrival: Arrival) -> Option<Vec<u8>> {
        /// Each rebuilt response picks instances at random, so it may need yet another host name.
        const MAX_LOOKUPS: usize = 16;

        let deadline = Instant::now() + MAX_RESOLVER_WAIT;
        let mut response = None;
        for _ in 0..MAX_LOOKUPS {
            let is_in_time = timeout_at(deadline, lookup.finish()).await.is_ok();
            response = self.build_response(request, arrival);
            match self.pending_lookup.take() {
                Some(next) if is_in_time => lookup = next,
                _ => break,
            }
        }
        self.count_into_bytes(response, arrival)
    }

    fn build_response(&self, request: &[u8], arrival: Arrival) -> Option<message::Response> {
        // The admission outlives the closure, because the size of the response is known only once it is encoded.
        let mut admitted = None;
        let response = message::respond(request, arrival.transport, self.max_udp_bytes, |query, capacity| {
            if !self.allows(arrival.source.ip()) {
                return Answer::error(ResponseCode::Refused);
            }
            let access = match self.admit(query, arrival) {
                Ok(access) => admitted.insert(access),
                Err(status) => return rejection(&status),
            };
            self.answer(access, query, capacity, arrival).unwrap_or_else(|status| rejection(&status))
        });

        if let Some(access) = admitted {
            access.received(request.len());
            access.sent(response.as_ref().map_or(0, |response| response.bytes.len()));
        }
        response
    }

    /// Counts the final response in the metrics, and returns its bytes.
    fn count_into_bytes(&self, response: Option<message::Response>, arrival: Arrival) -> Option<Vec<u8>> {
        self.metrics.count(arrival.transport, response.as_ref());
        response.map(|response| response.bytes)
    }

    /// Reserves memory for a response until a TCP client has read it. Small responses are free, and yield `None`.
    /// A response has at most 64 KiB, so the reservation is made even if the member's memory budget is full.
    #[must_use]
    pub fn charge(&self, response: &[u8]) -> Option<Charge> {
        (response.len() > UNCHARGED_BYTES).then(|| self.gate.memory().force(Pool::Replies, response.len()))
    }

    fn admit(&self, query: &Query, Arrival { source, .. }: Arrival) -> Result<Admitted, Status> {
        let operation =
            Operation { protocol: Protocol::Dns, name: "query", kind: OperationKind::Read, key: &query.name };
        self.gate.admit_anonymous(SocketAddr::new(source.ip().to_canonical(), source.port()), operation)
    }

    /// Finds at most `capacity` records for an admitted query, and reports its outcome and cost through `access`. If a
    /// host name is not resolved yet, this omits its addresses and sets `pending_lookup`.
    fn answer(&self, access: &Admitted, query: &Query, capacity: usize, arrival: Arrival) -> Result<Answer, Status> {
        let catalog = access.catalog().inspect_err(|status| access.end(status.code))?;
        let may_read = &|service: &str| access.principal().may_read(service);
        let external = &|name: &Name| {
            let Some(hosts) = &self.external else { return Vec::new() };
            hosts.get(name).unwrap_or_else(|lookup| {
                // The response is built again once the lookup has finished.
                self.pending_lookup.set(Some(lookup));
                Vec::new()
            })
        };
        let view = View {
            catalog,
            may_read,
            may_see_node_of: &|instance| access.principal().may_see_node_of(instance),
            visible_part: &|service| access.principal().visible_part(service),
            external,
            server: arrival.destination.to_canonical(),
        };

        let mut answer = access.measure(|| self.zone.answer(&view, query, capacity));
        if access.registry().staleness() > CUT_OFF_AFTER {
            answer.forbid_caching();
        }
        access.end(if answer.code == ResponseCode::NoError { Code::Ok } else { Code::NotFound });
        Ok(answer)
    }
}

fn rejection(status: &Status) -> Answer {
    Answer::error(match status.code {
        Code::Unauthenticated | Code::PermissionDenied | Code::ResourceExhausted => ResponseCode::Refused,
        _ => ResponseCode::ServFail,
    })
}
