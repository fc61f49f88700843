//! Maps the method and path of a request to a route of Consul's HTTP API, or to an error that says why there is none.

use conclave_api::OperationKind;
use conclave_registry::Health;
use http::{Method, StatusCode};
use percent_encoding::percent_decode_str;

use crate::{
    agent::AgentRoute,
    listing::{List, ServiceView},
    members::MembersRoute,
    reply::Error,
    status::StatusRoute,
    store_routes::StoreRoute,
    write::WriteRoute,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Status(StatusRoute),
    Service(ServiceView),
    List(List),
    Members(MembersRoute),
    Agent(AgentRoute),
    Write(WriteRoute),
    Store(StoreRoute),
    /// A heartbeat that carries its own proof instead of a token.
    Alive,
    /// An agent's report of a registration that it has refused. The cause may be that it has no valid token.
    AgentRefusal,
}

impl Route {
    /// What the rest of the path stands for, for the error that reports it missing.
    fn argument_name(self) -> &'static str {
        match self {
            Self::Service(_) | Self::Agent(AgentRoute::HealthByName) => "service name",
            Self::List(List::ChecksInState) => "check state",
            Self::List(_) | Self::Write(WriteRoute::ForceLeave) => "node name",
            Self::Write(WriteRoute::RemoveCheck | WriteRoute::SetCheck(_) | WriteRoute::UpdateCheck) => "check ID",
            _ => "service ID",
        }
    }

    /// Classifies the route for admission. A *sign of life* is a request that keeps a lease, session or check alive.
    pub(crate) fn kind(self) -> OperationKind {
        match self {
            Self::Status(_) | Self::Alive | Self::AgentRefusal => OperationKind::Public,
            Self::Service(_) | Self::List(_) | Self::Members(_) | Self::Agent(_) => OperationKind::Read,
            Self::Write(WriteRoute::SetCheck(_) | WriteRoute::UpdateCheck) => OperationKind::SignOfLife,
            Self::Write(_) => OperationKind::Write,
            Self::Store(route) => route.kind(),
        }
    }

    pub(crate) fn method(self) -> Method {
        match self {
            Self::Store(route) => route.method(),
            Self::Write(_) | Self::Alive | Self::AgentRefusal => Method::PUT,
            _ => Method::GET,
        }
    }
}

/// Paths below `/v1/`. The first match applies. After a final slash, the rest of the path is an argument.
pub(crate) const ROUTES: &[(&str, Route)] = &[
    ("kv/", Route::Store(StoreRoute::GetKey)),
    ("kv/", Route::Store(StoreRoute::PutKey)),
    ("kv/", Route::Store(StoreRoute::DeleteKey)),
    ("txn", Route::Store(StoreRoute::Txn)),
    ("session/create", Route::Store(StoreRoute::CreateSession)),
    ("session/renew/", Route::Store(StoreRoute::RenewSession)),
    ("session/destroy/", Route::Store(StoreRoute::DestroySession)),
    ("session/info/", Route::Store(StoreRoute::SessionInfo)),
    ("session/node/", Route::Store(StoreRoute::NodeSessions)),
    ("session/list", Route::Store(StoreRoute::Sessions)),
    ("acl/token/self", Route::Store(StoreRoute::OwnToken)),
    ("health/service/", Route::Service(ServiceView::Health)),
    ("health/checks/", Route::Service(ServiceView::Checks)),
    ("health/state/", Route::List(List::ChecksInState)),
    ("health/node/", Route::List(List::NodeChecks)),
    ("catalog/service/", Route::Service(ServiceView::Catalog)),
    ("catalog/services", Route::List(List::Services)),
    ("catalog/nodes", Route::List(List::Nodes)),
    ("catalog/node/", Route::List(List::NodeServiceMap)),
    ("catalog/node-services/", Route::List(List::NodeServiceArray)),
    ("catalog/datacenters", Route::Status(StatusRoute::Datacenters)),
    ("catalog/register", Route::Write(WriteRoute::CatalogRegister)),
    ("catalog/deregister", Route::Write(WriteRoute::CatalogDeregister)),
    ("status/leader", Route::Status(StatusRoute::Leader)),
    ("status/peers", Route::Status(StatusRoute::Peers)),
    ("agent/service/register", Route::Write(WriteRoute::Register)),
    ("agent/service/deregister/", Route::Write(WriteRoute::Deregister)),
    ("agent/service/maintenance/", Route::Write(WriteRoute::Maintenance)),
    ("agent/check/register", Route::Write(WriteRoute::AddCheck)),
    ("agent/check/deregister/", Route::Write(WriteRoute::RemoveCheck)),
    ("agent/check/pass/", Route::Write(WriteRoute::SetCheck(Health::Passing))),
    ("agent/check/warn/", Route::Write(WriteRoute::SetCheck(Health::Warning))),
    ("agent/check/fail/", Route::Write(WriteRoute::SetCheck(Health::Critical))),
    ("agent/check/update/", Route::Write(WriteRoute::UpdateCheck)),
    ("agent/force-leave/", Route::Write(WriteRoute::ForceLeave)),
    ("agent/alive", Route::Alive),
    ("agent/refusal", Route::AgentRefusal),
    ("agent/self", Route::Members(MembersRoute::Identity)),
    ("agent/members", Route::Members(MembersRoute::List)),
    ("operator/raft/configuration", Route::Members(MembersRoute::Raft)),
    ("agent/maintenance", Route::Write(WriteRoute::NodeMaintenance)),
    ("agent/services", Route::Agent(AgentRoute::Services)),
    ("agent/service/", Route::Agent(AgentRoute::Service)),
    ("agent/checks", Route::Agent(AgentRoute::Checks)),
    ("agent/health/service/id/", Route::Agent(AgentRoute::HealthById)),
    ("agent/health/service/name/", Route::Agent(AgentRoute::HealthByName)),
];

