//! ListDeletions: deleted keys that can still be restored.

use std::{cmp::Reverse, ops::ControlFlow};

use bytes::Bytes;
use conclave_state::{mvcc, state::prefix_end};
use conclave_storage::types::Revision;
use conclave_wire::conclave::admin::v1 as pb;

use super::{Allowance, PAGE_BYTES, Scope, keys};
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

const MAX_ENTRIES: usize = 100;
const MAX_LATEST_ENTRIES: usize = 10;
const MAX_EXAMINED_KEYS: usize = 10_000;

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListDeletionsRequest = codec::decode(message)?;
    keys::check_pattern(&request.contains)?;
    let scope = Scope::of(api, &metadata).await?;
    let read = move || if request.key.is_empty() { of_prefix(&scope, &request) } else { of_key(&scope, &request) };
    Ok(codec::encode(&api.readers.run(read).await?))
}

fn of_key(scope: &Scope, request: &pb::ListDeletionsRequest) -> pb::ListDeletionsResponse {
    let position = scope.store.position;
    let until = if request.revision > 0 { position.revision.0.min(request.revision) } else { position.revision.0 };

    let mut page = pb::ListDeletionsResponse { header: scope.header, ..Default::default() };
    if scope.readable.cover(&request.key, &[])
        && let Some(revision) = mvcc::deletion_of_key(&scope.store.view, position, &request.key, Revision(until))
    {
        page.deletions.push(pb::Deletion { key: request.key.clone(), revision: revision.0 });
    }
    page
}

fn of_prefix(scope: &Scope, request: &pb::ListDeletionsRequest) -> pb::ListDeletionsResponse {
    let mut page = pb::ListDeletionsResponse { header: scope.header, ..Default::default() };
    let mut allowance = Allowance::of_keys(MAX_EXAMINED_KEYS);
    let mut bytes = 0;
    let mut visit = |key: &[u8], deleted: Option<Revision>| {
        let is_full = page.deletions.len() == MAX_ENTRIES || bytes >= PAGE_BYTES;
        if (is_full && !request.latest) || allowance.is_spent() {
            page.next = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        allowance.spend(1, key.len());
        if let Some(revision) = deleted
            && keys::name_contains(&key[request.prefix.len()..], &request.contains)
        {
            bytes += key.len();
            page.deletions.push(pb::Deletion { key: Bytes::copy_from_slice(key), revision: revision.0 });
        }
        ControlFlow::Continue(())
    };

    let start = std::cmp::max(&request.prefix[..], &request.from[..]);
    let end = prefix_end(&request.prefix);
    for (from, to) in scope.readable.within(start, (end[..] != [0]).then_some(&end[..])) {
        if mvcc::visit_deleted(&scope.store.view, scope.store.position, from, to, &mut visit).is_break() {
            break;
        }
    }

    if request.latest {
        page.deletions.sort_by_key(|deletion| Reverse(deletion.revision));
        page.deletions.truncate(MAX_LATEST_ENTRIES);
    }
    page
}
