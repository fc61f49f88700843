//! Caches long lists of children in their wire form. After a change, every watcher of a parent asks for the same list.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use conclave_state::znode::{Node, Stat, Tree};

use crate::{codec::Writer, lock};

/// Shorter lists are cheap to read from the store.
const MIN_CHILDREN: i32 = 64;
/// The cache is emptied when it would exceed this size.
const MAX_BYTES: usize = 8 << 20;

/// One thread's lists by path. A list is current while its parent has the same [`Stat`].
#[derive(Default)]
pub(crate) struct ChildrenCache(Mutex<Lists>);

#[derive(Default)]
struct Lists {
    lists: BTreeMap<String, (Stat, Arc<[u8]>)>,
    bytes: usize,
}

impl ChildrenCache {
    /// Writes the names of the children of `node`, which `tree` has at `path`.
    pub(crate) fn write(&self, out: &mut Writer<'_>, tree: &Tree, path: &str, node: &Node) {
        let stat = node.stat();
        let cached = lock(&self.0).lists.get(path).filter(|(cached, _)| *cached == stat).cloned();
        if let Some((_, list)) = cached {
            out.raw(&list);
            return;
        }

        let start = out.0.len();
        out.i32(stat.num_children);
        tree.children(path, node, |name| {
            out.string(name);
        });
        if stat.num_children >= MIN_CHILDREN {
            lock(&self.0).insert(path, stat, &out.0[start..]);
        }
    }
}

impl Lists {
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
        self.lists.insert(path.to_owned(), (stat, list.into()));
    }
}
