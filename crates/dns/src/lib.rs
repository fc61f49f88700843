//! An authoritative DNS responder for the service registry (`docs/discovery/dns.md`). The server owns the sockets.
//!
//! `message` decodes a query and encodes its response with hickory, `name` interprets the queried name, `zone` finds its
//! records, and `targets` chooses among a service's instances.
//!
//! # Invariants
//!
//! - Answers come from this member's catalog and need no leader. Until it is loaded, the response is SERVFAIL.
//! - NXDOMAIN is returned only if nothing exists at or below the name (RFC 8020).
//! - A service that the anonymous user may not read is indistinguishable from an unknown one.
//! - Queries are never forwarded, and responses are never answered.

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

use std::{net::IpAddr, rc::Rc, sync::Arc};

use conclave_api::RegistryAccess;
use conclave_net::network::Network;
use conclave_state::error::Code;
use hickory_proto::op::{Query, ResponseCode};

use message::Answer;
use zone::{View, Zone};

pub use message::Transport;
pub use metrics::Metrics;
pub use name::{Domain, is_label};

/// The settings of the zone.
#[derive(Clone, Debug)]
pub struct Options {
    pub domain: Domain,
    pub datacenter: String,
    /// How long resolvers may cache positive and negative answers.
    pub ttl_seconds: u32,
    /// The most A or AAAA records in an answer.
    pub max_addresses: usize,
    /// The networks from which queries are accepted.
    pub allowed: Vec<Network>,
}

/// How a query arrived.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub transport: Transport,
    pub source: IpAddr,
    pub destination: IpAddr,
}

/// Answers the queries of one thread.
pub struct Responder {
    access: Rc<RegistryAccess>,
    allowed: Vec<Network>,
    zone: Zone,
    metrics: Arc<Metrics>,
}

impl Responder {
    #[must_use]
    pub fn new(access: Rc<RegistryAccess>, options: Options, metrics: Arc<Metrics>) -> Self {
        Self { access, allowed: options.allowed.clone(), zone: Zone::new(options), metrics }
    }

    /// Returns whether `source` may send queries.
    #[must_use]
    pub fn allows(&self, source: IpAddr) -> bool {
        self.allowed.iter().any(|network| network.contains(source.to_canonical()))
    }

    /// Returns the response to a message, or `None` if the message is not a request.
    #[must_use]
    pub fn respond(&self, request: &[u8], arrival: Arrival) -> Option<Vec<u8>> {
        let response =
            message::respond(request, arrival.transport, |query, capacity| self.answer(query, capacity, arrival));
        self.metrics.count(arrival.transport, response.as_ref());
        response.map(|response| response.bytes)
    }

    fn answer(&self, query: &Query, capacity: usize, arrival: Arrival) -> Answer {
        if !self.allows(arrival.source) {
            return Answer::error(ResponseCode::Refused);
        }
        match self.access.anonymous().and_then(|principal| Ok((principal, self.access.catalog()?))) {
            Ok((principal, catalog)) => {
                let may_read = &|service: &str| principal.may_read(service);
                let view = View { catalog, may_read, server: arrival.destination.to_canonical() };
                self.zone.answer(&view, query, capacity)
            }
            Err(status) => Answer::error(match status.code {
                Code::Unauthenticated | Code::PermissionDenied | Code::ResourceExhausted => ResponseCode::Refused,
                _ => ResponseCode::ServFail,
            }),
        }
    }
}
