//! Detects a store that was written without updating the index [`Family::Heads`].
//!
//! That index holds copies of the current records without their long values. It lives in RocksDB's default column
//! family. In a store that went through a rollback to a program without the index, it could list deleted keys.
//!
//! While the index is in use, each batch that writes the applied position also copies it into the index, as a *stamp*.
//! Any other write advances the position and leaves the stamp as it was. When the store is opened, [`is_current`]
//! compares the two, and [`discard`] deletes the index if they differ.

use conclave_storage::engine::{Family, Key, MetaKey};
use rocksdb::WriteOptions;

use crate::families::Families;

/// The stamp's key. The index's other keys are user keys, which are never empty.
pub(crate) const STAMP_KEY: &[u8] = b"";

/// Returns whether the index is in use and agrees with the rest of the store.
pub(crate) fn is_current(families: &Families) -> Result<bool, rocksdb::Error> {
    let get = |family, key: &[u8]| families.db().get_cf(families.get_or_create(family), key);
    let Some(stamp) = get(Family::Heads, STAMP_KEY)? else { return Ok(false) };
    let applied = get(Family::Meta, &Key::Meta(MetaKey::Applied).encode())?;
    // The first batches of a large entry change keys without advancing the position. If an entry is partly
    // applied, keys may therefore have changed without the index although the stamp still matches.
    let is_within_entry = get(Family::Meta, &Key::Meta(MetaKey::Resume).encode())?.is_some();
    Ok(applied == Some(stamp) && !is_within_entry)
}

/// Deletes the whole index. A crash before the next flush restores it with its outdated stamp.
pub(crate) fn discard(families: &Families, options: &WriteOptions) -> Result<(), rocksdb::Error> {
    let heads = families.get_or_create(Family::Heads);
    let mut cursor = families.db().raw_iterator_cf(heads);
    cursor.seek_to_last();
    let Some(last) = cursor.key() else { return cursor.status() };
    let end = [last, &[0]].concat();
    families.db().delete_range_cf_opt(heads, STAMP_KEY, end.as_slice(), options)
}
