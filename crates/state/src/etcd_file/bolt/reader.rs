//! Walks buckets in the order of their keys, with one page of each level in memory.

use std::{
    collections::BTreeMap,
    io::{Read, Seek, SeekFrom},
};

use bytes::{Buf, Bytes};

use super::{BRANCH, HEAD, LEAF, META_BYTES, VERSION, fnv1a, is_bolt};
use crate::etcd_file::InvalidFile;

/// A branch has two children at least, and no file has 2^40 pages.
const MAX_DEPTH: usize = 40;
/// How much of a node is read at once. This covers the most element headers that a node can have.
const BUFFERED_BYTES: u64 = 2 << 20;
/// Twice the largest request. It keeps a corrupt length from exhausting memory.
const MAX_ELEMENT_BYTES: usize = 1 << 30;
/// etcd has ten.
const MAX_BUCKETS: usize = 1_000;

type Each<'e> = dyn FnMut(Bytes, Bytes) -> Result<(), InvalidFile> + 'e;

pub(in crate::etcd_file) struct Reader<R> {
    pub(in crate::etcd_file) source: R,
    meta: Meta,
    buckets: BTreeMap<Bytes, Bytes>,
    /// The pages that this walk may still read. Without a limit, trees that share pages could make it endless.
    budget: u64,
}

struct Meta {
    page_bytes: u64,
    root: Bytes,
    pages: u64,
    transaction: u64,
}

/// A page with its overflow pages. Keys and values beyond `buffered` are read one at a time.
struct Node {
    buffered: Bytes,
    offset: u64,
    length: u64,
}

fn damaged(description: impl Into<String>) -> InvalidFile {
    InvalidFile::Damaged(description.into())
}

fn bytes_at(source: &mut (impl Read + Seek), at: u64, length: u64) -> Result<Bytes, InvalidFile> {
    let mut bytes = vec![0; usize::try_from(length).expect("the length is bounded by the node size")];
    source.seek(SeekFrom::Start(at))?;
    match source.read_exact(&mut bytes) {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(damaged("unexpected end of file")),
        read => Ok(read.map(|()| bytes.into())?),
    }
}

impl Meta {
    fn read(source: &mut (impl Read + Seek), at: u64) -> Result<Self, InvalidFile> {
        let page = bytes_at(source, at, (HEAD + META_BYTES + 8) as u64)?;
        if at == 0 && !is_bolt(&page) {
            return Err(InvalidFile::Foreign);
        }
        let mut rest = page.slice(HEAD..);
        let [_, version, page_bytes, _] = [(); 4].map(|()| rest.get_u32_le());
        let root = rest.split_to(HEAD);
        let [_, pages, transaction, checksum] = [(); 4].map(|()| rest.get_u64_le());
        // bbolt would fall back to the other meta page, silently rolling back a transaction.
        if checksum != fnv1a(&page[HEAD..HEAD + META_BYTES]) || !(512..=1 << 20).contains(&page_bytes) {
            return Err(damaged("meta page checksum mismatch"));
        }
        if version != VERSION {
            return Err(InvalidFile::Newer(format!("version {version} of bbolt's format")));
        }
        Ok(Self { page_bytes: page_bytes.into(), root, pages, transaction })
    }
}

impl<R: Read + Seek> Reader<R> {
    pub(in crate::etcd_file) fn open(mut source: R) -> Result<Self, InvalidFile> {
        let first = Meta::read(&mut source, 0)?;
        let second = Meta::read(&mut source, first.page_bytes)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        if meta.pages > source.seek(SeekFrom::End(0))? / meta.page_bytes {
            return Err(damaged("unexpected end of file"));
        }
        let (root, mut buckets) = (meta.root.clone(), BTreeMap::new());
        let mut reader = Self { source, meta, buckets: BTreeMap::new(), budget: 0 };
        reader.tree(root, &mut |name, bucket| {
            buckets.insert(name, bucket);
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
    pub(in crate::etcd_file) fn walk(&mut self, name: &[u8], each: &mut Each<'_>) -> Result<(), InvalidFile> {
        self.buckets.get(name).cloned().map_or(Ok(()), |bucket| self.tree(bucket, each))
    }

    fn tree(&mut self, bucket: Bytes, each: &mut Each<'_>) -> Result<(), InvalidFile> {
        self.budget = self.meta.pages;
        let root = match bucket.get(..HEAD).ok_or_else(|| damaged("a bucket is truncated"))?.get_u64_le() {
            0 => Node { buffered: bucket.slice(HEAD..), offset: 0, length: (bucket.len() - HEAD) as u64 },
            number => self.page(number)?,
        };
        let mut last = None;
        self.node(&root, 0, &mut |key, value| match last.replace(key.clone()) {
            Some(last) if last >= key => Err(damaged("keys are out of order")),
            _ => each(key, value),
        })
    }

    /// Reads a page with its overflow pages.
    fn page(&mut self, number: u64) -> Result<Node, InvalidFile> {
        let wrong = || damaged(format!("page {number} is at an invalid position"));
        let Meta { page_bytes, pages, .. } = self.meta;
        let remaining = pages.checked_sub(number).ok_or_else(wrong)?;
        let page = bytes_at(&mut self.source, number * page_bytes, page_bytes)?;
        let spans = u64::from((&page[12..]).get_u32_le()) + 1;
        if (&page[..]).get_u64_le() != number || spans > remaining.min(self.budget) {
            return Err(wrong());
        }
        self.budget -= spans;
        let (offset, length) = (number * page_bytes, spans * page_bytes);
        let buffered = if spans == 1 { page } else { bytes_at(&mut self.source, offset, length.min(BUFFERED_BYTES))? };
        Ok(Node { buffered, offset, length })
    }

    fn part(&mut self, node: &Node, at: usize, length: usize) -> Result<Bytes, InvalidFile> {
        match at.checked_add(length).filter(|end| *end as u64 <= node.length) {
            None => Err(damaged("an element lies outside its page")),
            Some(end) if end <= node.buffered.len() => Ok(node.buffered.slice(at..end)),
            Some(_) if length > MAX_ELEMENT_BYTES => Err(InvalidFile::Newer(format!("a record of {length} bytes"))),
            Some(_) => bytes_at(&mut self.source, node.offset + at as u64, length as u64),
        }
    }

    fn node(&mut self, page: &Node, depth: usize, each: &mut Each<'_>) -> Result<(), InvalidFile> {
        let mut head = self.part(page, 8, 4)?;
        let (kind, count) = (head.get_u16_le(), usize::from(head.get_u16_le()));
        if kind != LEAF && (kind != BRANCH || depth == MAX_DEPTH) {
            return Err(damaged("a tree page is neither a branch nor a leaf"));
        }
        for at in (1..=count).map(|position| position * HEAD) {
            let mut element = self.part(page, at, HEAD)?;
            if kind == BRANCH {
                let child = self.page((&element[8..]).get_u64_le())?;
                self.node(&child, depth + 1, each)?;
            } else {
                let [_, to, key, value] = [(); 4].map(|()| element.get_u32_le() as usize);
                each(self.part(page, at + to, key)?, self.part(page, at + to + key, value)?)?;
            }
        }
        Ok(())
    }
}
