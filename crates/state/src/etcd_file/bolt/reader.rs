//! Reads bbolt, the format of etcd's database. A *bucket* is a named B+ tree. Its records are visited in key order,
//! with one page of each level in memory.
//!
//! The parent module shows the layout. The headers of a page, an element and a bucket all have `HEADER_BYTES`.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::{Buf, Bytes};

use super::{BRANCH, HEADER_BYTES, LEAF, META_BYTES, VERSION, fnv1a, is_bolt};
use crate::etcd_file::{InvalidFile, ReadAt};

/// A branch has two children at least, and no file has 2^40 pages.
const MAX_DEPTH: usize = 40;
/// How much of a node is read at once. This covers the most element headers that a node can have.
const BUFFERED_BYTES: u64 = 2 << 20;
/// A record is read again together with the rest of its block of this size, which costs little more.
const READ_AHEAD_BYTES: u64 = 4 << 10;
/// Twice the largest request. It keeps a corrupt length from exhausting memory.
const MAX_ELEMENT_BYTES: usize = 1 << 30;
/// A page size outside this range counts as damage.
const PAGE_SIZES: RangeInclusive<u32> = 512..=1 << 20;
/// etcd has ten buckets, so a file with more than this is another program's.
const MAX_BUCKETS: usize = 1_000;

/// Offset in a page's header of its kind and its number of elements, a `u16` each.
const KIND_AND_COUNT_OFFSET: usize = 8;
/// Offset in a page's header of its number of overflow pages.
const OVERFLOW_PAGES_OFFSET: usize = 12;
/// Offset in a branch element of its child's page number.
const CHILD_PAGE_OFFSET: usize = 8;
/// The checksum that follows the fields of a meta page.
const CHECKSUM_BYTES: usize = 8;

/// The root page number of a bucket that has no pages, because its only leaf follows its header.
const INLINE_ROOT: u64 = 0;

/// Receives a key and its value.
type Visitor<'e> = dyn FnMut(Bytes, Bytes) -> Result<(), InvalidFile> + 'e;
/// Also receives their place.
type PlaceVisitor<'e> = dyn FnMut(Bytes, Bytes, Place) -> Result<(), InvalidFile> + 'e;

/// Where the file has a key, followed by its value. It is packed because a load holds one for each key.
#[derive(Clone, Copy)]
#[repr(Rust, packed(4))]
pub(in crate::etcd_file) struct Place {
    offset: u64,
    pub(in crate::etcd_file) bytes: u32,
}

/// The bytes that [`Reader::read_place`] has read last. Keys that were written together are often replaced together.
#[derive(Default)]
pub(in crate::etcd_file) struct ReadAhead {
    offset: u64,
    bytes: Bytes,
}

pub(in crate::etcd_file) struct Reader<R> {
    pub(in crate::etcd_file) source: R,
    meta: Meta,
    /// Each bucket's header, and its inline leaf if any, by name.
    buckets: BTreeMap<Bytes, Node>,
}

/// The state of one walk over a tree.
struct Walk<'w, 'e> {
    /// The pages that it may still read. Without a limit, trees that share pages could make it endless.
    pages_left: u64,
    previous_key: Option<Vec<u8>>,
    visit: &'w mut PlaceVisitor<'e>,
}

struct Meta {
    page_bytes: u64,
    /// The header of the root bucket, which lists the others.
    root: Bytes,
    pages: u64,
    transaction: u64,
}

/// A page with its overflow pages. Keys and values beyond `buffered` are read one at a time.
struct Node {
    buffered: Bytes,
    /// The node's position in the file.
    offset: u64,
    length: u64,
}

impl Node {
    fn inline(buffered: Bytes, offset: u64) -> Self {
        Self { length: buffered.len() as u64, buffered, offset }
    }
}

fn damaged(description: impl Into<String>) -> InvalidFile {
    InvalidFile::Damaged(description.into())
}

fn bytes_at(source: &impl ReadAt, at: u64, length: u64) -> Result<Bytes, InvalidFile> {
    let mut bytes = vec![0; usize::try_from(length).expect("the length is bounded by the node size")];
    match source.read_exact_at(&mut bytes, at) {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(damaged("unexpected end of file")),
        Err(error) => Err(error.into()),
        Ok(()) => Ok(bytes.into()),
    }
}