/// The prefixes of the paths that are not implemented, and why. The first match applies, and the last matches all.
const OUT_OF_SCOPE: &[(&[&str], &str)] = &[
    (
        &[
            "connect/",
            "agent/connect/",
            "catalog/connect/",
            "catalog/gateway",
            "health/connect/",
            "health/ingress/",
            "config",
            "discovery-chain/",
        ],
        "The service mesh is out of scope",
    ),
    (
        &["agent/join", "agent/leave", "coordinate/", "event/", "operator/keyring", "operator/segment"],
        "Gossip is out of scope",
    ),
    (&["peering", "exported-services", "operator/area", "acl/replication"], "Federation is out of scope"),
    (&["acl/", "agent/token/"], "Tokens, users and roles are managed with conclavectl"),
    (&["snapshot", "operator/"], "Backups and members are managed with conclavectl"),
    (&[""], "It serves Consul's catalog, health, agent, key, session and transaction routes"),
];

#[derive(Debug)]
pub(crate) struct Match {
    pub(crate) pattern: &'static str,
    pub(crate) route: Route,
    pub(crate) argument: String,
}

pub(crate) fn find(method: &Method, path: &str) -> Result<Match, Error> {
    let Some(relative) = path.strip_prefix("/v1/") else {
        return Err(Error::new(
            StatusCode::NOT_FOUND,
            "this port serves Consul's HTTP API, whose paths start with /v1/",
        ));
    };

    // Match the path first, and the method afterwards: one pattern can have a route for each method.
    let found = ROUTES.iter().find_map(|&(pattern, _)| {
        let rest = relative.strip_prefix(pattern)?;
        (rest.is_empty() || pattern.ends_with('/')).then_some((pattern, rest))
    });
    let Some((pattern, rest)) = found else {
        let scope =
            OUT_OF_SCOPE.iter().find(|(prefixes, _)| prefixes.iter().any(|prefix| relative.starts_with(prefix)));
        let reason = scope.map_or("", |(_, reason)| *reason);
        // Clients would read 404 as an empty result.
        return Err(Error::new(StatusCode::NOT_IMPLEMENTED, format!("Conclave does not implement {path}. {reason}")));
    };

    let routes = || ROUTES.iter().filter(|(other, _)| *other == pattern).map(|(_, route)| *route);
    let Some(route) = routes().find(|route| route.method() == *method) else {
        let allowed = routes().map(|route| route.method().to_string()).collect::<Vec<_>>().join(" or ");
        return Err(Error::new(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed; use {allowed}")));
    };

    // The store's routes check their own argument, because an empty key prefix is valid.
    if pattern.ends_with('/') && rest.is_empty() && !matches!(route, Route::Store(_)) {
        return Err(Error::invalid(format!("Missing {}", route.argument_name())));
    }
    let argument = percent_decode_str(rest).decode_utf8().map_err(|_| Error::invalid("the path is not valid UTF-8"))?;
    Ok(Match { pattern, route, argument: argument.into_owned() })
}
