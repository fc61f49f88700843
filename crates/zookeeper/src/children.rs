//! Caches long lists of children in their wire form. After a change, every watcher of a parent asks for the same list.

use std::collections::BTreeMap;

use conclave_state::znode::{Node, Stat, Tree};

use crate::codec::Writer;

/// Shorter lists are cheap to read from the store.
const MIN_CHILDREN: i32 = 64;
/// The cache is emptied when it would exceed this size.
const MAX_BYTES: usize = 8 << 20;

/// One thread's lists by path. A list is current while its parent has the same [`Stat`].
#[derive(Default)]
pub(crate) struct ChildrenCache {
    lists: BTreeMap<String, (Stat, Vec<u8>)>,
    bytes: usize,
}

impl ChildrenCache {
    /// Writes the names of the children of `node`, which `tree` has at `path`.
    pub(crate) fn write(&mut self, out: &mut Writer<'_>, tree: &Tree, path: &str, node: &Node) {
        let (stat, start) = (node.stat(), out.0.len());
        if let Some((_, list)) = self.lists.get(path).filter(|(cached, _)| *cached == stat) {
            out.raw(list);
            return;
        }
        out.i32(stat.num_children);
        tree.children(path, node, |name| {
            out.string(name);
        });
        if stat.num_children >= MIN_CHILDREN {
            self.insert(path, stat, &out.0[start..]);
        }
    }

    fn insert(&mut self, path: &str, stat: Stat, list: &[u8]) {
        let size = |list: &[u8]| path.len() + list.len();
        self.bytes -= self.lists.remove(path).map_or(0, |(_, outdated)| size(&outdated));
        if size(list) > MAX_BYTES {
            return;
        }
        if self.bytes + size(list) > MAX_BYTES {
            *self = Self::default();
        }
        self.bytes += size(list);
        self.lists.insert(path.to_owned(), (stat, list.to_vec()));
    }
}