impl Meta {
    fn read(source: &impl ReadAt, at: u64) -> Result<Self, InvalidFile> {
        let page = bytes_at(source, at, (HEADER_BYTES + META_BYTES + CHECKSUM_BYTES) as u64)?;
        if at == 0 && !is_bolt(&page) {
            return Err(InvalidFile::Foreign);
        }

        let mut rest = page.slice(HEADER_BYTES..);
        let [_magic, version, page_bytes, _flags] = [(); 4].map(|()| rest.get_u32_le());
        let root = rest.split_to(HEADER_BYTES);
        let [_free_list, pages, transaction, checksum] = [(); 4].map(|()| rest.get_u64_le());

        // Damage to either meta page is an error. bbolt would fall back to the other, which can silently roll back
        // a transaction.
        let is_intact = checksum == fnv1a(&page[HEADER_BYTES..HEADER_BYTES + META_BYTES]);
        if !is_intact || !PAGE_SIZES.contains(&page_bytes) {
            return Err(damaged("meta page checksum mismatch"));
        }
        if version != VERSION {
            return Err(InvalidFile::Newer(format!("version {version} of bbolt's format")));
        }
        Ok(Self { page_bytes: page_bytes.into(), root, pages, transaction })
    }
}

impl<R: ReadAt> Reader<R> {
    pub(in crate::etcd_file) fn open(source: R) -> Result<Self, InvalidFile> {
        // Transactions write the two meta pages in turn.
        let first = Meta::read(&source, 0)?;
        let second = Meta::read(&source, first.page_bytes)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        if meta.pages > source.length()? / meta.page_bytes {
            return Err(damaged("unexpected end of file"));
        }

        // The records of the root tree are the buckets.
        let root = Node::inline(meta.root.clone(), 0);
        let mut buckets = BTreeMap::new();
        let reader = Self { source, meta, buckets: BTreeMap::new() };
        reader.walk_tree(&root, &mut |name, bucket, place| {
            let offset = place.offset + name.len() as u64;
            buckets.insert(name, Node::inline(bucket, offset));
            if buckets.len() > MAX_BUCKETS { Err(InvalidFile::Foreign) } else { Ok(()) }
        })?;
        Ok(Self { buckets, ..reader })
    }

    /// Returns the total size of all pages.
    pub(in crate::etcd_file) fn bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// Returns the bucket names, sorted.
    pub(in crate::etcd_file) fn buckets(&self) -> Vec<Bytes> {
        self.buckets.keys().cloned().collect()
    }

    /// Visits a bucket's records in key order. A missing bucket counts as empty.
    pub(in crate::etcd_file) fn walk(&self, name: &[u8], visit: &mut Visitor<'_>) -> Result<(), InvalidFile> {
        self.walk_with_places(name, &mut |key, value, _| visit(key, value))
    }

    pub(in crate::etcd_file) fn walk_with_places(
        &self,
        name: &[u8],
        visit: &mut PlaceVisitor<'_>,
    ) -> Result<(), InvalidFile> {
        self.buckets.get(name).map_or(Ok(()), |bucket| self.walk_tree(bucket, visit))
    }

    /// Reads a key and its value again.
    pub(in crate::etcd_file) fn read_place(&self, place: Place, ahead: &mut ReadAhead) -> Result<Bytes, InvalidFile> {
        let (offset, end) = (place.offset, place.offset + u64::from(place.bytes));
        if offset < ahead.offset || end > ahead.offset + ahead.bytes.len() as u64 {
            let block_end = end.next_multiple_of(READ_AHEAD_BYTES).min(self.bytes());
            *ahead = ReadAhead { offset, bytes: bytes_at(&self.source, offset, block_end - offset)? };
        }
        Ok(ahead.bytes.slice((offset - ahead.offset) as usize..(end - ahead.offset) as usize))
    }

