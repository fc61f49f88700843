//! Detects that a version without [`Family::Heads`] has written to the store, which leaves that index outdated.
//!
//! The index lives in RocksDB's default column family, which every version opens and older ones ignore. While it has
//! entries, each batch copies the applied position into it as a *stamp*. An older version advances the position without
//! the stamp, and the index is then discarded when the store is opened.

use conclave_storage::engine::{Family, Key, MetaKey};
use rocksdb::WriteOptions;

use crate::families::Families;

/// No user key is empty.
pub(crate) const STAMP_KEY: &[u8] = b"";

/// Returns whether the index is in use and agrees with the rest of the store.
pub(crate) fn is_current(families: &Families) -> Result<bool, rocksdb::Error> {
    let get = |family, key: &[u8]| families.db().get_cf(families.get_or_create(family), key);
    let Some(stamp) = get(Family::Heads, STAMP_KEY)? else { return Ok(false) };
    let applied = get(Family::Meta, &Key::Meta(MetaKey::Applied).encode())?;
    // The first batches of a large entry change keys without advancing the position.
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
