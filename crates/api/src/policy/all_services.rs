//! The permission on all services, which grants none of their keys.
//!
//! A service is governed by the permissions on its key prefix. The registry's methods also accept a permission on the
//! prefix `*/`, which no service can have. It is stored like any other, so every etcd client can grant it.

use bytes::Bytes;
use conclave_registry::service_prefix;
use conclave_state::{
    auth::PermittedRanges,
    error::Error,
    mvcc::ReadView,
    state::{self, Decision, Request, prefix_end},
};
use conclave_wire::{conclave::raft::v1::Caller, etcdserverpb::PutRequest};

const PREFIX: &[u8] = b"*/";
const PREFIX_END: &[u8] = b"*0";

pub(crate) fn covers(ranges: &PermittedRanges, service: &str) -> bool {
    let prefix = service_prefix(service);
    ranges.cover(&prefix, &prefix_end(&prefix)) || ranges.cover(PREFIX, PREFIX_END)
}

/// Authorizes a registry method's access to a service's prefix by the permission on all services.
pub(super) fn authorize(view: &ReadView, caller: Option<&Caller>, request: &Request<'_>) -> Decision {
    match request {
        Request::Range { .. } => {
            state::authorize(&view.view, caller, &Request::Range { key: PREFIX, range_end: PREFIX_END })
        }
        Request::PutBelow(_) => {
            let all = PutRequest { key: Bytes::from_static(PREFIX), ..Default::default() };
            state::authorize(&view.view, caller, &Request::PutBelow(&all))
        }
        _ => Err(Error::PermissionDenied),
    }
}
