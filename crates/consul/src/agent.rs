//! Reads about the caller's own node.
//!
//! In Consul, the agent on the caller's machine answers these. Here a member selects the catalog's instances on the
//! node of the [`Caller`].

use std::{sync::Arc, time::Duration};

use conclave_api::Principal;
use conclave_registry::{Catalog, Health, Instance};
use http::{HeaderValue, StatusCode};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    Consul,
    caller::Caller,
    catalog::Query,
    json::{AgentHealth, Array, Check, Object, Service},
    params::Params,
    reply::{self, Error, Reply},
    reply_filter::ReplyFilter,
};

/// How long `agent/health` waits for a current catalog before it uses this member's.
const HEALTH_VIEW_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentRoute {
    Services,
    Service,
    Checks,
    HealthById,
    HealthByName,
}

impl AgentRoute {
    /// Returns the caller's instances that the route covers. `argument` is the ID or service name in the path.
    fn select(self, catalog: &Catalog, caller: &Caller, argument: &str, principal: &Principal) -> Vec<Arc<Instance>> {
        let node = caller.node();
        let mut found = match self {
            Self::Service | Self::HealthById => catalog.find_instances(node, argument),
            // With `--consul-id-scope=cluster`, instances are stored without a node, so all services are searched.
            _ if node.is_empty() => {
                catalog.services().iter().flat_map(|service| service.instances()).cloned().collect()
            }
            _ => catalog.on_node(node),
        };

        // Omit records that clients wrote as plain keys, and the node's own record, which is stored as an instance too.
        // Only the list of checks needs the latter, for the checks of the node itself.
        found.retain(|instance| instance.managed && !instance.is_node() && *instance.node == *node);
        match self {
            Self::HealthByName => found.retain(|instance| instance.service.eq_ignore_ascii_case(argument)),
            Self::Checks => found.extend(catalog.node_record(&caller.node_name)),
            Self::Services | Self::Service | Self::HealthById => {}
        }
        // Unlike the catalog, an agent shows its services without a right to its node.
        found.retain(
            |one| if one.is_node() { principal.may_read_node(&one.node) } else { principal.may_read(&one.service) },
        );
        found
    }

    /// Fails if the route names one service, and the caller's Consul rules do not let it read that.
    fn check_rules(
        self,
        catalog: &Catalog,
        caller: &Caller,
        argument: &str,
        principal: &Principal,
    ) -> Result<(), Error> {
        let is_readable = match self {
            Self::Services | Self::Checks => true,
            Self::HealthByName => principal.may_read(argument),
            Self::Service | Self::HealthById => {
                let found = catalog.find_instances(caller.node(), argument);
                found.is_empty() || found.iter().any(|instance| principal.may_read(&instance.service))
            }
        };
        if is_readable || principal.rules().is_none() {
            return Ok(());
        }
        Err(Error::denied("this needs read permission on the service"))
    }
}

impl Consul {
    pub(crate) async fn agent(
        &self,
        route: AgentRoute,
        argument: &str,
        params: &Params,
        caller: Caller,
        principal: Principal,
    ) -> Reply {
        if matches!(route, AgentRoute::HealthById | AgentRoute::HealthByName) {
            // Load balancers poll these routes, and would take an error for the failure of every instance.
            // So this member's own catalog is used if no current one is available in time.
            let mut current = None;
            if self.has_leader() && !self.may_be_stale(params) {
                current = timeout(HEALTH_VIEW_TIMEOUT, self.access.linearizable()).await.ok().and_then(Result::ok);
            }
            let catalog = match current {
                Some(catalog) => catalog,
                None => self.access.catalog()?,
            };
            let caller = caller.identify(Some(catalog));
            route.check_rules(catalog, &caller, argument, &principal)?;
            let found = route.select(catalog, &caller, argument, &principal);
            return self.agent_health(route, self.with_latest_outputs(&found), params).await;
        }

        let query = self.start_catalog_query(params).await?;
        let caller = caller.identify(Some(query.catalog));
        route.check_rules(query.catalog, &caller, argument, &principal)?;
        if route == AgentRoute::Service {
            return self.agent_service(&query, argument, &params.hash, &caller, principal).await;
        }

        let index = query.catalog.index();
        let found = self.with_latest_outputs(&route.select(query.catalog, &caller, argument, &principal));
        let body = self.encode_filtered(ReplyFilter::parse(&params.expression)?, move |out, filter| {
            let found = found.iter().map(Arc::as_ref);
            if route == AgentRoute::Services {
                let services = found.map(Service::of).filter(|service| filter.keeps(service));
                out.encode(&Object(services.map(|service| (service.id, service))));
            } else {
                let checks = found.flat_map(Check::all).filter(|check| filter.keeps(check));
                out.encode(&Object(checks.map(|check| (check.id.clone(), check))));
            }
        });
        Ok(self.indexed(body.await?, index))
    }

    /// Adds the check outputs that this member has received but not stored.
    fn with_latest_outputs(&self, instances: &[Arc<Instance>]) -> Vec<Arc<Instance>> {
        instances.iter().map(|instance| self.access.registry().with_latest_outputs(instance)).collect()
    }

    /// Answers `agent/service/ID`. Other blocking queries wait for an index to advance. This one waits until the
    /// instance's content hash differs from `seen_hash`.
    async fn agent_service(
        &self,
        query: &Query<'_>,
        id: &str,
        seen_hash: &str,
        caller: &Caller,
        mut principal: Principal,
    ) -> Reply {
        let catalog = query.catalog;
        let find =
            |principal: &Principal| AgentRoute::Service.select(catalog, caller, id, principal).into_iter().next();
        // While the hash matches, returns the instance and the index after which to wait for a change.
        let unchanged = || {
            let index = catalog.index();
            let instance = find(&principal)?;
            (Service::hashed(&instance).content_hash? == seen_hash).then_some((instance, index))
        };
        if unchanged().is_some() {
            let changed = async {
                while let Some((instance, index)) = unchanged() {
                    catalog.service_changed(&instance.service, index).await;
                }
            };
            // The caller's permissions may change during the wait, so `block` returns the current ones.
            let refreshed = query.block(changed, &principal).await?;
            principal = refreshed;
        }

        let instance = find(&principal).ok_or_else(|| caller.unknown_id_error("service", id))?;
        let hash = Service::hashed(&instance).content_hash.and_then(|hash| HeaderValue::try_from(hash).ok());
        let body = self.access.json_reply(move |out| out.encode(&Service::hashed(&instance))).await?;
        let mut response = self.indexed(body, catalog.index());
        if let Some(hash) = hash {
            response.headers_mut().insert("x-consul-contenthash", hash);
        }
        Ok(response)
    }

    /// Reports the worst health among `found`. As in Consul, the HTTP status encodes it, with 429 for a warning.
    async fn agent_health(&self, route: AgentRoute, found: Vec<Arc<Instance>>, params: &Params) -> Reply {
        let worst = found.iter().map(|instance| instance.health()).max();
        let body = self.access.json_reply(move |out| match (route, found.first()) {
            (AgentRoute::HealthById, Some(instance)) => out.encode(&AgentHealth::of(instance)),
            (AgentRoute::HealthById, None) => {
                out.encode(&json!({ "AggregatedStatus": "critical", "Service": null, "Checks": null }))
            }
            _ => out.encode(&Array(found.iter().map(|instance| AgentHealth::of(instance)))),
        });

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
}
