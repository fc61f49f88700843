//! ZooKeeper's data model: the tree of znodes, their ACLs and quotas, and sessions.
//!
//! The tree has its own column family and its own counter, the zxid. It keeps no history, and etcd's API cannot reach
//! it. Results, errors and the order of checks follow ZooKeeper 3.9 (`PrepRequestProcessor` and `DataTree`).
//!
//! [`Tree`] reads. `command` applies a log entry: `session` decides whether it is the session's next write, `write`
//! checks its operations, and `edit` stores their result. `docs/internals/disk-format.md` describes the records.
//!
//! # Invariants
//!
//! - A session's writes apply in the order of their sequence numbers, at most once, and only from its newest
//!   connection, in whatever order they reach the log.
//! - The operations of a write succeed or fail together, and take one zxid either way.
//! - Every znode has a parent, and every ephemeral znode has a session.
//! - The indexes and totals agree with the znodes, because `edit` derives them from each znode's old and new value.
//! - Nothing is stored before the first session, import or restore.

mod acl;
mod changes;
mod child_list;
mod command;
mod edit;
mod epoch;
mod import;
mod node;
mod path;
mod quota;
mod recent;
mod reply;
mod session;
mod staging;
mod subtree;
mod table;
mod tree;
mod write;

pub use acl::{digest_identity, permits, perms};
pub use changes::{Changes, Event, EventKind, SessionChange};
pub(crate) use command::{Context, apply, cost};
pub use conclave_wire::conclave::{
    admin::v1::{ZnodeAcl as Acl, ZnodeRecord as Record},
    raft::v1::{
        ZkCheck as Check, ZkCreate as Create, ZkDelete as Delete, ZkIdentity as Identity, ZkOrder as Order,
        ZkSetAcl as SetAcl, ZkSetData as SetData, zk_op::Op,
    },
};
pub use epoch::mark_restored;
pub use import::visit_records;
pub(crate) use import::{add_records, finish_records};
pub use node::{Node, NodeKind, Stat};
pub use path::{BUILT_IN, CONFIG, child_path, is_valid_path, split_path};
pub use recent::{RecentVersions, Version};
pub use reply::{Attached, Code, Failed, OpResult, Reply, WriteOutcome};
pub(crate) use session::end_all_sessions;
pub use session::{all_sessions, password_hash};
pub use subtree::is_valid_chroot;
pub(crate) use table::ChunkedWriter;
pub use table::Summary;
pub use tree::Tree;

/// The number of a change to the tree or its sessions.
pub type Zxid = i64;
/// The zxid that opened the session.
pub type SessionId = i64;

/// The feature level that ZooKeeper commands need.
pub const LEVEL: u32 = 3;
/// The feature level from which an import keeps the old tree until it finishes.
pub const STAGED_IMPORT_LEVEL: u32 = 4;
