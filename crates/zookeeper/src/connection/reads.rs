//! Answers reads and watch requests from this member's view of the tree.

use conclave_state::{
    memory::Pool,
    znode::{Acl, Code, EventKind, Node, Tree, Zxid, perms},
};

use super::responder::{Call, Responder};
use crate::{
    Close, Worker,
    auth::{Credentials, user_name},
    codec::{Opcode, Projection, Read, RestoredWatch, Writer},
    watches::Modes,
};

/// A small `multiRead` can name one large node many times.
const MAX_MULTI_READ_BYTES: usize = 64 << 20;
/// Bounds the time that one `multiRead` or `setWatches` spends decoding ACLs, which its size does not.
const MAX_ACL_ENTRIES_PER_READ: usize = 1_000_000;
/// The zxid of an event for a change that happened while the client was disconnected.
const UNKNOWN_ZXID: Zxid = -1;

impl Responder<'_> {
    /// Executes a read and sends its reply. Returns the reply's code.
    pub(super) fn read(&mut self, call: Call, read: &Read) -> Result<Result<(), Code>, Close> {
        let (registration, credentials) = (self.registration, self.credentials);
        let zxid = || registration.tree().zxid();
        match read {
            Read::Node { projection, path, watch } => {
                let query = Query::new(*projection, path, self);
                let (tree, node) = registration.read_and_watch(path, |tree| {
                    let node = query.find(tree);
                    let modes = if *watch { query.watch_modes(&node) } else { Modes::NONE };
                    (node, modes)
                })?;
                self.reply(call, tree.zxid(), node, |out, node| query.encode(out, &tree, &node))
            }
            Read::Multi(reads) => self.multi_read(call, reads),
            Read::Ping => self.reply_empty(call, zxid(), Ok(())),
            Read::Sync { path } => self.reply(call, zxid(), Ok(path), |out, path| out.string(path)),
            Read::WhoAmI => self.reply(call, zxid(), Ok(credentials.identities()), |out, identities| {
                out.list(identities, |out, identity| out.string(&identity.scheme).string(user_name(identity)))
            }),
            Read::Ephemerals { prefix } => {
                let tree = registration.tree();
                let mut paths = tree.ephemerals(registration.client.session.session);
                paths.retain(|path| matches!(prefix.trim(), "" | "/") || path.starts_with(prefix));
                self.reply(call, tree.zxid(), Ok(paths), |out, paths| out.list(&paths, |out, path| out.string(path)))
            }
            Read::AddWatch { path, mode } => {
                let (tree, ()) = registration.read_and_watch(path, |_| ((), *mode))?;
                self.reply(call, tree.zxid(), Ok(()), |out, ()| out.i32(0))
            }
            Read::FindWatches { path, modes, remove } => {
                let found = registration.find(path, *modes, *remove);
                self.reply_empty(call, zxid(), found.then_some(()).ok_or(Code::NoWatcher))
            }
            Read::SetWatches { since, watches } => {
                let mut acl_entries = 0;
                for (kind, path) in watches {
                    let (_, (node, missed)) = registration.read_and_watch(path, |tree| {
                        let node = tree.node(path);
                        let (missed, modes) = restore(node.as_ref(), *kind, *since);
                        ((node, missed), modes)
                    })?;
                    count_acl_entries(&mut acl_entries, node.as_ref())?;
                    if let Some(event) = missed {
                        self.send_event(UNKNOWN_ZXID, event, path);
                    }
                }
                self.reply_empty(call, zxid(), Ok(()))
            }
        }
    }

    fn multi_read(&mut self, call: Call, reads: &[(Projection, String)]) -> Result<Result<(), Code>, Close> {
        let max_bytes = MAX_MULTI_READ_BYTES.min(self.worker.frontend.services.memory.largest(Pool::Replies));
        let (tree, mut results) = (self.registration.tree(), Vec::new());
        let mut acl_entries = 0;
        for (projection, path) in reads {
            if results.len() > max_bytes {
                return Err(Close::Limit("the size limit of a multiRead reply"));
            }
            let (query, mut out) = (Query::new(*projection, path, self), Writer(&mut results));
            let opcode = if *projection == Projection::Data { Opcode::GetData } else { Opcode::GetChildren };
            let node = tree.node(query.path);
            count_acl_entries(&mut acl_entries, node.as_ref())?;
            match query.authorize(node) {
                Ok(node) => query.encode(out.multi_item(opcode), &tree, &node),
                Err(code) => out.multi_error(Err(code)),
            };
        }
        self.reply(call, tree.zxid(), Ok(results), |out, results| out.raw(&results).multi_end())
    }
}

