//! Maintains the version history. Performs no I/O.

use conclave_proto::{etcdserverpb::RequestOp, mvccpb::KeyValue};

use super::choice::find;
use crate::{Keys, Listing, txn};

pub(super) fn keys(name: &str) -> Keys {
    Keys::prefix(format!("{name}/history/"))
}

/// Zero-pads the revision so that keys sort numerically.
fn key(name: &str, revision: i64) -> String {
    format!("{name}/history/{revision:020}")
}

fn revision_of(name: &str, kv: &KeyValue) -> Option<i64> {
    let rest = kv.key.strip_prefix(format!("{name}/history/").as_bytes())?;
    std::str::from_utf8(rest).ok()?.parse().ok()
}

/// Returns the versions to save before a write: the main value, and the last [`Config`](super::Config) write if another
/// tool overwrote it.
fn replaced<'a>(name: &str, listing: &'a Listing) -> Vec<&'a KeyValue> {
    let last = find(name, listing, "last");
    let value = find(name, listing, "value");
    let overwritten = last.filter(|last| value.is_none_or(|value| value.mod_revision != last.mod_revision));
    overwritten.into_iter().chain(value).collect()
}

/// Returns operations that save the current value and trim the history to `versions`.
pub(super) fn keep(name: &str, kept: &[KeyValue], listing: &Listing, versions: usize) -> Vec<RequestOp> {
    let replaced = replaced(name, listing);
    let mut revisions = kept.iter().filter_map(|kv| revision_of(name, kv)).collect::<Vec<_>>();
    revisions.extend(replaced.iter().map(|kv| kv.mod_revision));
    revisions.sort_unstable();
    revisions.dedup();

    let surplus = revisions.len().saturating_sub(versions);
    let oldest_kept = revisions.get(surplus).copied().unwrap_or(i64::MAX);
    let to_save = replaced.into_iter().filter(|kv| kv.mod_revision >= oldest_kept);
    let mut writes: Vec<_> = to_save.map(|kv| txn::put(key(name, kv.mod_revision), kv.value.clone())).collect();
    if surplus > 0 {
        writes.push(txn::delete(Keys::between(key(name, 0), key(name, oldest_kept))));
    }
    writes
}

/// Returns previous versions with their original revisions, newest first. `all` lists every key under the name.
pub(super) fn versions(name: &str, all: &Listing) -> Vec<KeyValue> {
    let kept = all.kvs.iter().filter_map(|kv| Some((revision_of(name, kv)?, kv)));
    let present = find(name, all, "value").map(|kv| kv.mod_revision);
    let overwritten = replaced(name, all).into_iter().map(|kv| (kv.mod_revision, kv));
    let overwritten = overwritten.filter(|(revision, _)| Some(*revision) != present);

    let versions = kept.chain(overwritten).map(|(mod_revision, kv)| KeyValue { mod_revision, ..kv.clone() });
    let mut versions = versions.collect::<Vec<_>>();
    versions.sort_by_key(|kv| std::cmp::Reverse(kv.mod_revision));
    versions.dedup_by_key(|kv| kv.mod_revision);
    versions
}
