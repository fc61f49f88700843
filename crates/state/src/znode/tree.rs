//! Reads the tree.

use std::sync::OnceLock;

use bytes::Bytes;
use conclave_storage::engine::View;

use super::{Node, SessionId, Summary, Zxid, child_list, path, session, staging::Staging, table};

/// An immutable view of the tree. It checks no ACLs: see [`permits`](super::permits).
pub struct Tree {
    view: View,
    summary: OnceLock<Summary>,
}

impl Tree {
    #[must_use]
    pub fn new(view: View) -> Self {
        Self { view, summary: OnceLock::new() }
    }

    /// Returns the zxid of the last change.
    #[must_use]
    pub fn zxid(&self) -> Zxid {
        self.summary().zxid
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
        table::node(&self.view, path)
    }

    /// Returns the data of `node`, which this view has at `path`. `None` is ZooKeeper's null.
    #[must_use]
    pub fn data(&self, path: &str, node: &Node) -> Option<Bytes> {
        table::data(&self.view, path, node)
    }

    /// Visits the sorted names of the children of `node`, which this view has at `path`.
    pub fn children(&self, path: &str, node: &Node, mut visit: impl FnMut(&str)) {
        if node.fields.unlisted {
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
        if path == path::ROOT {
            return self.summary().nodes.saturating_sub(1);
        }
        table::descendants(&self.view, path, |_, _| 1_u64).sum()
    }

    /// Returns the paths of a session's ephemeral znodes.
    #[must_use]
    pub fn ephemerals(&self, session: SessionId) -> Vec<String> {
        table::ephemerals(&self.view, session, "").collect()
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
