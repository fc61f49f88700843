//! Reads from the store which keys still exist, and whether a key was first in its queue.

use bytes::Bytes;
use conclave_registry::{consul_records::Table, service_prefix};
use conclave_state::{
    mvcc::{self, Browse, KeyRange, Published, Query, ReadView},
    session,
    state::{is_endpoint_record, prefix_end},
};
use conclave_storage::types::Revision;

use crate::hold::{Hold, Shape};

/// The most keys that a query examines.
pub(crate) const MAX_EXAMINED_KEYS: usize = 50_000;
const MAX_EXAMINED_BYTES: usize = 16 << 20;
/// The most keys of one queue that the recorder reads.
const MAX_QUEUE_KEYS: usize = 1_000;

fn below(prefix: Bytes) -> KeyRange {
    KeyRange::parse(&prefix, &prefix_end(&prefix))
}

/// Returns the holds of the keys at and below `name`, or `None` if there are too many keys.
pub(crate) fn existing(store: &ReadView, name: &[u8]) -> Option<Vec<Hold>> {
    let prefix = Bytes::from([name, b"/"].concat());
    let mut ranges = vec![
        KeyRange::One(Bytes::copy_from_slice(name)),
        KeyRange::One(Table::Holders.key(name)),
        Table::Holders.range(&prefix),
    ];
    ranges.extend(str::from_utf8(name).ok().map(service_prefix).filter(|escaped| *escaped != prefix).map(below));
    ranges.push(below(prefix.clone()));

    let (mut holds, mut keys, mut bytes) = (Vec::new(), 0, 0);
    let is_too_much = |keys, bytes| keys > MAX_EXAMINED_KEYS || bytes > MAX_EXAMINED_BYTES;
    for range in ranges {
        mvcc::browse(&store.view, &[range], &mut |info| {
            let value = info.inline_value.unwrap_or_default();
            let hold = Hold::of_key(info.key, value, info.lease, is_endpoint_record(value));
            // Any key blocks the lock that it is below.
            let blocker = || Hold::new(Shape::Leased, &prefix, info.key, info.lease);
            let hold = hold.or_else(|| blocker().filter(|_| info.key.starts_with(&prefix)));
            holds.extend(hold.map(|hold| Hold { token: info.create.0, modified: info.modified.0, ..hold }));
            keys += 1;
            bytes += info.key.len();
            if is_too_much(keys, bytes) { Browse::Stop } else { Browse::Next }
        });
    }
    (!is_too_much(keys, bytes)).then_some(holds)
}

/// Returns whether no older key blocked a lock's key just before its end. `None` if the queue is too long to read, or
/// that revision is compacted.
pub(crate) fn was_unblocked(published: &Published, hold: &Hold) -> Option<bool> {
    let revision = Revision(hold.end_revision() - 1);
    let queue = below([&hold.name[..], b"/"].concat().into());
    let query = Query { revision, limit: MAX_QUEUE_KEYS, keys_only: true, ..Query::all(queue) };

    let mut is_blocked = false;
    let unread = mvcc::read_unless_compacted(published, &published.load_full(), revision, |store| {
        mvcc::read_chunk(&store.view, store.position, &query, &mut |other| {
            let are_both_shared = session::is_shared(other.key) && session::is_shared(&hold.key);
            is_blocked |= other.create.0 < hold.token && !are_both_shared;
        })
    });
    (unread.ok()?.is_none() || is_blocked).then_some(!is_blocked)
}
