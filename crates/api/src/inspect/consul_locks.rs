//! The part of ListLocks that lists the keys held by Consul sessions.
//!
//! Each `Table` is a key prefix in the store. A Consul key has its value in `Values` and, while it is locked, a record
//! under the same name in `Holders`. Permissions refer to `Values`, so the caller's readable ranges are translated to
//! `Holders`, where a scan meets only locked keys.

use bytes::Bytes;
use conclave_registry::consul_records::{Entry, Session, Table};
use conclave_state::{
    mvcc::{self, Browse, KeyRange},
    state::prefix_end,
};
use conclave_wire::conclave::admin::v1::ConsulLock;

use super::{PAGE_BYTES, Scope};

const PAGE_LOCKS: usize = 50;

/// Returns the locks from the key `from` on, and the first key of the next page.
///
/// The prefix `NAME/` selects the key `NAME` and the keys below it, where `consul lock` and semaphores put theirs.
pub(super) fn page(scope: &Scope, prefix: &[u8], from: &[u8]) -> (Vec<ConsulLock>, Bytes) {
    let first = Table::Values.key(from);
    let named =
        prefix.strip_suffix(b"/").map(|name| (Table::Values.key(name), Table::Values.key([name, b"\0"].concat())));
    let below = (Table::Values.key(prefix), prefix_end(&Table::Values.key(prefix)));
    let selected = named.into_iter().chain([below]).map(|(start, end)| (start.max(first.clone()), end));
    let selected: Vec<_> = selected.filter(|(start, end)| start < end).collect();

    let holder_key = |value_key: &[u8]| match value_key.strip_prefix(Table::Values.prefix()) {
        Some(key) => Table::Holders.key(key),
        // The only bound without the prefix is the end of the table.
        None => prefix_end(Table::Holders.prefix()),
    };
    let readable = selected.iter().flat_map(|(start, end)| scope.readable.within(start, Some(&end[..])));
    let ranges: Vec<_> = readable
        .map(|(from, to)| KeyRange::Between { from: holder_key(from), to: holder_key(to.unwrap_or_default()) })
        .collect();

    let mut locks = Vec::new();
    let mut next = Bytes::new();
    let mut examined = 0;
    let mut bytes = 0;
    mvcc::browse(&scope.store.view, &ranges, &mut |holder| {
        let key = Table::Holders.name(holder.key);
        if examined == PAGE_LOCKS || bytes >= PAGE_BYTES {
            next = Bytes::copy_from_slice(key);
            return Browse::Stop;
        }
        examined += 1;
        if let Some(lock) = read_lock(scope, key) {
            bytes += key.len() + lock.name.len();
            locks.push(lock);
        }
        Browse::Next
    });
    (locks, next)
}

fn read_lock(scope: &Scope, key: &[u8]) -> Option<ConsulLock> {
    let entry = Entry::read(&scope.store, key)?;
    let session = Session::read(&scope.store, &entry.session?)?;
    Some(ConsulLock {
        key: entry.key,
        lock_index: entry.meta.lock_index,
        lease: Table::Alive.get(&scope.store, &session.id)?.lease,
        session: session.id,
        name: session.name,
        node: session.node,
        user: session.owner,
        remaining_ms: None,
        modify_index: entry.modify_index,
    })
}
