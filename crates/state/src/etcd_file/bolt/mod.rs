//! bbolt's file, version 2: named buckets of sorted keys, each a B+tree of pages. Numbers are little-endian.
//!
//! ```text
//! page      u64 its number, u16 kind, u16 elements, u32 overflow pages; elements; their keys and values
//! branch    element: u32 offset of its key, u32 length of the key, u64 page of the child
//! leaf      element: u32 flags, u32 offset of its key, u32 length of the key, u32 length of the value
//! bucket    a value in the root's tree: u64 page of its root, u64 sequence; if that page is 0, a leaf follows
//! meta      pages 0 and 1: u32 magic, version, page size, flags; a bucket; u64 free list, pages, transaction, FNV-1a
//! ```

mod reader;
mod writer;

pub(super) use reader::{Place, ReadAhead, Reader};
pub(super) use writer::{Size, Writer};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The size of a page header, an element header and a bucket header.
const HEADER_BYTES: usize = 16;
/// The size of a meta page's content before its checksum.
const META_BYTES: usize = 56;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag of an element whose value is a bucket.
const BUCKET: u32 = 1;

/// Returns whether `first`, at least the first 20 bytes of a file, has bbolt's magic number.
#[must_use]
pub fn is_bolt(first: &[u8]) -> bool {
    first.get(HEADER_BYTES..).is_some_and(|meta| meta.starts_with(&MAGIC.to_le_bytes()))
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}
