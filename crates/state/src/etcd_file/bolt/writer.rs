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

    pub(in crate::etcd_file) fn merge(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.max_key_len = self.max_key_len.max(other.max_key_len);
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

/// A node that is being filled.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// The keys and values of all elements.
    data: Vec<u8>,
}

struct Element {
    /// The key's place in [`Node::data`].
    key_start: usize,
    key_len: usize,
    content: Content,
}

enum Content {
    Value {
        flags: u32,
        len: usize,
    },
    /// The page of a child node.
    Child(u64),
}

impl Node {
    fn add(&mut self, key: &[u8], content: Content) {
        self.elements.push(Element { key_start: self.data.len(), key_len: key.len(), content });
        self.data.extend_from_slice(key);
    }

    fn add_value(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        self.add(key, Content::Value { flags, len: value.len() });
        self.data.extend_from_slice(value);
    }

    /// Encodes the headers of all elements, which precede `data` in the file.
    fn element_headers(&self) -> Vec<u8> {
        let to_u32 = |number: usize| u32::try_from(number).expect("a node is far smaller than 4 GiB");
        let all_bytes = self.elements.len() * HEADER_BYTES;
        let mut headers = Vec::with_capacity(all_bytes);
        for Element { key_start, key_len, content } in &self.elements {
            // A key's offset is relative to its own element's header.
            let key_offset = to_u32(all_bytes - headers.len() + key_start);
            let words = match *content {
                Content::Value { flags, len } => [flags, key_offset, to_u32(*key_len), to_u32(len)],
                // The 64-bit page number takes two words, the low one first.
                Content::Child(page) => [key_offset, to_u32(*key_len), page as u32, (page >> 32) as u32],
            };
            words.iter().for_each(|word| headers.extend_from_slice(&word.to_le_bytes()));
        }
        headers
    }
}

pub(in crate::etcd_file) struct Writer<W> {
    out: W,
    next_page: u64,
    /// The file's last page, which lists the buckets.
    root_page: u64,
    /// The current bucket's open leaf.
    leaf: Node,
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
            leaf: Node::default(),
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
            writer.write_page(META, 0, [&meta, &[]])?;
        }
        Ok(writer)
    }

    /// Adds a record. Keys must ascend within a bucket.
    pub(in crate::etcd_file) fn add(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.leaf.elements.len() * HEADER_BYTES + self.leaf.data.len() >= LEAF_BYTES {
            self.close_leaf()?;
        }
        let flags = 0;
        self.leaf.add_value(flags, key, value);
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
            self.write_page(0, 0, [&[], &[]])?;
        }

        let mut root = Node::default();
        for (name, top_page) in &self.buckets {
            // The value is the bucket's header: its top page, and a sequence counter of 0.
            root.add_value(BUCKET, name, [*top_page, 0].map(u64::to_le_bytes).as_flattened());
        }
        self.write_node(LEAF, &root)?;
        assert_eq!(self.next_page, self.root_page + 1, "the content fits the pages that were announced");
        Ok(self.out)
    }

    fn close_leaf(&mut self) -> io::Result<()> {
        let mut leaf = std::mem::take(&mut self.leaf);
        self.write_child(0, LEAF, &leaf)?;
        // The next leaf reuses the buffers.
        leaf.elements.clear();
        leaf.data.clear();
        self.leaf = leaf;
        Ok(())
    }

    fn write_branch(&mut self, level: usize, children: &[Child]) -> io::Result<()> {
        let mut branch = Node::default();
        children.iter().for_each(|(key, page)| branch.add(key, Content::Child(*page)));
        self.write_child(level, BRANCH, &branch)
    }

    /// Writes a node of `level`. Once enough nodes of that level lack a parent, also writes a branch above them.
    fn write_child(&mut self, level: usize, kind: u16, node: &Node) -> io::Result<()> {
        let page = self.next_page;
        self.write_node(kind, node)?;

        if level == self.parentless.len() {
            self.parentless.push(Vec::new());
        }
        let siblings = &mut self.parentless[level];
        let first_key_len = node.elements.first().map_or(0, |first| first.key_len);
        siblings.push((node.data[..first_key_len].to_vec(), page));
        if siblings.len() < 2 * CHILDREN_PER_BRANCH {
            return Ok(());
        }

        // Give only half of the nodes a parent, so that the level's last branch cannot be left with a single child.
        let full: Vec<_> = siblings.drain(..CHILDREN_PER_BRANCH).collect();
        self.write_branch(level + 1, &full)
    }

    fn write_node(&mut self, kind: u16, node: &Node) -> io::Result<()> {
        let count = u16::try_from(node.elements.len()).expect("leaf size is bounded");
        self.write_page(kind, count, [&node.element_headers(), &node.data])
    }

    /// Writes a page header for `count` elements, then the two parts of `body`, padded to a whole number of pages.
    fn write_page(&mut self, kind: u16, count: u16, body: [&[u8]; 2]) -> io::Result<()> {
        let bytes = HEADER_BYTES + body[0].len() + body[1].len();
        let page_count = bytes.div_ceil(PAGE_BYTES);
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.put_u64_le(self.next_page);
        header.put_u16_le(kind);
        header.put_u16_le(count);
        let overflow_pages = page_count - 1;
        header.put_u32_le(u32::try_from(overflow_pages).expect("a node is far smaller than 4 GiB"));

        self.next_page += page_count as u64;
        let padding = &[0; PAGE_BYTES][..page_count * PAGE_BYTES - bytes];
        [&header[..], body[0], body[1], padding].into_iter().try_for_each(|part| self.out.write_all(part))
    }
}
