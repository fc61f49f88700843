//! A reference model of the ZooKeeper commands, which keeps a plain copy of the tree at every zxid.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_state::znode::{
    Attached, Code, Create, EventKind, Failed, Op, OpResult, Order, Reply, SessionId, Stat, WriteOutcome, Zxid,
};
use conclave_wire::conclave::raft::v1::{ZkAttach, ZkCommand, ZkWrite, zk_command::Action};

pub(super) const EPHEMERAL: i32 = 1;
pub(super) const SEQUENTIAL: i32 = 2;
pub(super) const CONTAINER: i32 = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Znode {
    pub(super) data: Bytes,
    pub(super) stat: Stat,
    next_number: i32,
    is_container: bool,
}

/// The tree at one zxid, and the change that led to it.
#[derive(Clone, Debug, Default)]
pub(super) struct Version {
    pub(super) nodes: BTreeMap<String, Arc<Znode>>,
    pub(super) events: Vec<(EventKind, String)>,
    /// The session and operations of a write.
    pub(super) write: Option<(SessionId, Vec<Op>)>,
    zxid: Zxid,
}

#[derive(Clone, Debug)]
pub(crate) struct TreeModel {
    versions: Vec<Version>,
    /// The password hash and the last write of each session.
    sessions: BTreeMap<SessionId, (Bytes, Order)>,
    /// The writes that reached the log before their predecessor, or after their session moved.
    pub(super) misordered: u64,
    pub(super) expired: u64,
}

impl Default for TreeModel {
    fn default() -> Self {
        // Clients do not look below /zookeeper.
        let built_in = [("/", 1), ("/zookeeper", 2)].map(|(path, num_children)| {
            let stat = Stat { num_children, cversion: -num_children, ..Stat::default() };
            (path.to_owned(), Arc::new(Znode { stat, ..Znode::default() }))
        });
        let first = Version { nodes: built_in.into(), ..Version::default() };
        Self { versions: vec![first], sessions: BTreeMap::new(), misordered: 0, expired: 0 }
    }
}

impl TreeModel {
    pub(super) fn zxid(&self) -> Zxid {
        self.versions.last().map_or(0, |version| version.zxid)
    }

    pub(super) fn at(&self, zxid: Zxid) -> &Version {
        &self.versions[usize::try_from(zxid).expect("a committed zxid")]
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.keys().copied()
    }

    pub(crate) fn apply(&mut self, command: &ZkCommand, index: u64, own_term: bool, no_space: bool) -> Reply {
        match command.action.as_ref().expect("a command has an action") {
            Action::Attach(attach) => Reply::Attached(self.attach(attach, index)),
            Action::Write(write) => Reply::Write(
                self.reject(write.order.unwrap_or_default())
                    .unwrap_or_else(|| self.write(write, command.time_ms, no_space || write.no_space)),
            ),
            Action::Close(order) => Reply::Write(self.reject(*order).unwrap_or_else(|| {
                self.end(order.session);
                WriteOutcome::Applied { zxid: self.zxid(), results: Ok(Vec::new()) }
            })),
            Action::Expire(expire) => {
                for (session, generation) in &expire.generations {
                    if own_term && self.sessions.get(session).is_some_and(|(_, last)| last.generation == *generation) {
                        self.end(*session);
                        self.expired += 1;
                    }
                }
                Reply::Done
            }
            Action::Reap(_) => {
                let next = self
                    .next()
                    .without(|node| node.is_container && node.next_number > 0 && node.stat.num_children == 0);
                self.versions.extend((!next.events.is_empty()).then_some(next));
                Reply::Reaped { more: false }
            }
            Action::Import(_) | Action::StagedImport(_) => unreachable!("the simulator never sends this command"),
        }
    }

    fn next(&self) -> Version {
        Version { nodes: self.at(self.zxid()).nodes.clone(), zxid: self.zxid() + 1, ..Version::default() }
    }

    fn attach(&mut self, attach: &ZkAttach, generation: u64) -> Option<Attached> {
        match attach.session {
            Some(session) if self.sessions.get(&session)?.0 != attach.password_hash => return None,
            Some(_) => {}
            None => self.versions.push(self.next()),
        }
        let session = attach.session.unwrap_or(self.zxid());
        self.sessions.insert(session, (attach.password_hash.clone(), Order { session, generation, sequence: 0 }));
        Some(Attached { session, generation, timeout_ms: attach.timeout_ms, zxid: self.zxid() })
    }

    /// Consumes the sequence number, or returns why it is not the next one.
    fn reject(&mut self, order: Order) -> Option<WriteOutcome> {
        let Some((_, last)) = self.sessions.get_mut(&order.session) else { return Some(WriteOutcome::Expired) };
        if order == (Order { sequence: last.sequence + 1, ..*last }) {
            *last = order;
            return None;
        }
        self.misordered += 1;
        Some(match (order.generation == last.generation, order.sequence > last.sequence) {
            (false, _) => WriteOutcome::Moved,
            (true, true) => WriteOutcome::Early,
            (true, false) => WriteOutcome::Duplicate,
        })
    }

