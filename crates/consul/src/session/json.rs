//! The JSON form of a session.

use conclave_registry::consul_records::{Behavior, Session};
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SessionJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    node: &'a str,
    lock_delay: u64,
    behavior: Behavior,
    #[serde(rename = "TTL")]
    ttl: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    checks: &'a [String],
    node_checks: &'a [String],
    service_checks: Option<Vec<ServiceCheck<'a>>>,
    create_index: i64,
    modify_index: i64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceCheck<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    namespace: &'a str,
}

impl<'a> SessionJson<'a> {
    pub(crate) fn of(session: &'a Session) -> Self {
        let service_checks = session.service_checks.as_ref();
        Self {
            id: &session.id,
            name: &session.name,
            node: &session.node,
            lock_delay: session.lock_delay_ns,
            behavior: session.behavior,
            ttl: &session.ttl,
            checks: &session.checks,
            node_checks: &session.node_checks,
            service_checks: service_checks.map(|ids| ids.iter().map(|id| ServiceCheck { id, namespace: "" }).collect()),
            create_index: session.create_index,
            modify_index: session.create_index,
        }
    }
}
