//! The table of routes.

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
}

impl Route {
    fn argument_name(self) -> &'static str {
        match self {
            Self::Service(_) | Self::Agent(AgentRoute::HealthByName) => "service name",
            Self::List(List::ChecksInState) => "check state",
            Self::List(_) => "node name",
            Self::Write(WriteRoute::RemoveCheck | WriteRoute::SetCheck(_) | WriteRoute::UpdateCheck) => "check ID",
            _ => "service ID",
        }
    }

    pub(crate) fn kind(self) -> OperationKind {
        match self {
            Self::Status(_) => OperationKind::Public,
            Self::Service(_) | Self::List(_) | Self::Members(_) | Self::Agent(_) => OperationKind::Read,
            Self::Write(WriteRoute::SetCheck(_) | WriteRoute::UpdateCheck) => OperationKind::SignOfLife,
            Self::Write(_) => OperationKind::Write,
        }
    }
}

/// Paths below `/v1/`. The first match applies. After a final slash, the rest of the path is an argument.
pub(crate) const ROUTES: &[(&str, Route)] = &[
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
    let found = ROUTES.iter().find_map(|&(pattern, route)| {
        let rest = relative.strip_prefix(pattern)?;
        (rest.is_empty() || pattern.ends_with('/')).then_some((pattern, route, rest))
    });
    let Some((pattern, route, rest)) = found else {
        // Clients would read 404 as "no such key".
        let text = format!(
            "Conclave does not implement {path}. It supports Consul's catalog, health and registration routes; \
             for keys, locks and users, use the etcd API"
        );
        return Err(Error::new(StatusCode::NOT_IMPLEMENTED, text));
    };
    let expected = if matches!(route, Route::Write(_)) { Method::PUT } else { Method::GET };
    if *method != expected {
        return Err(Error::new(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed; use {expected}")));
    }
    if pattern.ends_with('/') && rest.is_empty() {
        return Err(Error::invalid(format!("Missing {}", route.argument_name())));
    }
    let argument = percent_decode_str(rest).decode_utf8().map_err(|_| Error::invalid("the path is not valid UTF-8"))?;
    Ok(Match { pattern, route, argument: argument.into_owned() })
}
