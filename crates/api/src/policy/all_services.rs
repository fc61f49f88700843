//! The *wide grants*: the permission on all services, and the permission on the registry's nodes.
//!
//! A service is normally governed by the permissions on its key prefix, `NAME/`. The registry's methods add two rules:
//!
//! - A permission on the prefix `*/`, which no service can have, covers all services. It is stored like any other, so
//!   every etcd client can grant it.
//! - The nodes are the instances of the hidden service `_nodes`. They need a permission on `_nodes/`, on `*/`, or on
//!   all keys that any service could have.
//!
//! A role must name exactly `*/` or `_nodes/`, because a range such as `!` to `a` contains both by accident.

use conclave_registry::{NODES, consul_records::service_with_prefix, service_prefix};
use conclave_state::{
    auth::{self, Access, PermittedRanges, User},
    error::Error,
    mvcc::ReadView,
    state::{self, Decision, Request, prefix_end},
};
use conclave_wire::{authpb::permission::Type, conclave::raft::v1::Caller};

use super::consul_rules::ConsulRules;

const PREFIX: &[u8] = b"*/";
/// No service's prefix sorts before this key. `service_prefix` percent-encodes non-ASCII letters (`é` becomes
/// `%C3%A9`), and `%` sorts before ASCII letters and digits.
const FIRST_SERVICE: &[u8] = b"%";

/// A user's wide grants for either reading or writing. Permissions on individual services are in [`PermittedRanges`].
#[derive(Clone, Copy, Default)]
pub(crate) struct WideGrants {
    pub(crate) all_services: bool,
    pub(crate) nodes: bool,
}

impl WideGrants {
    /// Finds the user's wide grants for reading or for writing. `ranges` are the keys on which the user has that
    /// `access`.
    pub(crate) fn of(view: &ReadView, user: &User, access: Access, ranges: &PermittedRanges) -> Self {
        let kind = if access == Access::Read { Type::Read } else { Type::Write };
        let is_granted_exactly = |prefix: &[u8]| {
            let end = prefix_end(prefix);
            let permissions = user.roles.iter().filter_map(|name| auth::role(&view.view, name)).flatten();
            let mut exact =
                permissions.filter(|permission| permission.key[..] == *prefix && permission.range_end[..] == end[..]);
            // `exact` is lazy, so the roles are read only if the user's ranges cover the prefix.
            ranges.cover(prefix, &end)
                && exact.any(|permission| [kind, Type::Readwrite].map(i32::from).contains(&permission.perm_type))
        };

        let all_services = is_granted_exactly(PREFIX);
        // A range end of `\0` means that there is no upper bound.
        let nodes = all_services || ranges.cover(FIRST_SERVICE, &[0]) || is_granted_exactly(&service_prefix(NODES));
        Self { all_services, nodes }
    }

    /// Returns whether these grants or `ranges` cover the service with this key prefix.
    pub(crate) fn cover(self, ranges: &PermittedRanges, prefix: &[u8]) -> bool {
        if is_of_nodes(prefix) { self.nodes } else { self.all_services || ranges.cover(prefix, &prefix_end(prefix)) }
    }
}

fn is_of_nodes(prefix: &[u8]) -> bool {
    prefix.strip_suffix(b"/") == Some(NODES.as_bytes())
}

/// Authorizes a registry method's access to a service's prefix. A Consul rule for `node` allows it too.
pub(crate) fn authorize(
    view: &ReadView,
    caller: Option<&Caller>,
    request: &Request<'_>,
    node: Option<&str>,
) -> Decision {
    let by_keys = state::authorize(&view.view, caller, request);
    let (prefix, access) = match *request {
        Request::Range { key, .. } => (key, Access::Read),
        Request::PutBelow(put) => (&put.key[..], Access::Write),
        _ => return by_keys,
    };

    // A wide grant can allow what the keys deny. The nodes need such a grant even if the keys allow them.
    let is_undecided = match by_keys {
        Ok(()) => is_of_nodes(prefix),
        Err(error) => error == Error::PermissionDenied,
    };
    if !is_undecided {
        return by_keys;
    }
    // An anonymous call gets here only with authentication disabled, and is allowed. Otherwise it got `UserEmpty`
    // above.
    let Some(caller) = caller else { return by_keys };

    let account = auth::account(&view.view, &caller.user);
    let user = account.user.as_ref().ok_or(Error::PermissionDenied)?;
    let ranges = account.permitted(access);
    let is_allowed_by = |rules: ConsulRules| {
        let service = service_with_prefix(prefix).filter(|service| service != NODES);
        service.is_some_and(|service| rules.services.allow(access, &service))
            || node.is_some_and(|node| rules.nodes.allow(access, node))
    };
    let is_allowed = WideGrants::of(view, user, access, ranges).cover(ranges, prefix)
        || ConsulRules::of(view, &account).is_some_and(is_allowed_by);
    is_allowed.then_some(()).ok_or(Error::PermissionDenied)
}
