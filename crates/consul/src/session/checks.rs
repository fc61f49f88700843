//! The health checks on which a session depends.

use conclave_registry::{Catalog, consul_records::Session};

/// Consul's check that a node's agent is running. Conclave has no agents, so it never fails.
pub(super) const AGENT_CHECK: &str = "serfHealth";

/// The IDs of the session's checks that can fail.
pub(super) fn of(session: &Session) -> impl Iterator<Item = &str> {
    let all = session.checks.iter().chain(&session.node_checks).chain(session.service_checks.iter().flatten());
    all.map(String::as_str).filter(|id| *id != AGENT_CHECK)
}

/// Describes the first check that is missing or critical, in Consul's words.
pub(super) fn first_failure(catalog: &Catalog, session: &Session) -> Option<String> {
    of(session).find_map(|id| {
        let mut instances = catalog.find_by_check(&session.check_node, id);
        instances.extend(catalog.node_record(&session.node));
        match instances.iter().flat_map(|instance| &instance.checks).find(|check| &*check.id == id) {
            None => Some(format!("Missing check '{id}' registration")),
            Some(check) => (!check.status.is_healthy()).then(|| format!("Check '{id}' is in critical state")),
        }
    })
}
