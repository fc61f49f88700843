//! The extra permissions that a put needs if it makes the leader write other keys.
//!
//! The key `conclave/checks/KEY` defines a health check. If its value has a `record`, the leader publishes that service
//! record at `KEY` on the user's behalf. So the user must be allowed to write `KEY` too. For the same reason, only the
//! root role may write the registry's own keys directly.

use conclave_registry::{CHECKS_PREFIX, checked_record, is_reserved};
use conclave_state::{
    mvcc::ReadView,
    state::{self, Decision, Request},
};
use conclave_wire::{
    conclave::raft::v1::Caller,
    etcdserverpb::{self as pb, request_op},
};

/// Checks every put in `request`. The caller checks the ordinary permissions on the keys themselves.
pub(crate) fn authorize(view: &ReadView, caller: Option<&Caller>, request: &Request<'_>) -> Decision {
    match *request {
        Request::Put(put) | Request::PutBelow(put)
            if put.key.starts_with(CHECKS_PREFIX) && checked_record(&put.value).is_some() =>
        {
            let record = pb::PutRequest { key: put.key.slice(CHECKS_PREFIX.len()..), ..Default::default() };
            // `PutBelow` appends its revision to the key. The record's key is thus unknown, and only root may write it.
            let needed = if matches!(request, Request::Put(_)) { Request::Put(&record) } else { Request::Root };
            state::authorize(&view.view, caller, &needed)
        }
        Request::Put(put) | Request::PutBelow(put) if is_reserved(&put.key) => {
            state::authorize(&view.view, caller, &Request::Root)
        }
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(request_op::Request::RequestPut(put)) => authorize(view, caller, &Request::Put(put)),
            Some(request_op::Request::RequestTxn(txn)) => authorize(view, caller, &Request::Txn(txn)),
            _ => Ok(()),
        }),
        _ => Ok(()),
    }
}
