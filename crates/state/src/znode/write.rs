//! Checks and executes a client's operations. The checks run in ZooKeeper's order, so that an operation with
//! several faults gets the same error as there.
//!
//! A write is one operation, or the several operations of a `multi`. `command` calls [`apply`] once it has found the
//! write to be its session's next. The operations change an in-memory [`Edit`], which is rolled back if any of them
//! fails.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use conclave_storage::engine::Batch;
use conclave_wire::conclave::raft::v1::ZkWrite;

use super::{
    Acl, BUILT_IN, Changes, Check, Code, Create, Delete, EventKind, Failed, Node, Op, OpResult, SetAcl, SetData,
    WriteOutcome, acl,
    edit::Edit,
    is_valid_path,
    node::{Fields, MAX_TTL_MS},
    permits, perms,
    quota::{self, Usage},
    split_path,
};

/// Limits the total size of the ACLs that one write reads and stores. The request size limit does not: a small `multi`
/// can name thousands of znodes that each have a large ACL.
const MAX_ACL_BYTES_PER_WRITE: usize = 32 << 20;

const ANY_VERSION: i32 = -1;
/// The feature level from which no write gives a znode [`ANY_VERSION`].
const VERSION_SKIP_LEVEL: u32 = 4;

/// ZooKeeper's create modes.
mod mode {
    pub(super) const PERSISTENT: i32 = 0;
    pub(super) const EPHEMERAL: i32 = 1;
    pub(super) const SEQUENTIAL: i32 = 2;
    pub(super) const EPHEMERAL_SEQUENTIAL: i32 = 3;
    pub(super) const CONTAINER: i32 = 4;
    pub(super) const TTL: i32 = 5;
    pub(super) const TTL_SEQUENTIAL: i32 = 6;
}

/// Applies a session's next write. With `no_space`, operations that add data fail.
pub(super) fn apply(
    batch: &mut Batch,
    write: &ZkWrite,
    time_ms: i64,
    no_space: bool,
    changes: &mut Changes,
) -> WriteOutcome {
    let mut executor = Executor { edit: Edit::begin(batch), write, time_ms, no_space, acl_bytes: 0, changes };
    let ops = write.ops.iter().enumerate();
    let results: Result<Vec<_>, _> =
        ops.map(|(index, op)| executor.execute(op.op.as_ref()).map_err(|code| Failed { index, code })).collect();

    // A failed write changes no znode, but still takes its zxid.
    let mut edit = executor.edit;
    if results.is_err() {
        edit.roll_back();
    }
    let zxid = edit.zxid;
    edit.summary.zxid = zxid;
    edit.commit(changes);
    changes.writes.push((write.order.unwrap_or_default(), zxid));

    // Creating a quota's stats znode starts the quota, so measure what its subtree already uses. Each measurement is a
    // scan, and a multi can create and delete one znode many times, so measure each path only once.
    let mut measured = BTreeSet::new();
    for result in results.iter().flatten() {
        if let OpResult::Created { path, .. } = result
            && quota::is_stats_node(path)
        {
            let is_first_creation = measured.insert(path);
            if is_first_creation {
                quota::measure(batch, path, changes);
            }
        }
    }
    WriteOutcome::Applied { zxid, results }
}

struct Executor<'b, 'a> {
    edit: Edit<'b>,
    write: &'a ZkWrite,
    time_ms: i64,
    no_space: bool,
    acl_bytes: usize,
    changes: &'a mut Changes,
}

impl Executor<'_, '_> {
    fn execute(&mut self, op: Option<&Op>) -> Result<OpResult, Code> {
        require(self.acl_bytes <= MAX_ACL_BYTES_PER_WRITE, Code::BadArguments)?;
        match op.ok_or(Code::Unimplemented)? {
            Op::Create(create) => self.create(create),
            Op::Delete(delete) => self.delete(delete),
            Op::SetData(set) => self.set_data(set),
            Op::SetAcl(set) => self.set_acl(set),
            Op::Check(check) => self.check(check),
        }
    }

    fn create(&mut self, create: &Create) -> Result<OpResult, Code> {
        let fields = self.new_fields(create)?;
        let parent = parent_of(&create.path)?;
        let acl = self.resolve_acl(&create.acl)?;
        let parent_fields = &self.access(parent, perms::CREATE)?.fields;
        let is_parent_ephemeral = parent_fields.owner != 0;
        let path = match create.flags {
            mode::SEQUENTIAL | mode::EPHEMERAL_SEQUENTIAL | mode::TTL_SEQUENTIAL => {
                format!("{}{:010}", create.path, parent_fields.next_sequence())
            }
            _ => create.path.clone(),
        };

        require(is_valid_path(&path), Code::BadArguments)?;
        require(self.edit.node(&path).is_none(), Code::NodeExists)?;
        require(!is_parent_ephemeral, Code::NoChildrenForEphemerals)?;

        let node = Node { acl, fields };
        self.check_quotas(&path, Usage::of(&node))?;
        let stat = node.stat();
        self.edit.create(&path, node);
        Ok(OpResult::Created { path, stat })
    }

