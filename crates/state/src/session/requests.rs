//! The transactions that join and leave a lock's wait queue. They use only standard etcd features.
//!
//! Each waiter has one key under the queue's prefix, `NAME/`. The key's create revision is the waiter's *token*, and
//! decides its position in the queue. An election is such a queue too, and the oldest key holds the leader's value.

use bytes::Bytes;
use conclave_storage::types::Revision;
use conclave_wire::{
    conclave::v1::ReleaseRequest,
    etcdserverpb::{
        self as pb, Compare,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
};

/// Appends a waiter key to a queue, unless the key already exists.
#[derive(Clone, Debug)]
pub struct Enter<'a> {
    /// The queue's key prefix: the lock name and a slash.
    pub prefix: &'a Bytes,
    /// The put that creates the waiter's key.
    pub put: pb::PutRequest,
    /// If the key exists, write it again. Set this if the client may have sent the request before and lost the
    /// response. The earlier call's clean-up deletes the key only if its mod revision is unchanged, so the rewrite
    /// keeps that clean-up from deleting a key that this call now waits with.
    pub rewrite_if_exists: bool,
    /// Also find out whether the queue has other keys. [`Enter::was_alone`] reads the answer from the response.
    pub check_empty: bool,
    /// Waiter keys, of this queue or others, that the client gives up in the same transaction.
    pub releases: &'a [ReleaseRequest],
}

impl Enter<'_> {
    /// Builds this transaction:
    ///
    /// ```text
    /// if the key does not exist:
    ///     put the key
    /// else:
    ///     put the key, keeping its value     (only with `rewrite_if_exists`)
    ///     get the key, to learn its token
    /// in both cases, for each of `releases`:
    ///     if its token matches: delete its key
    /// ```
    ///
    /// With `check_empty`, the first put is wrapped in a nested transaction, whose `succeeded` tells which branch ran:
    ///
    /// ```text
    /// if the queue has no keys but those of `releases`: put the key
    /// else:                                             put the key
    /// ```
    #[must_use]
    pub fn request(&self) -> pb::TxnRequest {
        let Self { prefix, put, rewrite_if_exists, check_empty, releases } = self;
        let get = pb::RangeRequest { key: put.key.clone(), ..Default::default() };
        let enter = if *check_empty {
            Request::RequestTxn(pb::TxnRequest {
                compare: queue_has_only(prefix, releases),
                success: ops([Request::RequestPut(put.clone())]),
                failure: ops([Request::RequestPut(put.clone())]),
            })
        } else {
            Request::RequestPut(put.clone())
        };

        // Keep the stored value: this request may be a late duplicate, and an election's leader may have changed it.
        let rewrite = rewrite_if_exists
            .then(|| Request::RequestPut(pb::PutRequest { value: Bytes::new(), ignore_value: true, ..put.clone() }));

        // Release after the put, so that a watcher that reaches this revision has already seen the new key.
        let release_ops = || releases.iter().map(|release| Request::RequestTxn(leave(release)));
        pb::TxnRequest {
            compare: vec![created_at(&put.key, Revision(0))],
            success: ops([enter].into_iter().chain(release_ops())),
            failure: ops(rewrite.into_iter().chain([Request::RequestRange(get)]).chain(release_ops())),
        }
    }

    /// Returns whether the queue had no other keys, given the response to a request with `check_empty` set.
    #[must_use]
    pub fn was_alone(response: &pb::TxnResponse) -> bool {
        let entered = response.responses.first().and_then(|op| op.response.as_ref());
        response.succeeded && matches!(entered, Some(Response::ResponseTxn(enter)) if enter.succeeded)
    }
}

/// Deletes a waiter key if its token still matches. Token 0 matches any existing key.
#[must_use]
pub fn leave(release: &ReleaseRequest) -> pb::TxnRequest {
    let ReleaseRequest { key, token, .. } = release;
    let mut token_matches = created_at(key, Revision(*token));
    if *token == 0 {
        // "Create revision > 0" holds for every key that exists.
        token_matches.result = CompareResult::Greater.into();
    }
    delete_if(key, vec![token_matches])
}

#[must_use]
pub fn delete_if(key: &Bytes, compare: Vec<Compare>) -> pb::TxnRequest {
    let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
    pb::TxnRequest { compare, success: ops([Request::RequestDeleteRange(delete)]), failure: Vec::new() }
}

/// Compares a key's create revision. 0 means that the key is absent.
#[must_use]
pub fn created_at(key: &Bytes, revision: Revision) -> Compare {
    is(key, CompareTarget::Create, TargetUnion::CreateRevision(revision.0))
}

/// Builds the comparison "the field `target` of `key` equals `value`".
#[must_use]
pub fn is(key: &Bytes, target: CompareTarget, value: TargetUnion) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(value),
    }
}

pub fn ops(requests: impl IntoIterator<Item = Request>) -> Vec<pb::RequestOp> {
    requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect()
}

/// Builds comparisons that hold if the queue contains only the keys in `releases`.
///
/// For the queue `a/` and the released key `a/3`, they require that `a/3` still has its token, and that the gaps
/// `a/`..`a/3` and `a/3\0`..`a0` are empty. A range is empty if "create revision = 0" holds for it. That comparison
/// stops at the first key that it finds, so apply does not scan a long queue for every new waiter.
fn queue_has_only(prefix: &Bytes, releases: &[ReleaseRequest]) -> Vec<Compare> {
    let mut releases: Vec<_> = releases.iter().filter(|release| release.key.starts_with(prefix)).collect();
    releases.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let existing = releases.iter().map(|release| created_at(&release.key, Revision(release.token)));

    // The gaps around the released keys must be empty. `0` follows `/` in ASCII, so `NAME0` is the end of the queue.
    let name = prefix.strip_suffix(b"/").unwrap_or(prefix);
    let queue_end = Bytes::from([name, b"0"].concat());
    let after_releases = releases.iter().map(|release| Bytes::from([&release.key[..], &[0]].concat()));
    let gap_starts = [prefix.clone()].into_iter().chain(after_releases);
    let gap_ends = releases.iter().map(|release| release.key.clone()).chain([queue_end]);
    let gaps = gap_starts.zip(gap_ends).filter(|(from, to)| from < to);
    let empty_gaps = gaps.map(|(from, range_end)| Compare { range_end, ..created_at(&from, Revision(0)) });
    empty_gaps.chain(existing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release_request(key: &'static str, token: i64) -> ReleaseRequest {
        ReleaseRequest { key: Bytes::from_static(key.as_bytes()), token, answered: true }
    }

    #[test]
    fn the_empty_queue_check_excludes_released_keys() {
        let line = Bytes::from_static(b"a/");
        let compares =
            queue_has_only(&line, &[release_request("b/1", 9), release_request("a/3", 7), release_request("a/1", 5)]);
        let created = |compare: &Compare| match compare.target_union {
            Some(TargetUnion::CreateRevision(revision)) => revision,
            _ => -1,
        };
        let seen = compares.iter().map(|compare| (&compare.key[..], &compare.range_end[..], created(compare)));
        let between: [(&[u8], &[u8], i64); 3] = [(b"a/", b"a/1", 0), (b"a/1\0", b"a/3", 0), (b"a/3\0", b"a0", 0)];
        let existing: [(&[u8], &[u8], i64); 2] = [(b"a/1", b"", 5), (b"a/3", b"", 7)];
        assert!(seen.eq(between.into_iter().chain(existing)), "{compares:?}");
    }
}
