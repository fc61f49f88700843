//! Finds, authorizes and encodes znodes for one client. Any thread can do this.

use std::sync::Arc;

use conclave_state::znode::{Acl, Code, Identity, Node, Tree, permits, perms};

use crate::{
    Close,
    children::ChildrenCache,
    codec::{Opcode, Projection, Writer},
    watches::Modes,
};

/// Bounds the time that one `multiRead` or `setWatches` spends decoding ACLs, which its size does not.
const MAX_ACL_ENTRIES_PER_READ: usize = 1_000_000;
/// Covers a result's Stat, length and headers.
const RESULT_OVERHEAD_BYTES: usize = 96;

/// A read of one node. The *projection* is the part of the node that the client wants, such as `Stat` for `exists`.
#[derive(Clone, Copy)]
pub(super) struct Query<'a> {
    pub(super) projection: Projection,
    pub(super) path: &'a str,
}

impl<'a> Query<'a> {
    pub(super) fn new(projection: Projection, path: &'a str) -> Self {
        // ZooKeeper also knows the root by the empty path.
        Self { projection, path: if path.is_empty() { "/" } else { path } }
    }

    pub(super) fn find(self, tree: &Tree, identities: &[Identity]) -> Result<Node, Code> {
        // Only `exists` rejects a NUL in the path. The other reads look the path up, and find no node.
        if self.projection == Projection::Stat && self.path.contains('\0') {
            return Err(Code::BadArguments);
        }
        self.authorize(tree.node(self.path), identities)
    }

    fn authorize(self, node: Option<Node>, identities: &[Identity]) -> Result<Node, Code> {
        let node = node.ok_or(Code::NoNode)?;
        // Any one of these permissions is enough.
        let sufficient = if self.projection == Projection::Acl { perms::READ | perms::ADMIN } else { perms::READ };
        if permits(&node.acl, sufficient, identities) { Ok(node) } else { Err(Code::NoAuth) }
    }

    /// Returns the watch that this read sets if the client asks for one. Only `exists` can watch a missing node.
    pub(super) fn watch_modes(self, found: &Result<Node, Code>) -> Modes {
        match (self.projection, found) {
            (Projection::Stat, Ok(_) | Err(Code::NoNode)) | (Projection::Data, Ok(_)) => Modes::DATA,
            (Projection::Children | Projection::ChildrenAndStat, Ok(_)) => Modes::CHILDREN,
            _ => Modes::NONE,
        }
    }

    /// Returns an upper bound on the size of the result, apart from an ACL.
    pub(super) fn result_bytes(self, node: &Node) -> usize {
        let stat = node.stat();
        let content = match self.projection {
            Projection::Data => stat.data_length as usize,
            Projection::Children | Projection::ChildrenAndStat => {
                node.child_name_bytes() + stat.num_children as usize * size_of::<i32>()
            }
            Projection::Stat | Projection::Acl | Projection::DescendantCount => 0,
        };
        RESULT_OVERHEAD_BYTES + content
    }
}

/// A tree as one client sees it.
pub(super) struct ClientView {
    pub(super) tree: Arc<Tree>,
    pub(super) identities: Arc<Vec<Identity>>,
    pub(super) children: Arc<ChildrenCache>,
}

impl ClientView {
    pub(super) fn encode<'w, 'b>(&self, out: &'w mut Writer<'b>, query: Query<'_>, node: &Node) -> &'w mut Writer<'b> {
        let stat = node.stat();
        match query.projection {
            Projection::Stat => out.stat(&stat),
            Projection::Data => out.buffer(self.tree.data(query.path, node).as_deref()).stat(&stat),
            Projection::Acl if permits(&node.acl, perms::ADMIN, &self.identities) => out.acls(&node.acl).stat(&stat),
            Projection::Acl => out.acls(&node.acl.iter().map(without_hash).collect::<Vec<_>>()).stat(&stat),
            Projection::DescendantCount => {
                out.i32(i32::try_from(self.tree.descendants(query.path)).unwrap_or(i32::MAX))
            }
            Projection::Children | Projection::ChildrenAndStat => {
                self.children.write(out, &self.tree, query.path, node);
                if query.projection == Projection::Children { out } else { out.stat(&stat) }
            }
        }
    }

    /// Writes a `multiRead`'s results, and returns an upper bound on their size. If the bound exceeds `max_bytes`,
    /// `out` is incomplete. The caller then reserves the memory and calls this again.
    pub(super) fn encode_multi(
        &self,
        out: &mut Writer<'_>,
        reads: &[(Projection, String)],
        max_bytes: usize,
    ) -> Result<usize, Close> {
        let mut acl_entries = 0;
        let mut bytes = 0;
        for (projection, path) in reads {
            let query = Query::new(*projection, path);
            let node = self.tree.node(query.path);
            count_acl_entries(&mut acl_entries, node.as_ref())?;
            let node = query.authorize(node, &self.identities);
            bytes += node.as_ref().map_or(RESULT_OVERHEAD_BYTES, |node| query.result_bytes(node));

            let opcode = if *projection == Projection::Data { Opcode::GetData } else { Opcode::GetChildren };
            match node {
                // From here on, the results are only measured.
                _ if bytes > max_bytes => continue,
                Ok(node) => self.encode(out.multi_item(opcode), query, &node),
                Err(code) => out.multi_error(Err(code)),
            };
        }
        out.multi_end();
        Ok(bytes)
    }
}

pub(super) fn count_acl_entries(total: &mut usize, node: Option<&Node>) -> Result<(), Close> {
    *total += node.map_or(0, |node| node.acl.len());
    if *total > MAX_ACL_ENTRIES_PER_READ {
        return Err(Close::Limit("the limit on the ACL entries that one request reads"));
    }
    Ok(())
}

/// Replaces the password hash in a `digest` entry with `x`, for a client that lacks the ADMIN permission.
fn without_hash(acl: &Acl) -> Acl {
    match acl.id.split_once(':') {
        Some((user, _)) if acl.scheme == "digest" => Acl { id: format!("{user}:x"), ..acl.clone() },
        _ => acl.clone(),
    }
}
