//! Reads the tree of ZooKeeper's znodes.
//!
//! The store has views only between batches of Raft entries. If a client pipelines a write, a read and another write,
//! both writes may land in one batch, yet the read must see only the first. It therefore uses the view from before the
//! batch plus an *overlay*: the znode versions that the batch created, up to a given zxid (ZooKeeper's change number).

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
    overlay: Option<Overlay>,
}

/// The changes that a tree includes beyond its view.
struct Overlay {
    versions: Arc<RecentVersions>,
    /// Versions with a later zxid are ignored.
    up_to: Zxid,
}

impl Tree {
    #[must_use]
    pub fn new(view: View) -> Self {
        Self { view, summary: OnceLock::new(), overlay: None }
    }

    /// Returns the tree at a zxid within the next batch. `recent` holds the znode versions that the batch created.
    ///
    /// Only `zxid`, `node`, `data`, `children`, `descendants` and `ephemerals` use the overlay. The other methods still
    /// describe the tree before the batch.
    #[must_use]
    pub fn advanced_to(&self, zxid: Zxid, recent: Arc<RecentVersions>) -> Self {
        Self { overlay: Some(Overlay { versions: recent, up_to: zxid }), ..Self::new(self.view.clone()) }
    }

    /// Returns the overlay's versions of a znode, newest first. `None` is a deletion.
    fn overlay_versions(&self, path: &str) -> impl Iterator<Item = Option<&Node>> {
        self.overlay.as_ref().map(|overlay| overlay.versions.of(path, overlay.up_to)).into_iter().flatten()
    }

    /// Returns the newest version of each descendant in the overlay. `None` is a deletion.
    fn overlay_descendants(&self, path: &str) -> Vec<(&str, Option<&Node>)> {
        self.overlay.as_ref().map(|overlay| overlay.versions.below(path, overlay.up_to)).unwrap_or_default()
    }

    /// Returns the zxid of the last change.
    #[must_use]
    pub fn zxid(&self) -> Zxid {
        self.overlay.as_ref().map_or_else(|| self.summary().zxid, |overlay| overlay.up_to)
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

    /// Returns the znode at a path. The caller need not validate the path.
    #[must_use]
    pub fn node(&self, path: &str) -> Option<Node> {
        match self.overlay_versions(path).next() {
            Some(newest) => newest.cloned(),
            None => table::node(&self.view, path),
        }
    }

    /// Returns the data of `node`, which this view has at `path`. `None` is ZooKeeper's null.
    #[must_use]
    pub fn data(&self, path: &str, node: &Node) -> Option<Bytes> {
        // An overlay version that set the data holds it inline. A version with `external_bytes` changed something else,
        // and only refers to data outside its record. So take the newest inline data, or else the data in the store.
        let last_set = self.overlay_versions(path).flatten().find(|version| version.fields.external_bytes == 0);
        table::data(&self.view, path, last_set.unwrap_or(node))
    }

    /// Visits the sorted names of the children of `node`, which this view has at `path`.
    pub fn children(&self, path: &str, node: &Node, mut visit: impl FnMut(&str)) {
        // Creating or deleting a child also changes its parent, so an unchanged parent has the stored children.
        if self.overlay_versions(path).next().is_none() {
            return self.stored_children(path, node, visit);
        }

        // Merges two sorted lists: the stored children that have not changed, and the changed ones that still exist.
        let as_child = |(below, node)| {
            let (parent, name) = path::split_path(below)?;
            (parent == path).then_some((name, node))
        };
        let changed: BTreeMap<&str, Option<&Node>> =
            self.overlay_descendants(path).into_iter().filter_map(as_child).collect();
        let mut changed_and_existing =
            changed.iter().filter(|(_, node)| node.is_some()).map(|(name, _)| *name).peekable();
        if let Some(stored) = table::node(&self.view, path) {
            self.stored_children(path, &stored, |name| {
                while let Some(earlier) = changed_and_existing.next_if(|other| *other < name) {
                    visit(earlier);
                }
                if !changed.contains_key(name) {
                    visit(name);
                }
            });
        }
        changed_and_existing.for_each(visit);
    }

    /// Visits the children in the store, without the overlay. Their names are normally listed in one record, which a
    /// childless znode lacks. If the names do not fit one record, the znode is `unlisted` and its children are scanned.
    fn stored_children(&self, path: &str, node: &Node, mut visit: impl FnMut(&str)) {
        if node.fields.unlisted {
            // The scan calls `visit` as it advances. Stop at the last child, to avoid stepping over tombstones after
            // it.
            let scan = table::children(&self.view, path, "", |name, _| visit(name));
            scan.take(node.fields.children as usize).for_each(drop);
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
            // Every znode but the root itself.
            self.summary().nodes.saturating_sub(1)
        } else {
            table::descendants(&self.view, path, |_, _| 1_u64).sum()
        };
        // Add the znodes that the overlay created, and subtract those that it deleted.
        self.overlay_descendants(path).into_iter().fold(stored, |count, (below, node)| {
            let existed = table::node(&self.view, below).is_some();
            count + u64::from(node.is_some()) - u64::from(existed)
        })
    }

    /// Returns the paths of a session's ephemeral znodes.
    #[must_use]
    pub fn ephemerals(&self, session: SessionId) -> Vec<String> {
        let stored = table::ephemerals(&self.view, session, "");
        let mut paths: Vec<_> = stored.filter(|path| self.overlay_versions(path).next().is_none()).collect();
        for (path, node) in self.overlay_descendants(path::ROOT) {
            if node.is_some_and(|node| node.fields.owner == session) {
                paths.push(path.to_owned());
            }
        }
        paths.sort();
        paths
    }

    /// Returns the paths of all ephemeral znodes, ordered by session.
    pub fn all_ephemerals(&self) -> impl Iterator<Item = String> {
        table::all_ephemerals(&self.view)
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

    /// Returns `false` if a short scan shows that no container or TTL node is due for deletion. Returns `true` if one
    /// is due, or if the scan reached its limit without an answer.
    #[must_use]
    pub fn may_need_reaping(&self, now_ms: i64) -> bool {
        self.view.with_bounded_scans(|view| table::reapable(&view, now_ms).next().is_some()).unwrap_or(true)
    }
}
