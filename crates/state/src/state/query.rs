//! Converts etcd's RangeRequest to a query, and builds small responses.

use bytes::Bytes;
use conclave_storage::{engine::Read, types::Revision};
use conclave_wire::{
    etcdserverpb::{
        self as pb,
        range_request::{SortOrder, SortTarget as Target},
    },
    mvccpb::KeyValue,
};

use crate::{
    error::Error,
    mvcc::{self, KeyRange, Position, Query, Sort, SortTarget, VersionRef},
};

/// Converts a RangeRequest to a query. Rejects the same options as [`super::check_range`].
///
/// As in etcd, a negative limit means unlimited and a negative revision means the current one.
pub fn query(r: &pb::RangeRequest) -> Result<Query, Error> {
    let order = SortOrder::try_from(r.sort_order).map_err(|_| Error::InvalidSortOption)?;
    let target = match Target::try_from(r.sort_target).map_err(|_| Error::InvalidSortOption)? {
        Target::Key => SortTarget::Key,
        Target::Version => SortTarget::Version,
        Target::Create => SortTarget::Create,
        Target::Mod => SortTarget::Mod,
        Target::Value => SortTarget::Value,
    };
    let is_storage_order = target == SortTarget::Key && order != SortOrder::Descend;
    // Given a target but no order, etcd applies the limit first, and sorts only the keys that remain.
    let sort = Sort { target, descending: order == SortOrder::Descend, after_limit: order == SortOrder::None };
    Ok(Query {
        range: KeyRange::parse(&r.key, &r.range_end),
        revision: Revision(r.revision.max(0)),
        limit: usize::try_from(r.limit.max(0)).unwrap_or(usize::MAX),
        sort: (!is_storage_order).then_some(sort),
        keys_only: r.keys_only,
        count_only: r.count_only,
        min_mod: Revision(r.min_mod_revision),
        max_mod: Revision(r.max_mod_revision),
        min_create: Revision(r.min_create_revision),
        max_create: Revision(r.max_create_revision),
    })
}

/// Returns the `range_end` that covers all keys with this prefix.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let kept = prefix.iter().rposition(|byte| *byte < 0xff).map_or(0, |last| last + 1);
    match prefix[..kept].split_last() {
        Some((last, rest)) => [rest, &[last + 1]].concat().into(),
        None => Bytes::from_static(&[0]),
    }
}

/// Returns a response header with only the revision. The API fills in the rest.
#[must_use]
pub fn header(revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: revision.0, ..Default::default() })
}

/// The whole reply to a query, in memory. For replies that are known to be small.
pub fn range_reply(read: &impl Read, at: Position, query: &Query) -> Result<pb::RangeResponse, Error> {
    let mut kvs = Vec::new();
    let summary = mvcc::range(read, at, query, &mut |version| kvs.push(key_value(version)))?;
    Ok(pb::RangeResponse { header: header(at.revision), kvs, more: summary.more, count: summary.count })
}

pub(super) fn key_value(version: VersionRef<'_>) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(version.key),
        create_revision: version.create.0,
        mod_revision: version.modified.0,
        version: version.version,
        value: Bytes::copy_from_slice(version.value),
        lease: version.lease.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_range_ends_after_its_last_key() {
        let cases: [(&[u8], &[u8]); 4] = [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"a/", b"a0")];
        for (key, end) in cases {
            assert_eq!(prefix_end(key), end, "{key:?}");
        }
    }
}
