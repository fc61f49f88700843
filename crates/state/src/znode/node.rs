//! A znode and its stored form.

use std::sync::Arc;

use bytes::Bytes;

use super::{Acl, SessionId, Zxid, acl};

/// ZooKeeper's longest TTL, about 34 years.
pub(super) const MAX_TTL_MS: i64 = (1 << 40) - 1;

/// A znode's metadata as clients see it. Times are in milliseconds since the Unix epoch.
///
/// The names are ZooKeeper's. `czxid`, `mzxid` and `pzxid` mark the creation, the last change of the data and the last
/// change of the children. `version`, `cversion` and `aversion` count the changes of the data, the children and the ACL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stat {
    pub czxid: Zxid,
    pub mzxid: Zxid,
    pub ctime: i64,
    pub mtime: i64,
    pub version: i32,
    pub cversion: i32,
    pub aversion: i32,
    pub ephemeral_owner: SessionId,
    pub data_length: i32,
    pub num_children: i32,
    pub pzxid: Zxid,
}

/// Determines when the cluster deletes a znode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeKind {
    Persistent,
    /// Deleted with its session.
    Ephemeral(SessionId),
    /// Deleted once it has had children and has none.
    Container,
    /// Deleted once it has no children and its data is older than this many milliseconds.
    Ttl(i64),
}

/// A znode. [`Tree`](super::Tree) reads its data and children.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub acl: Arc<[Acl]>,
    pub(super) fields: Fields,
}

/// Everything in a znode's record but the ACL.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Fields {
    #[prost(int64, tag = "1")]
    pub(super) czxid: Zxid,
    #[prost(int64, tag = "2")]
    pub(super) mzxid: Zxid,
    #[prost(int64, tag = "3")]
    pub(super) pzxid: Zxid,
    #[prost(int64, tag = "4")]
    pub(super) ctime: i64,
    #[prost(int64, tag = "5")]
    pub(super) mtime: i64,
    #[prost(int32, tag = "6")]
    pub(super) version: i32,
    #[prost(int32, tag = "7")]
    pub(super) aversion: i32,
    /// The number of children ever created. Below feature level 5 it wraps as an `int32`, which has the same encoding.
    #[prost(int64, tag = "8")]
    pub(super) children_created: i64,
    #[prost(uint32, tag = "9")]
    pub(super) children: u32,
    /// The size of the *child list*, a separate record with each child's name after its length.
    #[prost(uint64, tag = "10")]
    pub(super) list_bytes: u64,
    /// The children have outgrown their list, so it is not stored.
    #[prost(bool, tag = "11")]
    pub(super) unlisted: bool,
    /// The session of an ephemeral znode, or 0.
    #[prost(int64, tag = "12")]
    pub(super) owner: SessionId,
    #[prost(bool, tag = "13")]
    pub(super) container: bool,
    #[prost(int64, tag = "14")]
    pub(super) ttl_ms: i64,
    /// `None` if the data is null or has its own record.
    #[prost(bytes = "bytes", optional, tag = "15")]
    pub(super) inline: Option<Bytes>,
    /// The length of data that has its own record, or 0.
    #[prost(uint64, tag = "16")]
    pub(super) external_bytes: u64,
}

impl Fields {
    /// Returns the number of the next sequential child. As in ZooKeeper, it stays at its maximum. Clients order children
    /// by that number, and would overlook one that sorts before those that they have seen.
    pub(super) fn next_sequence(&self) -> i32 {
        i32::try_from(self.children_created).unwrap_or(i32::MAX)
    }
}

#[derive(prost::Message)]
pub(super) struct StoredNode {
    #[prost(message, required, tag = "1")]
    fields: Fields,
    #[prost(message, repeated, tag = "2")]
    acl: Vec<Acl>,
}

impl From<StoredNode> for Node {
    fn from(stored: StoredNode) -> Self {
        Self { acl: acl::from_stored(stored.acl), fields: stored.fields }
    }
}

impl From<Node> for StoredNode {
    fn from(node: Node) -> Self {
        Self { acl: acl::to_stored(&node.acl), fields: node.fields }
    }
}

impl Node {
    #[must_use]
    pub fn stat(&self) -> Stat {
        let Fields { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, owner, .. } = self.fields;
        let num_children = self.fields.children.cast_signed();
        // `cversion` is creations plus deletions, and the deletions are the creations minus the remaining children.
        // It wraps like Java's int.
        let cversion = (children_created as i32).wrapping_mul(2).wrapping_sub(num_children);
        let data_length = i32::try_from(self.data_bytes()).unwrap_or(i32::MAX);
        Stat {
            czxid,
            mzxid,
            ctime,
            mtime,
            version,
            cversion,
            aversion,
            ephemeral_owner: owner,
            data_length,
            num_children,
            pzxid,
        }
    }

    #[must_use]
    pub fn kind(&self) -> NodeKind {
        match self.fields {
            Fields { owner: owner @ 1.., .. } => NodeKind::Ephemeral(owner),
            Fields { container: true, .. } => NodeKind::Container,
            Fields { ttl_ms: ttl_ms @ 1.., .. } => NodeKind::Ttl(ttl_ms),
            _ => NodeKind::Persistent,
        }
    }

    /// Returns the number of children ever created. A sequential child's number is below it.
    #[must_use]
    pub fn children_created(&self) -> i64 {
        self.fields.children_created
    }

    /// Returns the total length of the children's names.
    #[must_use]
    pub fn child_name_bytes(&self) -> usize {
        let length_prefix_bytes = super::child_list::entry_bytes(b"");
        self.fields.list_bytes as usize - self.fields.children as usize * length_prefix_bytes
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.fields.inline.as_ref().map_or(self.fields.external_bytes, |data| data.len() as u64)
    }

    /// Replaces the data. Large data moves to its own record when the znode is stored.
    pub(super) fn set_data(&mut self, data: Option<Bytes>) {
        self.fields.inline = data;
        self.fields.external_bytes = 0;
    }

    /// Returns the time after which the cluster deletes the znode, unless it changes. An emptied container gets the
    /// time 0, so that it is due at once.
    pub(super) fn reap_after_ms(&self) -> Option<i64> {
        if self.fields.children > 0 {
            return None;
        }
        match self.kind() {
            NodeKind::Container if self.fields.children_created != 0 => Some(0),
            NodeKind::Ttl(ttl_ms) => Some(self.fields.mtime.saturating_add(ttl_ms).max(0)),
            _ => None,
        }
    }
}