    /// Returns a new znode's fields. Fails if the create mode is unknown or does not fit the TTL.
    fn new_fields(&self, create: &Create) -> Result<Fields, Code> {
        let zxid = self.edit.zxid;
        let time = self.time_ms;
        let inline = create.data.clone();
        let fields =
            Fields { czxid: zxid, mzxid: zxid, pzxid: zxid, ctime: time, mtime: time, inline, ..Fields::default() };
        let owner = self.write.order.unwrap_or_default().session;
        // A negative TTL stands for none.
        match (create.flags, create.ttl_ms.filter(|ttl_ms| *ttl_ms >= 0)) {
            (mode::PERSISTENT | mode::SEQUENTIAL, None) => Ok(fields),
            (mode::EPHEMERAL | mode::EPHEMERAL_SEQUENTIAL, None) => Ok(Fields { owner, ..fields }),
            (mode::CONTAINER, None) => Ok(Fields { container: true, ..fields }),
            (mode::TTL | mode::TTL_SEQUENTIAL, Some(ttl_ms @ 1..=MAX_TTL_MS)) => Ok(Fields { ttl_ms, ..fields }),
            _ => Err(Code::BadArguments),
        }
    }

    fn delete(&mut self, Delete { path, version }: &Delete) -> Result<OpResult, Code> {
        require(!BUILT_IN.contains(&path.as_str()), Code::BadArguments)?;
        self.access(parent_of(path)?, perms::DELETE)?;
        let node = self.node(path)?;
        check_version(node.fields.version, *version)?;
        require(node.fields.children == 0, Code::NotEmpty)?;
        self.edit.delete(path);
        Ok(OpResult::Deleted)
    }

    fn set_data(&mut self, SetData { path, data, version }: &SetData) -> Result<OpResult, Code> {
        require(is_valid_path(path), Code::BadArguments)?;
        let node = self.access(path, perms::WRITE)?;
        let (old_bytes, current) = (node.data_bytes(), node.fields.version);
        let new_bytes = data.as_ref().map_or(0, Bytes::len) as u64;
        let change = Usage { count: 0, bytes: new_bytes.cast_signed() - old_bytes.cast_signed() };
        self.check_quotas(path, change)?;
        let version = self.next_version(current, *version)?;

        let zxid = self.edit.zxid;
        let node = self.edit.existing(path);
        node.fields.version = version;
        node.fields.mzxid = zxid;
        node.fields.mtime = self.time_ms;
        node.set_data(data.clone());
        let stat = node.stat();
        quota::account(&mut self.edit, path, change);
        self.edit.notify(EventKind::DataChanged, path);
        Ok(OpResult::DataSet(stat))
    }

    fn set_acl(&mut self, SetAcl { path, acl, version }: &SetAcl) -> Result<OpResult, Code> {
        require(is_valid_path(path), Code::BadArguments)?;
        let acl = self.resolve_acl(acl)?;
        let no_space = self.no_space;
        let node = self.access(path, perms::ADMIN)?;
        let grows = acl::size(&acl) > acl::size(&node.acl);
        require(!(no_space && grows), Code::SystemError)?;
        let current = node.fields.aversion;
        let version = self.next_version(current, *version)?;

        let node = self.edit.existing(path);
        node.fields.aversion = version;
        node.acl = acl;
        Ok(OpResult::AclSet(node.stat()))
    }

    fn check(&mut self, Check { path, version }: &Check) -> Result<OpResult, Code> {
        require(is_valid_path(path), Code::BadArguments)?;
        check_version(self.access(path, perms::READ)?.fields.version, *version)?;
        Ok(OpResult::Checked)
    }

    /// Checks the version that the client expects, and returns the one after `current`.
    ///
    /// From [`VERSION_SKIP_LEVEL`] on, a version that wraps around skips [`ANY_VERSION`]. A client that read that value
    /// and sent it back as its condition would overwrite any version.
    fn next_version(&self, current: i32, expected: i32) -> Result<i32, Code> {
        check_version(current, expected)?;
        let next = current.wrapping_add(1);
        Ok(if next == ANY_VERSION && self.edit.level() >= VERSION_SKIP_LEVEL { 0 } else { next })
    }

    /// Returns a znode, and counts its ACL towards [`MAX_ACL_BYTES_PER_WRITE`].
    fn node(&mut self, path: &str) -> Result<&mut Node, Code> {
        let node = self.edit.node(path).ok_or(Code::NoNode)?;
        self.acl_bytes += acl::size(&node.acl);
        Ok(node)
    }

    /// Returns a znode on which the caller has a permission.
    fn access(&mut self, path: &str, permission: i32) -> Result<&mut Node, Code> {
        let identities = &self.write.identities;
        let node = self.node(path)?;
        require(permits(&node.acl, permission, identities), Code::NoAuth)?;
        Ok(node)
    }

    fn resolve_acl(&mut self, requested: &[Acl]) -> Result<Arc<[Acl]>, Code> {
        let resolved = acl::resolve(requested, &self.write.identities)?;
        self.acl_bytes += acl::size(&resolved);
        Ok(resolved)
    }

    /// Rejects growth in a full store, and checks ZooKeeper's quotas on subtrees if the write asks for that.
    fn check_quotas(&mut self, path: &str, change: Usage) -> Result<(), Code> {
        let grows = change.count > 0 || change.bytes > 0;
        require(!(self.no_space && grows), Code::SystemError)?;
        if self.write.enforce_quotas { quota::check(&mut self.edit, path, change, self.changes) } else { Ok(()) }
    }
}

fn require(condition: bool, otherwise: Code) -> Result<(), Code> {
    condition.then_some(()).ok_or(otherwise)
}

/// Returns the parent of a path that is not validated yet.
fn parent_of(path: &str) -> Result<&str, Code> {
    let (parent, _) = split_path(path).ok_or(Code::BadArguments)?;
    require(!path.contains('\0'), Code::BadArguments)?;
    Ok(parent)
}

fn check_version(current: i32, expected: i32) -> Result<(), Code> {
    require(expected == ANY_VERSION || expected == current, Code::BadVersion)
}
