//! Discovers the initial members from DNS ([`srv`]) or from a [`registry`] in another cluster.
//!
//! Discovery runs once, before the data directory is created; later changes to its sources have no effect. The result
//! is equivalent to `--initial-cluster`.
//!
//! # Invariants
//!
//! - Responses are untrusted. They are parsed within bounds or rejected.
//! - Every request has a timeout. Only waiting for the registry and the other members is unbounded, and shutdown
//!   interrupts it.
//!
//! `config` parses the flags; `server` and `node` use the result.
//!
//! References: etcd `client/pkg/srv`, `server/etcdserver/api/v3discovery`; RFC 1035, 2782.

mod call;
mod registry;
mod srv;

use std::collections::BTreeMap;

use conclave_net::url::Endpoint;

use crate::config::{Config, Discovery};

/// Returns the initial members by name, including this one.
///
/// # Errors
/// Fails if discovery fails, with etcd's message where one exists.
pub async fn members(config: &Config, discovery: &Discovery) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    match discovery {
        Discovery::Srv(domain) => srv::members(config, domain).await,
        Discovery::Registry(registry) => registry::members(config, registry).await,
    }
}
