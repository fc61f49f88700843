//! Maintains the version history. Performs no I/O.
//!
//! A version is identified by the revision at which it was written. These keys under the configuration's name hold
//! versions:
//!
//! - `value` is the current version. Other tools may overwrite or delete it, and they save no history.
//! - `last` is a copy that this library writes in the same transaction as `value`. It preserves that version if another
//!   tool changes `value`.
//! - `history/REVISION` is an older version, which this library saved when it wrote a new one.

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

/// Returns the revision in the name of a history key, or `None` for any other key.
fn revision_of(name: &str, kv: &KeyValue) -> Option<i64> {
    let rest = kv.key.strip_prefix(format!("{name}/history/").as_bytes())?;
    std::str::from_utf8(rest).ok()?.parse().ok()
}

/// Returns `last` if another tool has since overwritten or deleted `value`. That version is then neither current nor in
/// the history.
fn overwritten_version<'a>(name: &str, listing: &'a Listing) -> Option<&'a KeyValue> {
    let last = find(name, listing, "last")?;
    let is_current = find(name, listing, "value").is_some_and(|value| value.mod_revision == last.mod_revision);
    if is_current { None } else { Some(last) }
}

/// Returns the operations that save the versions which a new write replaces, and trim the history to the newest
/// `max_versions`. `saved` lists the existing history keys, and `listing` includes `value` and `last`.
///
/// For example, if versions 3 and 5 are saved, `value` has revision 8 and the limit is 2, they save 8 and delete 3.
pub(super) fn save_and_trim(name: &str, saved: &[KeyValue], listing: &Listing, max_versions: usize) -> Vec<RequestOp> {
    let current = find(name, listing, "value");
    let replaced: Vec<_> = overwritten_version(name, listing).into_iter().chain(current).collect();

    // The history as it would be without a limit, oldest first.
    let mut revisions = saved.iter().filter_map(|kv| revision_of(name, kv)).collect::<Vec<_>>();
    revisions.extend(replaced.iter().map(|kv| kv.mod_revision));
    revisions.sort_unstable();
    revisions.dedup();

    // Versions before `oldest_kept` are deleted, or not saved in the first place. With a limit of 0, that is all of
    // them.
    let surplus = revisions.len().saturating_sub(max_versions);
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
    let mut versions = Vec::new();
    for kv in &all.kvs {
        // A history key's own revision tells when the version was saved. Its name tells when it was written.
        if let Some(mod_revision) = revision_of(name, kv) {
            versions.push(KeyValue { mod_revision, ..kv.clone() });
        }
    }
    versions.extend(overwritten_version(name, all).cloned());

    versions.sort_by_key(|kv| std::cmp::Reverse(kv.mod_revision));
    versions.dedup_by_key(|kv| kv.mod_revision);
    versions
}
