//! The permission that a health check needs to publish a service record.
//!
//! The leader writes the record on behalf of the user that defined the check, so that user must be allowed to write it.

use bytes::Bytes;
use conclave_proto::{
    conclave::raft::v1::Caller,
    etcdserverpb::{self as pb, request_op},
};
use conclave_state::{
    auth,
    mvcc::ReadView,
    state::{self, Decision, Request},
};

/// Each key under this prefix defines a health check. The rest of the key is the key of its record.
pub const CHECKS_PREFIX: &[u8] = b"conclave/checks/";

/// The record that a check's definition asks the leader to publish, if any.
#[must_use]
pub fn checked_record(definition: &[u8]) -> Option<Bytes> {
    let definition: serde_json::Value = serde_json::from_slice(definition).ok()?;
    definition.get("record").map(|record| record.to_string().into())
}

/// The user as which the leader publishes and withdraws records.
#[must_use]
pub fn check_publisher(view: &ReadView) -> Option<Caller> {
    view.guarded.then(|| Caller { user: "root".to_owned(), auth_revision: auth::status(&view.view).revision })
}

pub(crate) fn authorize(view: &ReadView, caller: Option<&Caller>, request: &Request<'_>) -> Decision {
    match *request {
        Request::Put(put) | Request::PutBelow(put)
            if put.key.starts_with(CHECKS_PREFIX) && checked_record(&put.value).is_some() =>
        {
            let record = pb::PutRequest { key: put.key.slice(CHECKS_PREFIX.len()..), ..Default::default() };
            // The key of a numbered put is not known yet.
            let needed = if matches!(request, Request::Put(_)) { Request::Put(&record) } else { Request::Root };
            state::authorize(&view.view, caller, &needed)
        }
        Request::Txn(txn) => txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(request_op::Request::RequestPut(put)) => authorize(view, caller, &Request::Put(put)),
            Some(request_op::Request::RequestTxn(txn)) => authorize(view, caller, &Request::Txn(txn)),
            _ => Ok(()),
        }),
        _ => Ok(()),
    }
}
