//! Confines a client to a key prefix.
//!
//! Keys are translated where messages are sent and received, so recipes are unaware of the prefix. Every message type
//! that carries keys must be listed in [`Namespace::add_to`] or [`Namespace::strip_from`].

use std::{any::Any, sync::Arc};

use bytes::Bytes;
use conclave_proto::{
    conclave::v1,
    etcdserverpb::{self as pb, request_op::Request, response_op::Response},
};

use crate::{Client, KeyValue, Keys};

/// A key prefix. The empty prefix changes nothing.
#[derive(Clone, Default)]
pub(crate) struct Namespace(Arc<str>);

impl Client {
    /// Returns a client that adds `prefix` to the keys that it sends, and removes it from those that it returns.
    ///
    /// It shares this client's connections. The prefix applies to watches, sessions and all recipes, and follows any prefix
    /// that this client has. Use a [`Guard::fence`](crate::Guard::fence) only in the namespace of its lock. Lease IDs,
    /// revisions and [`Client::admin`] remain cluster-wide. A namespace is not access control; use roles for that.
    ///
    /// ```no_run
    /// # async fn run(client: &conclave_client::Client) -> Result<(), conclave_client::Error> {
    /// client.namespace("staging/").put("colour", "blue").await?;
    /// assert!(client.get("staging/colour").await?.is_some());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn namespace(&self, prefix: &str) -> Self {
        Self { shared: Arc::clone(&self.shared), namespace: Namespace(self.namespace.name(prefix).into()) }
    }

    pub(crate) fn without_namespace(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), namespace: Namespace::default() }
    }
}

impl Namespace {
    /// Returns a name as the cluster stores it.
    pub(crate) fn name(&self, name: &str) -> String {
        format!("{}{name}", self.0)
    }

    /// Returns a range as the cluster stores it.
    pub(crate) fn keys(&self, keys: &Keys) -> Keys {
        let mut keys = keys.clone();
        self.add_to_range(&mut keys.key, &mut keys.end);
        keys
    }

    fn add_to_key(&self, key: &mut Bytes) {
        *key = [self.0.as_bytes(), key].concat().into();
    }

    fn add_to_range(&self, key: &mut Bytes, end: &mut Bytes) {
        // The empty key stays invalid. With the prefix it could be written, but no listing would return it.
        if !key.is_empty() || !end.is_empty() {
            self.add_to_key(key);
        }
        match end[..] {
            [] => {}
            // This end means all later keys, which must not reach beyond the namespace.
            [0] => *end = Keys::prefix(self.name("")).end,
            _ => self.add_to_key(end),
        }
    }

    /// Adds the prefix to the keys of a unary request.
    pub(crate) fn add_to(&self, request: &mut dyn Any) {
        if self.0.is_empty() {
            return;
        }
        if let Some(pb::RangeRequest { key, range_end, .. }) = request.downcast_mut() {
            self.add_to_range(key, range_end);
        } else if let Some(pb::DeleteRangeRequest { key, range_end, .. }) = request.downcast_mut() {
            self.add_to_range(key, range_end);
        } else if let Some(pb::PutRequest { key, .. }) = request.downcast_mut() {
            // Unlike `add_to_key`, this leaves an empty key invalid.
            self.add_to_range(key, &mut Bytes::new());
        } else if let Some(pb::TxnRequest { compare, success, failure }) = request.downcast_mut() {
            compare.iter_mut().for_each(|compare| self.add_to_range(&mut compare.key, &mut compare.range_end));
            for request in success.iter_mut().chain(failure).filter_map(|op| op.request.as_mut()) {
                match request {
                    Request::RequestRange(range) => self.add_to(range),
                    Request::RequestPut(put) => self.add_to(put),
                    Request::RequestDeleteRange(delete) => self.add_to(delete),
                    Request::RequestTxn(txn) => self.add_to(txn),
                }
            }
        } else if let Some(v1::PutNumberedRequest { prefix, .. }) = request.downcast_mut() {
            self.add_to_key(prefix);
        }
    }

    /// Returns whether the key had the prefix.
    fn strip_from_key(&self, key: &mut Bytes) -> bool {
        let is_inside = key.starts_with(self.0.as_bytes());
        if is_inside {
            *key = key.slice(self.0.len()..);
        }
        is_inside
    }

    fn strip_from_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for kv in kvs {
            self.strip_from_key(&mut kv.key);
        }
    }

    /// Removes the prefix from the keys of a response.
    pub(crate) fn strip_from(&self, response: &mut dyn Any) {
        if self.0.is_empty() {
            return;
        }
        if let Some(pb::RangeResponse { kvs, .. }) = response.downcast_mut() {
            self.strip_from_all(kvs);
        } else if let Some(pb::DeleteRangeResponse { prev_kvs, .. }) = response.downcast_mut() {
            self.strip_from_all(prev_kvs);
        } else if let Some(pb::PutResponse { prev_kv, .. }) = response.downcast_mut() {
            self.strip_from_all(prev_kv);
        } else if let Some(pb::TxnResponse { responses, .. }) = response.downcast_mut() {
            for response in responses.iter_mut().filter_map(|op| op.response.as_mut()) {
                match response {
                    Response::ResponseRange(range) => self.strip_from(range),
                    Response::ResponsePut(put) => self.strip_from(put),
                    Response::ResponseDeleteRange(delete) => self.strip_from(delete),
                    Response::ResponseTxn(txn) => self.strip_from(txn),
                }
            }
        } else if let Some(pb::WatchResponse { events, .. }) = response.downcast_mut() {
            self.strip_from_all(events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv)));
        } else if let Some(pb::LeaseTimeToLiveResponse { keys, .. }) = response.downcast_mut() {
            // A lease may also have keys outside the namespace, which are omitted.
            keys.retain_mut(|key| self.strip_from_key(key));
        } else if let Some(v1::PutNumberedResponse { key, .. }) = response.downcast_mut() {
            self.strip_from_key(key);
        }
    }
}
