//! Applies the transactions of ZooKeeper's log to the znodes of a snapshot, for the import of a data directory.
//!
//! A server keeps working while it writes a snapshot. So the snapshot named after transaction 100 may already show
//! transaction 105 on one znode, and lack transaction 103 on another. Applying a transaction twice is harmless, because
//! it holds absolute values ("the version is now 7"). Applying all transactions from 101 in order therefore gives the
//! right tree. Until then a znode can lack its parent or its ACL, so only `finish` checks for those.
//!
//! A *zxid* is a transaction's number. A znode records the zxid of its creation (`czxid`), of its last write (`mzxid`),
//! and of the last creation or deletion of a child (`pzxid`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_state::znode::{Acl, BUILT_IN, CONFIG, Record, SessionId, Zxid, split_path};
use conclave_zookeeper::codec::{Malformed, Opcode, Reader};

use super::{FileError, SourceError, SourceTree, log::Transaction};

/// The transaction with which the server reaps a container or TTL node. Clients cannot send it.
const DELETE_CONTAINER: i32 = 20;

#[derive(Default)]
pub(super) struct Replay {
    nodes: BTreeMap<String, Node>,
    ephemerals: BTreeMap<SessionId, BTreeSet<String>>,
}

struct Node {
    record: Record,
    /// A snapshot lists all ACLs in a table before the znodes. This is `None` if the znode got its ACL after that table
    /// was written. A replayed transaction then supplies the ACL.
    acl: Option<Vec<Acl>>,
    /// The session of an ephemeral znode.
    owner: Option<SessionId>,
}

impl Replay {
    /// Returns the tree before the first transaction. The import adds the configuration znode with its special ACL.
    pub(super) fn of_new_server() -> Self {
        let mut replay = Self::default();
        for path in BUILT_IN.into_iter().filter(|path| *path != CONFIG) {
            let record = Record { path: path.to_owned(), data: Some(Bytes::new()), ..Record::default() };
            replay.insert(record, Some(Vec::new()), None);
        }
        replay
    }

    pub(super) fn insert(&mut self, record: Record, acl: Option<Vec<Acl>>, owner: Option<SessionId>) {
        self.remove(&record.path);
        if let Some(session) = owner {
            self.ephemerals.entry(session).or_default().insert(record.path.clone());
        }
        self.nodes.insert(record.path.clone(), Node { record, acl, owner });
    }

    fn remove(&mut self, path: &str) {
        let Some(node) = self.nodes.remove(path) else { return };
        if let Some(session) = node.owner
            && let Some(paths) = self.ephemerals.get_mut(&session)
        {
            paths.remove(path);
        }
    }

    /// Returns the newest change that the znodes show.
    pub(super) fn last_zxid(&self) -> Zxid {
        self.nodes.values().map(|node| node.record.mzxid.max(node.record.pzxid)).max().unwrap_or(0)
    }

    /// Moves the znodes into `tree`.
    pub(super) fn finish(self, mut tree: SourceTree) -> Result<SourceTree, SourceError> {
        for (path, Node { record, acl, owner }) in self.nodes {
            tree.add(Record { acl: acl.ok_or(SourceError::NoAcl(path))?, ..record }, owner.is_some())?;
        }
        Ok(tree)
    }

    pub(super) fn apply(&mut self, transaction: Transaction<'_>) -> Result<(), FileError> {
        if transaction.opcode != Opcode::Multi.number() {
            return self.apply_operation(transaction);
        }
        let parts = Reader::new(transaction.body).list(|part| {
            Ok(Transaction { opcode: part.i32()?, body: part.buffer()?.unwrap_or_default(), ..transaction })
        })?;
        // A failed multi is logged with the operations before the error.
        if parts.iter().any(|part| part.opcode == Opcode::Error.number()) {
            return Ok(());
        }
        parts.into_iter().try_for_each(|part| self.apply_operation(part))
    }

