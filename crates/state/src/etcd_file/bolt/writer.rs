//! Writes a bbolt file sequentially, building trees bottom-up and emitting each node when it is full.
//!
//! A *bucket* is a named B+tree, and the file's *root* is a leaf that lists the buckets. A node fills one or more
//! pages, with one *element* for each record or child. The headers of pages, elements and buckets all have
//! `HEADER_BYTES`.
//!
//! The file starts with two *meta pages*, which must give the root's position and the page count in advance. The file
//! therefore gets the worst-case number of pages ([`Size`]), with the root last. Spare pages stay empty: in a file
//! without a free list, like etcd's, all unreachable pages are free.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    ops::Range,
};

use bytes::BufMut;

use super::{BRANCH, BUCKET, HEADER_BYTES, LEAF, MAGIC, META, VERSION, fnv1a};

const PAGE_BYTES: usize = 4096;
/// Target leaf size. Each leaf wastes less than a page, so [`Size`] overestimates by at most a sixteenth.
const LEAF_BYTES: usize = 16 * PAGE_BYTES;
/// Children per branch, which fit one page if the keys are revisions. The last branch of a level has up to twice as
/// many, because bbolt does not allow a branch with one child.
const CHILDREN_PER_BRANCH: usize = 100;
/// In a meta page, replaces the free list's page number if the file has no such list.
const NO_FREE_LIST: u64 = u64::MAX;

/// The measured size of a bucket's contents.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::etcd_file) struct Size {
    bytes: usize,
    max_key_len: usize,
}

impl Size {
    pub(in crate::etcd_file) fn add(&mut self, key_len: usize, value_len: usize) {
        self.bytes += HEADER_BYTES + key_len + value_len;
        self.max_key_len = self.max_key_len.max(key_len);
    }

    /// Bytes of a file with these buckets.
    pub(in crate::etcd_file) fn of_file(buckets: &[Self]) -> u64 {
        let pages = |size: &Self| {
            let leaves = size.bytes / LEAF_BYTES + 1;
            // With C children per branch, the levels of branches add leaves/C + leaves/C² + … < leaves/(C - 1) nodes.
            let nodes = leaves + leaves / (CHILDREN_PER_BRANCH - 1) + 1;
            // Each node has a header, is an element of its parent, and wastes less than a page.
            (size.bytes + nodes * (2 * HEADER_BYTES + size.max_key_len)) / PAGE_BYTES + nodes
        };
        // Two meta pages, and the root.
        ((buckets.iter().map(pages).sum::<usize>() + 3) * PAGE_BYTES) as u64
    }
}

/// A node's first key and its page.
type Child = (Vec<u8>, u64);

struct Element<'a> {
    key: &'a [u8],
    content: Content<'a>,
}

enum Content<'a> {
    Value(&'a [u8]),
    /// The page of a child node.
    Child(u64),
    /// The page of a bucket's top node.
    Bucket(u64),
}

pub(in crate::etcd_file) struct Writer<W> {
    out: W,
    next_page: u64,
    /// The file's last page, which lists the buckets.
    root_page: u64,
    /// The current bucket's open leaf: the ranges of each key and value in `leaf_data`.
    leaf: Vec<[Range<usize>; 2]>,
    leaf_data: Vec<u8>,
    /// For each level of the tree, the nodes that are written but have no parent yet. Index 0 lists leaves.
    parentless: Vec<Vec<Child>>,
    /// The page of each closed bucket's top node.
    buckets: BTreeMap<&'static [u8], u64>,
}

impl<W: Write> Writer<W> {
    /// Starts a file of `bytes`, as computed by [`Size::of_file`].
    pub(in crate::etcd_file) fn begin(out: W, bytes: u64) -> io::Result<Self> {
        let root = bytes / PAGE_BYTES as u64 - 1;
        let mut writer = Self {
            out,
            next_page: 0,
            root_page: root,
            leaf: Vec::new(),
            leaf_data: Vec::new(),
            parentless: Vec::new(),
            buckets: BTreeMap::new(),
        };

        // bbolt uses the meta page with the higher transaction ID. Both pages describe the same tree here.
        let flags = 0;
        let root_sequence = 0;
        let page_count = root + 1;
        for transaction in [2, 1] {
            let mut meta = Vec::new();
            [MAGIC, VERSION, PAGE_BYTES as u32, flags].into_iter().for_each(|number| meta.put_u32_le(number));
            [root, root_sequence, NO_FREE_LIST, page_count, transaction]
                .into_iter()
                .for_each(|number| meta.put_u64_le(number));
            meta.put_u64_le(fnv1a(&meta));
            writer.write_page(META, 0, &meta)?;
        }
        Ok(writer)
    }

