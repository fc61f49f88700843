//! Transparently confines client keys to a prefix.
//!
//! The `prefix_*` methods add the prefix to requests, and the `strip*` methods remove it from responses.

use bytes::Bytes;
use conclave_wire::{
    conclave::v1,
    etcdserverpb::{self as pb, request_op, response_op},
    mvccpb::{Event, KeyValue},
    v3electionpb::LeaderKey,
};

/// The prefix added to every key. May be empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Namespace(pub(super) Bytes);

/// The range end that means the end of the key space.
const WITHOUT_END: &[u8] = &[0];

impl Namespace {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Prefixes the name of a lock or election, which may be empty.
    pub(super) fn prefix_name(&self, name: &mut Bytes) {
        *name = [&self.0[..], &name[..]].concat().into();
    }

    /// Prefixes a key. An empty key is left for the member to reject.
    pub(super) fn prefix_key(&self, key: &mut Bytes) {
        if !key.is_empty() {
            self.prefix_name(key);
        }
    }

    pub(super) fn prefix_leader(&self, leader: &mut Option<LeaderKey>) {
        if let Some(leader) = leader {
            self.prefix_name(&mut leader.name);
            self.prefix_key(&mut leader.key);
        }
    }

    pub(super) fn prefix_watch_many(&self, request: &mut v1::WatchRequest) {
        let Some(v1::watch_request::Request::Create(create)) = &mut request.request else { return };
        let first = create.watch.get_or_insert_default();
        let others = create.also.iter_mut().map(|range| (&mut range.key, &mut range.range_end));
        for (key, end) in others.chain([(&mut first.key, &mut first.range_end)]) {
            // A member does not reject an empty key in a watch, but takes it for the lowest key.
            if key.is_empty() {
                *key = Bytes::from_static(&[0]);
            }
            self.prefix_range(key, end);
        }
    }

    /// Prefixes a range. An empty end, which means a single key, stays empty. An open range ends with the namespace.
    pub(super) fn prefix_range(&self, key: &mut Bytes, end: &mut Bytes) {
        if self.is_empty() {
            return;
        }
        self.prefix_key(key);
        if &end[..] == WITHOUT_END {
            *end = self.end();
        } else {
            self.prefix_key(end);
        }
    }

    /// Returns the first key after the namespace, or [`WITHOUT_END`] if there is none.
    fn end(&self) -> Bytes {
        let mut end = self.0.to_vec();
        while let Some(last) = end.pop() {
            if last < u8::MAX {
                end.push(last + 1);
                return end.into();
            }
        }
        Bytes::from_static(WITHOUT_END)
    }

    pub(super) fn prefix_transaction(&self, txn: &mut pb::TxnRequest) {
        txn.compare.iter_mut().for_each(|compare| self.prefix_range(&mut compare.key, &mut compare.range_end));
        for operation in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut operation.request {
                Some(request_op::Request::RequestRange(range)) => {
                    self.prefix_range(&mut range.key, &mut range.range_end)
                }
                Some(request_op::Request::RequestPut(put)) => self.prefix_put(put),
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    self.prefix_range(&mut delete.key, &mut delete.range_end);
                }
                Some(request_op::Request::RequestTxn(txn)) => self.prefix_transaction(txn),
                None => {}
            }
        }
    }

    pub(super) fn prefix_put(&self, put: &mut pb::PutRequest) {
        self.prefix_key(&mut put.key);
    }

    /// Removes the prefix from a key.
    pub(super) fn strip(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    pub(super) fn strip_all<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        pairs.into_iter().for_each(|pair| self.strip(&mut pair.key));
    }

    pub(super) fn strip_leader(&self, leader: &mut Option<LeaderKey>) {
        if let Some(leader) = leader {
            self.strip(&mut leader.name);
            self.strip(&mut leader.key);
        }
    }

    pub(super) fn strip_events(&self, events: &mut [Event]) {
        if !self.is_empty() {
            events.iter_mut().for_each(|event| self.strip_all(event.kv.iter_mut().chain(&mut event.prev_kv)));
        }
    }

    pub(super) fn strip_transaction(&self, txn: &mut pb::TxnResponse) {
        for operation in &mut txn.responses {
            match &mut operation.response {
                Some(response_op::Response::ResponseRange(range)) => self.strip_all(&mut range.kvs),
                Some(response_op::Response::ResponsePut(put)) => self.strip_all(&mut put.prev_kv),
                Some(response_op::Response::ResponseDeleteRange(delete)) => self.strip_all(&mut delete.prev_kvs),
                Some(response_op::Response::ResponseTxn(txn)) => self.strip_transaction(txn),
                None => {}
            }
        }
    }

    /// Keeps only the lease's keys that are in the namespace, and strips their prefix.
    pub(super) fn strip_lease_keys(&self, keys: &mut Vec<Bytes>) {
        keys.retain(|key| key.starts_with(&self.0));
        keys.iter_mut().for_each(|key| self.strip(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_inside_the_namespace() {
        for (prefix, key, end, expected) in [
            ("a/", "k", "", ("a/k", "")),
            ("a/", "k", "l", ("a/k", "a/l")),
            ("a/", "k", "\0", ("a/k", "a0")),
            ("", "k", "\0", ("k", "\0")),
            ("a/", "", "", ("", "")),
        ] {
            let namespace = Namespace(prefix.into());
            let (mut key, mut end) = (Bytes::from(key), Bytes::from(end));
            namespace.prefix_range(&mut key, &mut end);
            assert_eq!((&key[..], &end[..]), (expected.0.as_bytes(), expected.1.as_bytes()), "{prefix:?}");
        }
        assert_eq!(Namespace(Bytes::from_static(&[1, 0xff, 0xff])).end(), &[2][..]);
        assert_eq!(Namespace(Bytes::from_static(&[0xff])).end(), WITHOUT_END);
        let mut keys = vec!["a/k".into(), "b".into()];
        Namespace("a/".into()).strip_lease_keys(&mut keys);
        assert_eq!(keys, ["k"]);
    }
}
