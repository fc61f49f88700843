//! ListKeys: one level of the key tree, or a search of key names.

use bytes::Bytes;
use conclave_state::{
    error::Code,
    mvcc::{self, Browse, KeyInfo},
};
use conclave_wire::conclave::admin::v1 as pb;

use super::{Allowance, PAGE_BYTES, Scope};
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

const MAX_ENTRIES: usize = 200;
const MAX_EXAMINED_KEYS: usize = 50_000;
const MAX_PATTERN_BYTES: usize = 256;
pub(super) const PREVIEW_BYTES: usize = 120;
/// A larger value is not read for a preview.
pub(super) const MAX_PREVIEWED_BYTES: u64 = 16 << 10;

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListKeysRequest = codec::decode(message)?;
    check_pattern(&request.contains)?;
    check_pattern(&request.separator)?;
    let scope = Scope::of(api, &metadata).await?;
    Ok(api.readers.run(move || codec::encode(&page(&scope, &request))).await?)
}

pub(super) fn check_pattern(pattern: &[u8]) -> Result<(), Status> {
    if pattern.len() > MAX_PATTERN_BYTES {
        let text = format!("conclave: the search text and the separator are limited to {MAX_PATTERN_BYTES} bytes");
        return Err(Status::with(Code::InvalidArgument, text));
    }
    Ok(())
}

pub(super) fn name_contains(name: &[u8], pattern: &[u8]) -> bool {
    pattern.is_empty() || name.windows(pattern.len()).any(|part| part.eq_ignore_ascii_case(pattern))
}

/// Builds one page from `scope`: a view of the store, limited to the key ranges that the caller may read.
///
/// The page ends when it is full, or when the call has spent its *allowance* of work. A search with few matches can
/// therefore return an empty page with a `next` key.
fn page(scope: &Scope, request: &pb::ListKeysRequest) -> pb::ListKeysResponse {
    let pb::ListKeysRequest { prefix, separator, contains, from, limit } = request;
    let limit = if *limit == 0 { MAX_ENTRIES } else { MAX_ENTRIES.min(*limit as usize) };
    let count = |prefix: &[u8]| mvcc::count_in(&scope.store.view, &scope.ranges(prefix, &[]));
    let mut page = pb::ListKeysResponse { header: scope.header, total: count(prefix), ..Default::default() };

    let mut allowance = Allowance::of_keys(MAX_EXAMINED_KEYS);
    let mut page_bytes = 0;
    mvcc::browse(&scope.store.view, &scope.ranges(prefix, from), &mut |info| {
        if page.entries.len() == limit || page_bytes >= PAGE_BYTES || allowance.is_spent() {
            page.next = Bytes::copy_from_slice(info.key);
            return Browse::Stop;
        }

        page.examined += 1;
        allowance.spend(1, info.key.len() + info.value_bytes);
        let name = &info.key[prefix.len()..];
        if !name_contains(name, contains) {
            return Browse::Next;
        }

        // A directory is listed once, with the number of its keys.
        let (entry, step) = match directory_length(name, separator) {
            None => (with_preview(scope, entry(info)), Browse::Next),
            Some(length) => {
                let key = Bytes::copy_from_slice(&info.key[..prefix.len() + length]);
                let step = Browse::SkipPrefix(key.len());
                (pb::KeyEntry { descendants: count(&key), key, ..Default::default() }, step)
            }
        };
        page_bytes += entry.key.len() + entry.preview.len();
        page.entries.push(entry);
        step
    });
    page
}

/// Returns the length of `name` up to and including its first separator.
fn directory_length(name: &[u8], separator: &[u8]) -> Option<usize> {
    if separator.is_empty() {
        return None;
    }
    Some(name.windows(separator.len()).position(|part| part == separator)? + separator.len())
}

pub(super) fn entry(info: KeyInfo<'_>) -> pb::KeyEntry {
    pb::KeyEntry {
        key: Bytes::copy_from_slice(info.key),
        create_revision: info.create.0,
        mod_revision: info.modified.0,
        lease: info.lease.0,
        value_size: info.value_bytes as u64,
        ..Default::default()
    }
}

pub(super) fn with_preview(scope: &Scope, mut entry: pb::KeyEntry) -> pb::KeyEntry {
    if entry.value_size <= MAX_PREVIEWED_BYTES
        && let Some(version) = mvcc::get(&scope.store.view, &entry.key)
    {
        entry.preview = Bytes::copy_from_slice(&version.value[..version.value.len().min(PREVIEW_BYTES)]);
    }
    entry
}