    fn apply_operation(&mut self, transaction: Transaction<'_>) -> Result<(), FileError> {
        let Transaction { session, zxid, time_ms, opcode: number, body } = transaction;
        let mut fields = Reader::new(body);
        let opcode = if number == DELETE_CONTAINER { Opcode::Delete } else { Opcode::from_number(number) };
        match opcode {
            Opcode::Create | Opcode::Create2 | Opcode::CreateContainer | Opcode::CreateTtl => {
                self.create(opcode, transaction)?;
            }
            Opcode::Delete => self.delete(&fields.string()?, zxid),
            Opcode::SetData | Opcode::Reconfig => {
                if let Some(Node { record, .. }) = self.nodes.get_mut(&fields.string()?) {
                    record.data = fields.buffer()?.map(Bytes::copy_from_slice);
                    record.version = fields.i32()?;
                    record.mzxid = zxid;
                    record.mtime = time_ms;
                }
            }
            Opcode::SetAcl => {
                if let Some(node) = self.nodes.get_mut(&fields.string()?) {
                    node.acl = Some(fields.acls()?);
                    node.record.aversion = fields.i32()?;
                }
            }
            Opcode::CloseSession => {
                // Servers before 3.6 do not list the paths.
                let listed = fields.list(Reader::string).unwrap_or_default();
                let owned = self.ephemerals.remove(&session).unwrap_or_default();
                listed.iter().chain(&owned).for_each(|path| self.delete(path, zxid));
            }
            // These change no znode. The guard excludes unknown numbers, which `from_number` also maps to `Error`.
            Opcode::CreateSession | Opcode::Check | Opcode::Error if opcode.number() == number => {}
            _ => return Err(FileError::UnknownTransaction(number)),
        }
        Ok(())
    }

    fn create(&mut self, opcode: Opcode, transaction: Transaction<'_>) -> Result<(), Malformed> {
        let Transaction { session, zxid, time_ms, body, .. } = transaction;
        let mut fields = Reader::new(body);
        let path = fields.string()?;
        let data = fields.buffer()?.map(Bytes::copy_from_slice);
        let acl = fields.acls()?;
        // The transactions for containers and TTL nodes lack this field.
        let is_ephemeral = matches!(opcode, Opcode::Create | Opcode::Create2) && fields.bool()?;
        let siblings_created = fields.i32()?;
        let ttl_ms = if opcode == Opcode::CreateTtl { fields.i64()? } else { 0 };

        if let Some(parent) = self.parent(&path) {
            // At the end of a sequence, ZooKeeper logs a number that has overflowed. Since 3.6 it does not apply that.
            let has_overflowed = parent.children_created == i32::MAX && siblings_created < 0;
            if !has_overflowed {
                parent.children_created = siblings_created;
            }
            parent.pzxid = zxid;
        }
        let stat =
            Record { czxid: zxid, mzxid: zxid, pzxid: zxid, ctime: time_ms, mtime: time_ms, ..Record::default() };
        let record = Record { path, data, ttl_ms, container: opcode == Opcode::CreateContainer, ..stat };
        self.insert(record, Some(acl), is_ephemeral.then_some(session));
        Ok(())
    }

    fn delete(&mut self, path: &str, zxid: Zxid) {
        self.remove(path);
        if let Some(parent) = self.parent(path) {
            parent.pzxid = zxid;
        }
    }

    fn parent(&mut self, path: &str) -> Option<&mut Record> {
        let (parent_path, _) = split_path(path)?;
        self.nodes.get_mut(parent_path).map(|node| &mut node.record)
    }
}

#[cfg(test)]
mod tests {
    use conclave_zookeeper::codec::Writer;

    use super::*;

    #[test]
    fn a_logged_overflow_does_not_wrap_a_counter_and_a_wrapped_one_continues() {
        for (before, logged, expected) in [(i32::MAX, i32::MIN, i32::MAX), (i32::MAX, 7, 7), (-8, -7, -7)] {
            let mut replay = Replay::default();
            let root = Record { path: "/".to_owned(), children_created: before, ..Record::default() };
            replay.insert(root, Some(Vec::new()), None);

            let mut body = Vec::new();
            Writer(&mut body).string("/n").buffer(None).acls(&[]).bool(false).i32(logged);
            let create = Transaction { session: 1, zxid: 1, time_ms: 0, opcode: Opcode::Create.number(), body: &body };
            replay.apply(create).expect("the transaction is valid");
            assert_eq!(replay.nodes["/"].record.children_created, expected);
        }
    }
}