    /// Visits the records of a bucket. Fails if their keys do not ascend.
    fn walk_tree(&self, bucket: &Node, visit: &mut PlaceVisitor<'_>) -> Result<(), InvalidFile> {
        let mut walk = Walk { pages_left: self.meta.pages, previous_key: None, visit };
        let mut header = bucket.buffered.get(..HEADER_BYTES).ok_or_else(|| damaged("a bucket is truncated"))?;
        let root = match header.get_u64_le() {
            INLINE_ROOT => Node::inline(bucket.buffered.slice(HEADER_BYTES..), bucket.offset + HEADER_BYTES as u64),
            number => self.read_node(number, &mut walk.pages_left)?,
        };
        self.walk_node(&root, 0, &mut walk)
    }

    /// Reads a page with its overflow pages.
    fn read_node(&self, number: u64, pages_left: &mut u64) -> Result<Node, InvalidFile> {
        let misplaced = || damaged(format!("page {number} is at an invalid position"));
        let Meta { page_bytes, pages, .. } = self.meta;
        let remaining = pages.checked_sub(number).ok_or_else(misplaced)?;
        let page = bytes_at(&self.source, number * page_bytes, page_bytes)?;

        let stored_number = (&page[..]).get_u64_le();
        let overflow_pages = (&page[OVERFLOW_PAGES_OFFSET..]).get_u32_le();
        let page_count = u64::from(overflow_pages) + 1;
        if stored_number != number || page_count > remaining.min(*pages_left) {
            return Err(misplaced());
        }
        *pages_left -= page_count;

        let offset = number * page_bytes;
        let length = page_count * page_bytes;
        let buffered = if page_count == 1 { page } else { bytes_at(&self.source, offset, length.min(BUFFERED_BYTES))? };
        Ok(Node { buffered, offset, length })
    }

    /// Returns `length` bytes at offset `at` of a node, after checking that they lie within it.
    fn read_part(&self, node: &Node, at: usize, length: usize) -> Result<Bytes, InvalidFile> {
        match at.checked_add(length).filter(|end| *end as u64 <= node.length) {
            None => Err(damaged("an element lies outside its page")),
            Some(end) if end <= node.buffered.len() => Ok(node.buffered.slice(at..end)),
            Some(_) if length > MAX_ELEMENT_BYTES => Err(InvalidFile::Newer(format!("a record of {length} bytes"))),
            Some(_) => bytes_at(&self.source, node.offset + at as u64, length as u64),
        }
    }

    fn walk_node(&self, node: &Node, depth: usize, walk: &mut Walk<'_, '_>) -> Result<(), InvalidFile> {
        let mut head = self.read_part(node, KIND_AND_COUNT_OFFSET, 2 * size_of::<u16>())?;
        let kind = head.get_u16_le();
        let count = usize::from(head.get_u16_le());
        let is_valid = kind == LEAF || (kind == BRANCH && depth < MAX_DEPTH);
        if !is_valid {
            return Err(damaged("a tree page is neither a branch nor a leaf"));
        }

        // The element headers follow the page's header.
        let elements = self.read_part(node, HEADER_BYTES, count * HEADER_BYTES)?;
        for (at, element) in (HEADER_BYTES..).step_by(HEADER_BYTES).zip(elements.as_chunks::<HEADER_BYTES>().0) {
            let mut element = element.as_slice();
            if kind == BRANCH {
                let child = self.read_node((&element[CHILD_PAGE_OFFSET..]).get_u64_le(), &mut walk.pages_left)?;
                self.walk_node(&child, depth + 1, walk)?;
                continue;
            }

            let [_flags, key_offset, key_len, value_len] = [(); 4].map(|()| element.get_u32_le() as usize);
            // The offset counts from the element's header, and the value follows the key.
            let key_start = at + key_offset;
            let key = self.read_part(node, key_start, key_len)?;
            let value = self.read_part(node, key_start + key_len, value_len)?;
            if walk.previous_key.as_deref().is_some_and(|previous_key| *previous_key >= key[..]) {
                return Err(damaged("keys are out of order"));
            }
            key[..].clone_into(walk.previous_key.get_or_insert_default());

            let bytes = u32::try_from(key_len + value_len).expect("`read_part` limits both lengths");
            (walk.visit)(key, value, Place { offset: node.offset + key_start as u64, bytes })?;
        }
        Ok(())
    }
}
