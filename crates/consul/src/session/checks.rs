//! The health checks on which a session depends.
//!
//! Sessions have their node's liveness check by default. Agents are optional, so that check may be missing.

use conclave_registry::{Catalog, Health, consul_records::Session, liveness};

fn ids(session: &Session) -> impl Iterator<Item = &str> {
    let all = session.checks.iter().chain(&session.node_checks).chain(session.service_checks.iter().flatten());
    all.map(String::as_str)
}

/// Whether the session names a check that must be registered.
pub(super) fn need_registration(session: &Session) -> bool {
    ids(session).any(|id| id != liveness::CHECK_ID)
}

/// Whether the session depends on its node's liveness check, and on no other.
pub(crate) fn are_only_liveness(session: &Session) -> bool {
    ids(session).next().is_some() && !need_registration(session)
}

/// Whether the session has a check that can fail, which the leader must then poll.
pub(super) fn can_fail(catalog: &Catalog, session: &Session) -> bool {
    ids(session).any(|id| id != liveness::CHECK_ID || status(catalog, session, id).is_some())
}

/// Describes the first check that is missing or critical, in Consul's words.
pub(super) fn first_failure(catalog: &Catalog, session: &Session) -> Option<String> {
    ids(session).find_map(|id| match status(catalog, session, id) {
        None if id == liveness::CHECK_ID => None,
        None => Some(format!("Missing check '{id}' registration")),
        Some(health) => (!health.is_healthy()).then(|| format!("Check '{id}' is in critical state")),
    })
}

/// The status of a check on the session's node, or `None` if it is not registered.
fn status(catalog: &Catalog, session: &Session, id: &str) -> Option<Health> {
    // Sessions have the agent check by default. If an instance's check could stand in for it, a user who may write one
    // service could end the sessions of all other users on the node.
    let mut instances =
        if id == liveness::CHECK_ID { Vec::new() } else { catalog.find_by_check(&session.check_node, id) };
    instances.extend(catalog.node_record(&session.node));
    instances.iter().flat_map(|instance| &instance.checks).find(|check| &*check.id == id).map(|check| check.status)
}
