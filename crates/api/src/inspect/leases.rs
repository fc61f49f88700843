//! ListLeases, and the paged walk over leases that ListLocks also uses.
//!
//! A [`Scope`] is a view of the store, with the key ranges that the caller may read. An [`Allowance`] is the number of
//! keys and bytes that may still be examined, which bounds the work of a call.

use std::{
    ops::{ControlFlow, RangeInclusive},
    time::Duration,
};

use bytes::Bytes;
use conclave_state::lease::{self, AttachedKeys, Grant};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::admin::v1 as pb;
use futures::future::join_all;

use super::{Allowance, PAGE_BYTES, Scope};
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

const MAX_LEASES: usize = 50;
/// The keys shown for each lease of a list, and for a lease that is requested by its ID.
const LISTED_KEYS: usize = 3;
const DETAILED_KEYS: usize = 200;
/// The keys that are examined per page, and per lease or lock. Consoles poll these lists, so this is less than for a search.
pub(super) const MAX_EXAMINED_KEYS: usize = 10_000;
/// Each lease counts as this many keys, so that leases without keys fill a page too.
const LEASE_COST_KEYS: usize = 5;
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListLeasesRequest = codec::decode(message)?;
    let scope = Scope::of(api, &metadata).await?;
    let mut page = api.readers.run(move || page(&scope, request)).await?;
    fill_remaining(api, page.leases.iter_mut().map(|lease| (lease.id, &mut lease.remaining_ms))).await;
    Ok(codec::encode(&page))
}

fn page(scope: &Scope, request: pb::ListLeasesRequest) -> pb::ListLeasesResponse {
    if request.id != 0 {
        let id = LeaseId(request.id);
        let mut keys = PageKeys::of(scope, id..=id);
        let found =
            lease::get(&scope.store.view, id).and_then(|grant| entry(scope, id, grant, DETAILED_KEYS, &mut keys));
        return pb::ListLeasesResponse { header: scope.header, leases: Vec::from_iter(found), next: None };
    }

    let mut leases = Vec::new();
    let mut bytes = 0;
    let next = walk(scope, request.from, |id, grant, keys| {
        if let Some(entry) = entry(scope, id, grant, LISTED_KEYS, keys) {
            bytes += entry.keys.iter().map(Bytes::len).sum::<usize>();
            leases.push(entry);
        }
        leases.len() < MAX_LEASES && bytes < PAGE_BYTES
    });
    pb::ListLeasesResponse { header: scope.header, leases, next }
}

/// Describes a lease, unless it has a key that the caller may not read. Any user that knows the ID of a lease without keys can
/// revoke it, so only callers that may read all keys see those.
fn entry(scope: &Scope, id: LeaseId, grant: Grant, max_keys: usize, keys: &mut PageKeys<'_>) -> Option<pb::LeaseEntry> {
    let mut entry = pb::LeaseEntry { id: id.0, granted_ms: grant.ttl_ms, ..Default::default() };
    let mut is_readable = true;
    let mut bytes = 0;
    entry.truncated = keys.visit(id, |key| {
        // `reach` returns `None` for a key that is in no permitted range.
        is_readable &= scope.readable.reach(key).is_some();
        entry.key_count += 1;
        if entry.keys.len() < max_keys && bytes < PAGE_BYTES {
            bytes += key.len();
            entry.keys.push(Bytes::copy_from_slice(key));
        }
    });

    // In etcd's notation, the range from `\0` to `\0` is all keys.
    let may_read_all_keys = || scope.readable.cover(&[0], &[0]);
    (is_readable && (entry.key_count > 0 || may_read_all_keys())).then_some(entry)
}

/// Reads the keys of one page's leases, in the order of their IDs.
pub(super) struct PageKeys<'s> {
    attached: AttachedKeys<'s>,
    allowance: Allowance,
}

impl<'s> PageKeys<'s> {
    fn of(scope: &'s Scope, leases: RangeInclusive<LeaseId>) -> Self {
        Self { attached: AttachedKeys::of(&scope.store.view, leases), allowance: Allowance::of_keys(MAX_EXAMINED_KEYS) }
    }

    /// Visits the first keys of a lease, and returns whether it has more.
    pub(super) fn visit(&mut self, id: LeaseId, mut visit: impl FnMut(&[u8])) -> bool {
        let mut lease_allowance = Allowance::of_keys(MAX_EXAMINED_KEYS);
        self.allowance.spend(LEASE_COST_KEYS, 0);
        let flow = self.attached.visit(id, &mut |key| {
            if lease_allowance.is_spent() {
                return ControlFlow::Break(());
            }
            lease_allowance.spend(1, key.len());
            self.allowance.spend(1, key.len());
            visit(key);
            ControlFlow::Continue(())
        });
        flow.is_break()
    }
}

/// Visits leases until `visit` returns false or has spent the page's allowance. Returns the cursor of the next page.
pub(super) fn walk(
    scope: &Scope,
    from: Option<i64>,
    mut visit: impl FnMut(LeaseId, Grant, &mut PageKeys<'_>) -> bool,
) -> Option<i64> {
    let first = LeaseId(from.unwrap_or(i64::MIN));
    let mut leases = lease::starting_at(&scope.store.view, first);
    let mut keys = PageKeys::of(scope, first..=LeaseId(i64::MAX));
    let last = loop {
        let (id, stored) = leases.next()?;
        let wants_more = visit(id, stored.grant, &mut keys);
        if !wants_more || keys.allowance.is_spent() {
            break id;
        }
    };
    leases.next().map(|(next, _)| cursor_between(last.0, next.0))
}

/// Returns a cursor in `last + 1..=next`. Using `next` itself would reveal the ID of a lease that the caller may not
/// see, so this clears as many of its low bits as possible. For `0b1001` and `0b1111`, the result is `0b1100`.
fn cursor_between(last: i64, next: i64) -> i64 {
    let highest_differing_bit = (last ^ next).cast_unsigned().ilog2();
    next & (-1 << highest_differing_bit)
}

/// Asks the leader for the remaining time of each lease.
pub(super) async fn fill_remaining(api: &Api, leases: impl Iterator<Item = (i64, &mut Option<i64>)>) {
    if api.handle.status().leader.is_none() {
        return;
    }
    let queries = leases.map(|(id, remaining_ms)| async move {
        if let Ok(Ok(time)) = tokio::time::timeout(LEADER_TIMEOUT, api.handle.lease_remaining(LeaseId(id))).await {
            *remaining_ms = time.map(|time| time.remaining_ms);
        }
    });
    join_all(queries).await;
}
