//! Reads about the caller's own node.

use std::sync::Arc;

use conclave_api::Principal;
use conclave_registry::{Catalog, Health, Instance};
use http::StatusCode;
use serde_json::{Value, json};

use crate::{
    Consul,
    caller::Caller,
    json::{AgentHealth, Array, Check, Object, Service, node_id},
    params::Params,
    reply::{self, Reply},
};

/// The release whose replies the tests compare with ours. Some clients choose features by this version.
const CONSUL_VERSION: &str = "1.7.3";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentRoute {
    Services,
    Service,
    Checks,
    HealthById,
    HealthByName,
}

impl AgentRoute {
    fn select(self, catalog: &Catalog, node: &str, argument: &str) -> Vec<Arc<Instance>> {
        let services = match self {
            Self::Service | Self::HealthById => return catalog.find_instances(node, argument),
            Self::HealthByName => catalog.service_ignoring_case(argument).into_iter().collect(),
            Self::Services | Self::Checks => catalog.services(),
        };
        let instances = services.iter().flat_map(|service| service.instances());
        instances.filter(|instance| instance.managed && *instance.node == *node).cloned().collect()
    }
}

impl Consul {
    pub(crate) async fn agent(
        &self,
        route: AgentRoute,
        argument: &str,
        params: &Params,
        caller: &Caller,
        principal: &Principal,
    ) -> Reply {
        let catalog = if params.stale { self.access.catalog()? } else { self.access.linearizable().await? };
        let (index, mut found) = (catalog.index(), route.select(catalog, caller.node(), argument));
        found.retain(|instance| principal.may_read(&instance.service));
        if found.is_empty() && matches!(route, AgentRoute::Service | AgentRoute::HealthById) {
            return Err(caller.unknown("service", argument));
        }
        let worst = found.iter().map(|instance| instance.health()).max();
        let body = self.access.json_reply(move |out| {
            let mut found = found.iter().map(Arc::as_ref);
            match route {
                AgentRoute::Services => {
                    out.encode(&Object(found.map(|instance| (&instance.id, Service::of(instance)))))
                }
                AgentRoute::Service => out.encode(&found.next().map(Service::of)),
                AgentRoute::Checks => {
                    out.encode(&Object(found.flat_map(Check::all).map(|check| (check.id.clone(), check))))
                }
                AgentRoute::HealthById => out.encode(&found.next().map(AgentHealth::of)),
                AgentRoute::HealthByName => out.encode(&Array(found.map(AgentHealth::of))),
            }
        });
        if !matches!(route, AgentRoute::HealthById | AgentRoute::HealthByName) {
            return Ok(self.indexed(body.await?, index));
        }
        let mut response = if params.as_text {
            reply::text(worst.unwrap_or(Health::Critical).as_str())
        } else {
            reply::json(body.await?)
        };
        *response.status_mut() = match worst {
            None => StatusCode::NOT_FOUND,
            Some(Health::Passing) => StatusCode::OK,
            Some(Health::Warning) => StatusCode::TOO_MANY_REQUESTS,
            Some(Health::Critical | Health::Maintenance) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Ok(response)
    }

    /// The reply of `agent/self`. The Go client requires every top-level value to be an object.
    pub(crate) fn identity(&self, Caller { host, .. }: &Caller) -> Value {
        const ALIVE: u8 = 1;
        let datacenter = &self.options.datacenter;
        json!({
            "Config": {
                "Datacenter": datacenter,
                "PrimaryDatacenter": datacenter,
                "NodeName": host,
                "NodeID": node_id(host),
                "Server": false,
                "Version": CONSUL_VERSION,
            },
            "DebugConfig": {},
            "Member": { "Name": host, "Addr": host, "Port": 0, "Tags": { "dc": datacenter }, "Status": ALIVE },
            "Meta": { "conclave-version": env!("CARGO_PKG_VERSION") },
            "Stats": {},
        })
    }
}
