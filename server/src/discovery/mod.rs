//! Who the members of a new cluster are, where the start line does not name them: from DNS ([`srv`]) or from a registry in
//! another cluster ([`registry`]).
//!
//! Asked once, before a member's folder is made; a member that has one knows its cluster, whatever these say later. What comes
//! out is what `--initial-cluster` would have said, so everything behind it is the same.
//!
//! *Invariants*
//! - Answers are the network's: whatever they hold, they are read within bounds or refused (`dns::tests::garbage`).
//! - No wait without a bound, but the one for members that have not come yet, which an end interrupts.
//!
//! *Not here*: what the flags mean (`config`), what becomes of the answer (`server`, `node`).
//!
//! References: etcd `client/pkg/srv`, `server/etcdserver/api/v3discovery`; RFC 1035, 2782.

mod call;
mod dns;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod registry;
mod srv;

use std::collections::BTreeMap;

pub use srv::for_clients;

use crate::config::{Config, Discovery, Endpoint};

/// The members of a new cluster, this one among them, by name.
///
/// # Errors
/// In etcd's words, where it has any.
pub async fn members(config: &Config, how: &Discovery) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    match how {
        Discovery::Srv(domain) => srv::members(config, domain).await,
        Discovery::Registry(registry) => registry::members(config, registry).await,
    }
}
