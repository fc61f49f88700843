//! Reads the tree.
//!
//! The store has views only between batches of entries, but a read between two pipelined writes needs the tree within
//! a batch. Such a tree is the view before the batch, overlaid with the batch's *recent versions* of the changed znodes.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use conclave_storage::engine::View;

use super::{Node, RecentVersions, SessionId, Summary, Zxid, child_list, path, session, staging::Staging, table};

/// An immutable view of the tree. It checks no ACLs: see [`permits`](super::permits).
pub struct Tree {
    view: View,
    summary: OnceLock<Summary>,
    /// The overlay: the changes after `view`, and the zxid of the last change that this tree includes.
    recent: Option<(Arc<RecentVersions>, Zxid)>,
}

impl Tree {
    #[must_use]
    pub fn new(view: View) -> Self {
        Self { view, summary: OnceLock::new(), recent: None }
    }

    /// Returns the tree at a zxid within the next batch, whose versions are `recent`. This advances what ZooKeeper's
    /// requests read, but not the summary, the sessions or [`Self::children_after`].
    #[must_use]
    pub fn advanced_to(&self, zxid: Zxid, recent: Arc<RecentVersions>) -> Self {
        Self { recent: Some((recent, zxid)), ..Self::new(self.view.clone()) }
    }

    /// Returns the overlay's versions of a znode, newest first. `None` is a deletion.
    fn recent_versions(&self, path: &str) -> impl Iterator<Item = Option<&Node>> {
        self.recent.as_ref().map(|(recent, zxid)| recent.of(path, *zxid)).into_iter().flatten()
    }

    /// Returns the newest version of each descendant in the overlay. `None` is a deletion.
    fn recent_below(&self, path: &str) -> Vec<(&str, Option<&Node>)> {
        self.recent.as_ref().map(|(recent, zxid)| recent.below(path, *zxid)).unwrap_or_default()
    }

    /// Returns the zxid of the last change.
    #[must_use]
    pub fn zxid(&self) -> Zxid {
        self.recent.as_ref().map_or_else(|| self.summary().zxid, |(_, zxid)| *zxid)
    }

    #[must_use]
    pub fn summary(&self) -> Summary {
        *self.summary.get_or_init(|| Summary::read(&self.view))
    }

    /// Returns whether the znodes of an unfinished import wait to replace this tree.
    #[must_use]
    pub fn has_staged_import(&self) -> bool {
        Staging::read(&self.view).is_some()
    }

    /// Returns the znode at a path, which need not be valid.
    #[must_use]
    pub fn node(&self, path: &str) -> Option<Node> {
        match self.recent_versions(path).next() {
            Some(newest) => newest.cloned(),
            None => table::node(&self.view, path),
        }
    }

    /// Returns the data of `node`, which this view has at `path`. `None` is ZooKeeper's null.
    #[must_use]
    pub fn data(&self, path: &str, node: &Node) -> Option<Bytes> {
        // In the overlay, a version that sets data holds it inline. One with `external_bytes` changed something else.
        // So take the data of the newest inline version, or else the data in the store.
        let last_set = self.recent_versions(path).flatten().find(|version| version.fields.external_bytes == 0);
        table::data(&self.view, path, last_set.unwrap_or(node))
    }

    /// Visits the sorted names of the children of `node`, which this view has at `path`.
    pub fn children(&self, path: &str, node: &Node, mut visit: impl FnMut(&str)) {
        // Creating or deleting a child also changes its parent, so an unchanged parent has the stored children.
        if self.recent_versions(path).next().is_none() {
            return self.stored_children(path, node, visit);
        }

        // Merges two sorted lists: the stored children that have not changed, and the changed ones that still exist.
        let as_child = |(below, node)| {
            let (parent, name) = path::split_path(below)?;
            (parent == path).then_some((name, node))
        };
        let changed: BTreeMap<&str, Option<&Node>> = self.recent_below(path).into_iter().filter_map(as_child).collect();
        let mut present = changed.iter().filter(|(_, node)| node.is_some()).map(|(name, _)| *name).peekable();
        if let Some(stored) = table::node(&self.view, path) {
            self.stored_children(path, &stored, |name| {
                while let Some(earlier) = present.next_if(|other| *other < name) {
                    visit(earlier);
                }
                if !changed.contains_key(name) {
                    visit(name);
                }
            });
        }
        present.for_each(visit);
    }

    /// Visits the children in the store, without the overlay. Their names are normally listed in one record. An
    /// `unlisted` znode needs a scan instead, which calls `visit` as it advances. A znode without children has no list.
    fn stored_children(&self, path: &str, node: &Node, mut visit: impl FnMut(&str)) {
        if node.fields.unlisted {
            // The names do not fit one record. Stop the scan at the last child, because tombstones may follow.
            table::children(&self.view, path, "", |name, _| visit(name))
                .take(node.fields.children as usize)
                .for_each(drop);
        } else if child_list::is_stored(node) {
            child_list::names(&table::get_part(&self.view, table::CHILD_LISTS, path)).map(table::text).for_each(visit);
        }
    }

    /// Returns the children whose names sort after `after`.
    pub fn children_after(&self, path: &str, after: &str) -> impl Iterator<Item = (String, Node)> {
        table::children(&self.view, path, after, |name, value| {
            (name.to_owned(), table::decode_node(name.as_bytes(), value))
        })
    }

    /// Counts the znodes below `path`.
    #[must_use]
    pub fn descendants(&self, path: &str) -> u64 {
        let stored = if path == path::ROOT {
            self.summary().nodes.saturating_sub(1)
        } else {
            table::descendants(&self.view, path, |_, _| 1_u64).sum()
        };
        self.recent_below(path).into_iter().fold(stored, |count, (below, node)| {
            let existed = table::node(&self.view, below).is_some();
            count + u64::from(node.is_some()) - u64::from(existed)
        })
    }

    /// Returns the paths of a session's ephemeral znodes.
    #[must_use]
    pub fn ephemerals(&self, session: SessionId) -> Vec<String> {
        let stored = table::ephemerals(&self.view, session, "");
        let mut paths: Vec<_> = stored.filter(|path| self.recent_versions(path).next().is_none()).collect();
        for (path, node) in self.recent_below(path::ROOT) {
            if node.is_some_and(|node| node.fields.owner == session) {
                paths.push(path.to_owned());
            }
        }
        paths.sort();
        paths
    }

    /// Returns whether a session with this ID and password is open.
    #[must_use]
    pub fn has_session(&self, session: SessionId, password: &[u8]) -> bool {
        session::exists(&self.view, session, password)
    }

    /// Returns each session with its timeout in milliseconds.
    #[must_use]
    pub fn sessions(&self) -> Vec<(SessionId, u32)> {
        session::all_sessions(&self.view).map(|attached| (attached.session, attached.timeout_ms)).collect()
    }

    /// Returns `false` if a short scan shows that no container or TTL node is due for deletion.
    #[must_use]
    pub fn may_need_reaping(&self, now_ms: i64) -> bool {
        self.view.with_bounded_scans(|view| table::reapable(&view, now_ms).next().is_some()).unwrap_or(true)
    }
}
