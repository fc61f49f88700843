//! The conditions that Consul's rules put on a registration, beyond the right to each record that it writes.
//!
//! They apply only to callers with such rules. Others keep the rights that their key permissions give.

use conclave_api::Principal;
use conclave_registry::{Catalog, Instance};

use crate::{
    catalog::{denied, node_denied},
    json::Node,
    reply::Error,
};

/// Whether the caller has rules, and they do not let it change the node.
pub(crate) fn is_kept_from_node(principal: &Principal, catalog: &Catalog, name: &str) -> bool {
    principal.rules().is_some() && !principal.may_write_node(catalog.node_spelling(name).as_deref().unwrap_or(name))
}

/// Fails unless the node exists, and already is as `given` describes it.
pub(crate) fn check_node_is_unchanged(catalog: &Catalog, name: &str, given: Option<&Instance>) -> Result<(), Error> {
    let of_voter =
        || catalog.members()?.instances().iter().find(|voter| voter.node.eq_ignore_ascii_case(name)).cloned();
    let known = catalog.node_record(name).or_else(|| catalog.on_node(name).into_iter().next()).or_else(of_voter);

    let is_unchanged = |known: &Instance| {
        given.is_none_or(|given| {
            Node::of(given, /* datacenter */ "").is_like(&Node::of(known, /* datacenter */ ""))
        })
    };
    if known.as_deref().is_some_and(is_unchanged) { Ok(()) } else { Err(node_denied("write", name)) }
}

/// Fails if the instance takes the ID of an instance that the caller's rules protect.
pub(crate) fn check_may_take_id(principal: &Principal, catalog: &Catalog, instance: &Instance) -> Result<(), Error> {
    let same_id = catalog.find_instances(&instance.node, &instance.id);
    if principal.rules().is_some() && same_id.iter().any(|other| !principal.may_change(other)) {
        return Err(Error::denied(&format!(
            "the ID {:?} belongs to a service that the caller may not write",
            instance.id
        )));
    }
    Ok(())
}

/// The error for a caller that may not change this instance or node.
pub(crate) fn change_denied(instance: &Instance) -> Error {
    if instance.is_node() { node_denied("write", &instance.node) } else { denied("write", &instance.service) }
}
