//! The names of a znode's children in one record.
//!
//! Locks and queues create and delete children all the time, so a scan of their few live children would step over
//! many tombstones. A list is sorted, and each name follows its length as a big-endian `u16`.

use conclave_storage::engine::Read;

use super::{Node, table};

/// A longer list is dropped, because each new or deleted child rewrites it.
pub(super) const MAX_BYTES: u64 = 8 << 10;
/// A dropped list is rebuilt at this size. The gap to [`MAX_BYTES`] keeps rebuilds rare.
pub(super) const REBUILD_BYTES: u64 = MAX_BYTES / 2;

/// Returns the size of a name in a list.
pub(super) fn entry_bytes(name: &[u8]) -> usize {
    size_of::<u16>() + name.len()
}

/// Returns whether a znode has a stored list.
pub(super) fn is_stored(node: &Node) -> bool {
    node.fields.children > 0 && !node.fields.unlisted
}

pub(super) fn names(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = list.split_first_chunk()?;
        let (name, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        list = rest;
        Some(name)
    })
}

fn offset(list: &[u8], name: &[u8]) -> usize {
    names(list).take_while(|other| *other < name).map(entry_bytes).sum()
}

fn entry(name: &[u8]) -> Vec<u8> {
    [&u16::try_from(name.len()).expect("a name is shorter than its list").to_be_bytes(), name].concat()
}

pub(super) fn insert(list: &mut Vec<u8>, name: &[u8]) {
    let at = offset(list, name);
    list.splice(at..at, entry(name));
}

pub(super) fn remove(list: &mut Vec<u8>, name: &[u8]) {
    let at = offset(list, name);
    list.drain(at..at + entry_bytes(name));
}

/// Builds a list from the children's own records.
pub(super) fn build(read: &impl Read, path: &str, node: &Node) -> Vec<u8> {
    table::children(read, path, "", |name, _| entry(name.as_bytes()))
        .take(node.fields.children as usize)
        .flatten()
        .collect()
}