    fn end(&mut self, session: SessionId) {
        self.sessions.remove(&session);
        self.versions.push(self.next().without(|node| node.stat.ephemeral_owner == session));
    }

    fn write(&mut self, write: &ZkWrite, time_ms: i64, no_space: bool) -> WriteOutcome {
        let (session, mut next) = (write.order.unwrap_or_default().session, self.next());
        let ops: Vec<_> = write.ops.iter().filter_map(|op| op.op.clone()).collect();
        let execute = |(index, op)| next.execute(op, session, time_ms, no_space).map_err(|code| Failed { index, code });
        let results: Result<Vec<_>, _> = ops.iter().enumerate().map(execute).collect();
        let next = if results.is_ok() { next } else { self.next() };
        self.versions.push(Version { write: Some((session, ops)), ..next });
        WriteOutcome::Applied { zxid: self.zxid(), results }
    }
}

fn parent(path: &str) -> &str {
    &path[..path.rfind('/').expect("an absolute path").max(1)]
}

fn fail_if(condition: bool, code: Code) -> Result<(), Code> {
    if condition { Err(code) } else { Ok(()) }
}

fn length(data: &Bytes) -> i32 {
    i32::try_from(data.len()).expect("simulated data is small")
}

impl Version {
    pub(super) fn children(&self, path: &str) -> Vec<&str> {
        let children = self.nodes.keys().filter(|other| *other != "/" && parent(other) == path);
        children.filter_map(|child| child.rsplit('/').next()).collect()
    }

    fn node(&mut self, path: &str) -> Result<&mut Znode, Code> {
        self.nodes.get_mut(path).map(Arc::make_mut).ok_or(Code::NoNode)
    }

    fn execute(&mut self, op: &Op, session: SessionId, time_ms: i64, no_space: bool) -> Result<OpResult, Code> {
        match op {
            Op::Create(create) => self.create(create, session, time_ms, no_space),
            Op::Delete(delete) => {
                let stat = self.node(&delete.path)?.stat;
                fail_if(![-1, stat.version].contains(&delete.version), Code::BadVersion)?;
                fail_if(stat.num_children > 0, Code::NotEmpty)?;
                self.delete(&delete.path);
                Ok(OpResult::Deleted)
            }
            Op::SetData(set) => {
                let (mzxid, data) = (self.zxid, set.data.clone().unwrap_or_default());
                let node = self.node(&set.path)?;
                fail_if(no_space && data.len() > node.data.len(), Code::SystemError)?;
                fail_if(![-1, node.stat.version].contains(&set.version), Code::BadVersion)?;
                let version = node.stat.version + 1;
                let stat = Stat { mzxid, mtime: time_ms, version, data_length: length(&data), ..node.stat };
                (node.stat, node.data) = (stat, data);
                self.events.push((EventKind::DataChanged, set.path.clone()));
                Ok(OpResult::DataSet(stat))
            }
            Op::SetAcl(_) | Op::Check(_) => unreachable!("the simulator never sends this operation"),
        }
    }

    fn create(&mut self, create: &Create, session: SessionId, time_ms: i64, no_space: bool) -> Result<OpResult, Code> {
        let above = self.node(parent(&create.path))?;
        let (number, is_below_ephemeral) = (above.next_number, above.stat.ephemeral_owner != 0);
        above.next_number += 1;
        let has = |flag: i32| create.flags & flag != 0;
        let path = if has(SEQUENTIAL) { format!("{}{number:010}", create.path) } else { create.path.clone() };
        fail_if(self.nodes.contains_key(&path), Code::NodeExists)?;
        fail_if(is_below_ephemeral, Code::NoChildrenForEphemerals)?;
        fail_if(no_space, Code::SystemError)?;
        let (zxid, data) = (self.zxid, create.data.clone().unwrap_or_default());
        let stat = Stat { czxid: zxid, mzxid: zxid, pzxid: zxid, ctime: time_ms, mtime: time_ms, ..Stat::default() };
        let stat =
            Stat { ephemeral_owner: if has(EPHEMERAL) { session } else { 0 }, data_length: length(&data), ..stat };
        self.nodes.insert(path.clone(), Arc::new(Znode { data, stat, next_number: 0, is_container: has(CONTAINER) }));
        self.update_parent(&path, EventKind::Created, 1);
        Ok(OpResult::Created { path, stat })
    }

    fn delete(&mut self, path: &str) {
        self.nodes.remove(path);
        self.update_parent(path, EventKind::Deleted, -1);
    }

    fn without(mut self, is_deleted: impl Fn(&Znode) -> bool) -> Self {
        for (path, _) in self.nodes.clone().iter().filter(|(_, node)| is_deleted(node)) {
            self.delete(path);
        }
        self
    }

    fn update_parent(&mut self, path: &str, kind: EventKind, added: i32) {
        let pzxid = self.zxid;
        let stat = &mut self.node(parent(path)).expect("a znode has a parent").stat;
        *stat = Stat { pzxid, cversion: stat.cversion + 1, num_children: stat.num_children + added, ..*stat };
        self.events.extend([(kind, path.to_owned()), (EventKind::ChildrenChanged, parent(path).to_owned())]);
    }
}