    /// Adds a record. Keys must ascend within a bucket.
    pub(in crate::etcd_file) fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.leaf.len() * HEADER_BYTES + self.leaf_data.len() >= LEAF_BYTES {
            self.close_leaf()?;
        }
        self.leaf.push([key, value].map(|bytes| {
            let start = self.leaf_data.len();
            self.leaf_data.extend_from_slice(bytes);
            start..self.leaf_data.len()
        }));
        Ok(())
    }

    /// Closes the records added since the previous bucket as bucket `name`.
    pub(in crate::etcd_file) fn close_bucket(&mut self, name: &'static [u8]) -> io::Result<()> {
        self.close_leaf()?;

        // Give each level's remaining nodes a parent, from the leaves up, until a single node is left at the top.
        loop {
            let lowest = self.parentless.remove(0);
            if let [(_, top_page)] = lowest[..] {
                self.buckets.insert(name, top_page);
                return Ok(());
            }
            // After the removal, the parent level has index 0.
            self.write_branch(0, &lowest)?;
        }
    }

    /// Writes the spare pages and the root.
    ///
    /// # Panics
    /// Panics if the contents exceed the size given to `begin`.
    pub(in crate::etcd_file) fn finish(mut self) -> io::Result<W> {
        while self.next_page < self.root_page {
            // A spare page has no kind and no elements.
            self.write_page(0, 0, &[])?;
        }

        let bucket = |(name, root): (&&'static [u8], &u64)| Element { key: name, content: Content::Bucket(*root) };
        self.write_node(LEAF, &self.buckets.iter().map(bucket).collect::<Vec<_>>())?;
        assert_eq!(self.next_page, self.root_page + 1, "the content fits the pages that were announced");
        Ok(self.out)
    }

    fn close_leaf(&mut self) -> io::Result<()> {
        let mut data = std::mem::take(&mut self.leaf_data);
        let elements: Vec<_> = self
            .leaf
            .drain(..)
            .map(|[key, value]| Element { key: &data[key], content: Content::Value(&data[value]) })
            .collect();
        self.write_child(0, LEAF, &elements)?;
        data.clear();
        self.leaf_data = data;
        Ok(())
    }

    fn write_branch(&mut self, level: usize, children: &[Child]) -> io::Result<()> {
        let elements: Vec<_> =
            children.iter().map(|(key, page)| Element { key, content: Content::Child(*page) }).collect();
        self.write_child(level, BRANCH, &elements)
    }

    /// Writes a node of `level`. Once enough nodes of that level lack a parent, also writes a branch above them.
    fn write_child(&mut self, level: usize, kind: u16, elements: &[Element<'_>]) -> io::Result<()> {
        let page = self.next_page;
        self.write_node(kind, elements)?;

        if level == self.parentless.len() {
            self.parentless.push(Vec::new());
        }
        let siblings = &mut self.parentless[level];
        siblings.push((elements.first().map_or_else(Vec::new, |first| first.key.to_vec()), page));
        if siblings.len() < 2 * CHILDREN_PER_BRANCH {
            return Ok(());
        }

        // Give only half of the nodes a parent, so that the level's last branch cannot be left with a single child.
        let full: Vec<_> = siblings.drain(..CHILDREN_PER_BRANCH).collect();
        self.write_branch(level + 1, &full)
    }

    /// Writes the headers of all elements, and then their keys and values.
    fn write_node(&mut self, kind: u16, elements: &[Element<'_>]) -> io::Result<()> {
        let to_u32 = |number: usize| u32::try_from(number).expect("a node is far smaller than 4 GiB");
        let mut body = Vec::with_capacity(LEAF_BYTES + PAGE_BYTES);
        body.resize(elements.len() * HEADER_BYTES, 0);
        for (at, Element { key, content }) in (0..).step_by(HEADER_BYTES).zip(elements) {
            // A key's offset is relative to its own element's header.
            let key_offset = to_u32(body.len() - at);
            let key_len = to_u32(key.len());
            body.extend_from_slice(key);
            let element_header = match content {
                // The 64-bit page number takes two words, the low one first.
                Content::Child(page) => [key_offset, key_len, *page as u32, (page >> 32) as u32],
                Content::Value(value) => {
                    body.extend_from_slice(value);
                    let flags = 0;
                    [flags, key_offset, key_len, to_u32(value.len())]
                }
                Content::Bucket(root) => {
                    // The value is the bucket's header: its top page, and a sequence counter of 0.
                    body.extend_from_slice([*root, 0].map(u64::to_le_bytes).as_flattened());
                    [BUCKET, key_offset, key_len, to_u32(HEADER_BYTES)]
                }
            };
            body[at..at + HEADER_BYTES].copy_from_slice(element_header.map(u32::to_le_bytes).as_flattened());
        }
        self.write_page(kind, u16::try_from(elements.len()).expect("leaf size is bounded"), &body)
    }

    /// Writes a page header for `count` elements, then `body`, padded to a whole number of pages.
    fn write_page(&mut self, kind: u16, count: u16, body: &[u8]) -> io::Result<()> {
        let page_count = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.put_u64_le(self.next_page);
        header.put_u16_le(kind);
        header.put_u16_le(count);
        let overflow_pages = page_count - 1;
        header.put_u32_le(u32::try_from(overflow_pages).expect("a node is far smaller than 4 GiB"));

        self.next_page += page_count as u64;
        let padding = &[0; PAGE_BYTES][..page_count * PAGE_BYTES - HEADER_BYTES - body.len()];
        [&header[..], body, padding].into_iter().try_for_each(|part| self.out.write_all(part))
    }
}
