//! Facts about the cluster. As in Consul they need no token, because clients' liveness checks send none.

use bytes::Bytes;
use conclave_state::members::{self, Member};
use http::Response;
use serde_json::{Value, json};

use crate::{Consul, for_agents::DNS_PORT_HEADER, reply};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusRoute {
    Leader,
    Peers,
    Datacenters,
}

impl Consul {
    pub(crate) fn status(&self, route: StatusRoute) -> Response<Bytes> {
        let handle = self.access.handle();
        // Readiness probes take any leader to mean that this member is ready.
        let leader = handle.status().leader.filter(|_| !handle.readiness().get().is_catching_up);
        let members = members::all(&handle.read_view().view);
        let value: Value = match route {
            StatusRoute::Leader => members.iter().find(|member| Some(member.id) == leader).map_or("", address).into(),
            StatusRoute::Peers => members.iter().filter(|member| !member.learner).map(address).collect(),
            StatusRoute::Datacenters => json!([self.options.datacenter]),
        };
        let mut response = reply::json(value.to_string());
        response.headers_mut().insert(DNS_PORT_HEADER, self.options.dns_port.unwrap_or(0).into());
        response
    }
}

pub(crate) fn address(member: &Member) -> &str {
    member.peer_urls.first().and_then(|url| url.rsplit("://").next()).unwrap_or_default()
}