/// A read of one node.
struct Query<'a> {
    projection: Projection,
    path: &'a str,
    credentials: &'a Credentials,
    worker: &'a Worker,
}

impl<'a> Query<'a> {
    fn new(projection: Projection, path: &'a str, responder: &Responder<'a>) -> Self {
        // ZooKeeper also knows the root by the empty path.
        Self {
            projection,
            path: if path.is_empty() { "/" } else { path },
            credentials: responder.credentials,
            worker: responder.worker,
        }
    }

    fn find(&self, tree: &Tree) -> Result<Node, Code> {
        if self.projection == Projection::Stat && self.path.contains('\0') {
            return Err(Code::BadArguments);
        }
        self.authorize(tree.node(self.path))
    }

    fn authorize(&self, node: Option<Node>) -> Result<Node, Code> {
        let node = node.ok_or(Code::NoNode)?;
        let sufficient = if self.projection == Projection::Acl { perms::READ | perms::ADMIN } else { perms::READ };
        if self.credentials.permit(&node.acl, sufficient) { Ok(node) } else { Err(Code::NoAuth) }
    }

    fn watch_modes(&self, found: &Result<Node, Code>) -> Modes {
        match (self.projection, found) {
            (Projection::Stat, Ok(_) | Err(Code::NoNode)) | (Projection::Data, Ok(_)) => Modes::DATA,
            (Projection::Children | Projection::ChildrenAndStat, Ok(_)) => Modes::CHILDREN,
            _ => Modes::NONE,
        }
    }

    fn encode<'w, 'b>(&self, out: &'w mut Writer<'b>, tree: &Tree, node: &Node) -> &'w mut Writer<'b> {
        let stat = node.stat();
        match self.projection {
            Projection::Stat => out.stat(&stat),
            Projection::Data => out.buffer(tree.data(self.path, node).as_deref()).stat(&stat),
            Projection::Acl if self.credentials.permit(&node.acl, perms::ADMIN) => out.acls(&node.acl).stat(&stat),
            Projection::Acl => out.acls(&node.acl.iter().map(without_hash).collect::<Vec<_>>()).stat(&stat),
            Projection::DescendantCount => out.i32(i32::try_from(tree.descendants(self.path)).unwrap_or(i32::MAX)),
            Projection::Children | Projection::ChildrenAndStat => {
                self.worker.children.borrow_mut().write(out, tree, self.path, node);
                if self.projection == Projection::Children { out } else { out.stat(&stat) }
            }
        }
    }
}

fn count_acl_entries(total: &mut usize, node: Option<&Node>) -> Result<(), Close> {
    *total += node.map_or(0, |node| node.acl.len());
    if *total > MAX_ACL_ENTRIES_PER_READ {
        return Err(Close::Limit("the limit on the ACL entries that one request reads"));
    }
    Ok(())
}

fn without_hash(acl: &Acl) -> Acl {
    match acl.id.split_once(':') {
        Some((user, _)) if acl.scheme == "digest" => Acl { id: format!("{user}:x"), ..acl.clone() },
        _ => acl.clone(),
    }
}

/// Returns either the event that a watch has missed after `since`, or the watch to set.
fn restore(node: Option<&Node>, kind: RestoredWatch, since: Zxid) -> (Option<EventKind>, Modes) {
    use RestoredWatch::{Children, Data, Exists, Persistent, Recursive};
    let missed = |event| (Some(event), Modes::NONE);
    match (kind, node.map(Node::stat)) {
        (Data | Children, None) => missed(EventKind::Deleted),
        (Data, Some(stat)) if stat.mzxid > since => missed(EventKind::DataChanged),
        (Children, Some(stat)) if stat.pzxid > since => missed(EventKind::ChildrenChanged),
        (Exists, Some(_)) => missed(EventKind::Created),
        (Data | Exists, _) => (None, Modes::DATA),
        (Children, _) => (None, Modes::CHILDREN),
        (Persistent, _) => (None, Modes::PERSISTENT),
        (Recursive, _) => (None, Modes::RECURSIVE),
    }
}
