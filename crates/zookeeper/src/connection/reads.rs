//! Answers reads and watch requests from this member's view of the tree.
//!
//! The *watch registry* holds this member's watches and its current view of the tree. A connection reaches it through
//! its `registration`. `read_and_watch` reads a znode and sets a watch on the same view, so that no change is missed.
//!
//! If a client sends a read and then a write without waiting, the read must not see that write. It is answered from a
//! [`ReadPoint`]: the tree as it was just before the write. The watch registry has already set or removed the read's
//! watches at that point.

use std::sync::Arc;

use bytes::Bytes;
use conclave_state::znode::{Code, EventKind, Node, Tree, Zxid};

use super::{
    Operation,
    large::{self, LARGE_BYTES},
    query::{ClientView, Query, count_acl_entries},
    responder::{Call, Responder},
};
use crate::{
    Close,
    auth::{Credentials, user_name},
    codec::{Projection, Read, RestoredWatch},
    watches::{Modes, ReadPoint, WatchChange},
};

/// The zxid of an event for a change that happened while the client was disconnected.
const UNKNOWN_ZXID: Zxid = -1;

pub(super) enum Answer {
    /// The reply is in the output, with this code.
    Sent(Result<(), Code>),
    /// The read has taken effect, but the reply's body may have to wait for memory or for a reader thread.
    Large { zxid: Zxid, body: Operation<Result<Bytes, Close>> },
}

/// Returns what a read does to the client's watches. It is for reads that take effect at a [`ReadPoint`].
pub(super) fn watch_change(read: &Read, credentials: &Credentials) -> Option<(String, WatchChange)> {
    match *read {
        Read::Node { projection, ref path, watch: true } => {
            let identities = credentials.shared_identities();
            let modes = move |tree: &Tree, path: &str| {
                let query = Query::new(projection, path);
                query.watch_modes(&query.find(tree, &identities))
            };
            Some((path.clone(), WatchChange::Add(Box::new(modes))))
        }
        Read::AddWatch { ref path, mode } => Some((path.clone(), WatchChange::Add(Box::new(move |_, _| mode)))),
        Read::FindWatches { ref path, modes, remove } => Some((path.clone(), WatchChange::Find { modes, remove })),
        _ => None,
    }
}

impl Responder<'_> {
    /// Executes a read now, or answers it as of `point`, where its [`watch_change`] was already made.
    pub(super) fn read(&mut self, call: Call, read: &Read, point: Option<&mut ReadPoint>) -> Result<Answer, Close> {
        let registration = self.registration;
        let tree_at_point = point.as_ref().map(|point| Arc::clone(&point.tree));
        let tree = || tree_at_point.clone().unwrap_or_else(|| registration.tree());

        let sent = match read {
            Read::Node { projection, path, watch } => {
                let query = Query::new(*projection, path);
                let identities = self.credentials.identities();
                let must_set_watch = *watch && tree_at_point.is_none();
                if !must_set_watch {
                    let tree = tree();
                    return self.read_node(call, query, query.find(&tree, identities), tree);
                }

                let (tree, node) = registration.read_and_watch(path, |tree| {
                    let node = query.find(tree, identities);
                    let modes = query.watch_modes(&node);
                    (node, modes)
                })?;
                return self.read_node(call, query, node, tree);
            }
            Read::Multi(reads) => {
                let frontend = Arc::clone(&self.worker.frontend);
                let view = self.view(tree());
                let zxid = view.tree.zxid();
                return Ok(Answer::Large { zxid, body: Box::pin(large::multi(frontend, view, reads.clone())) });
            }
            Read::Ephemerals { prefix } => {
                let frontend = Arc::clone(&self.worker.frontend);
                let tree = tree();
                let zxid = tree.zxid();
                let body = large::ephemerals(frontend, tree, registration.client.session.session, prefix.clone());
                return Ok(Answer::Large { zxid, body: Box::pin(body) });
            }
            Read::Ping => self.reply_empty(call, tree().zxid(), Ok(())),
            Read::Sync { path } => self.reply(call, tree().zxid(), Ok(path), |out, path| out.string(path)),
            Read::WhoAmI => self.reply(call, tree().zxid(), Ok(self.credentials.presented()), |out, identities| {
                out.list(identities, |out, identity| out.string(&identity.scheme).string(user_name(identity)))
            }),
            Read::AddWatch { path, mode } => {
                let tree = if tree_at_point.is_some() {
                    tree()
                } else {
                    let (watched_tree, ()) = registration.read_and_watch(path, |_| ((), *mode))?;
                    watched_tree
                };
                // The body is an error code, and 0 means success.
                self.reply(call, tree.zxid(), Ok(()), |out, ()| out.i32(0))
            }
            Read::FindWatches { path, modes, remove } => {
                // A read point holds the results of its `FindWatches` requests, in the order of the requests.
                let found = point.and_then(|point| point.found.pop_front());
                let found = found.unwrap_or_else(|| registration.find(path, *modes, *remove));
                self.reply_empty(call, tree().zxid(), found.then_some(()).ok_or(Code::NoWatcher))
            }
            Read::SetWatches { since, watches } => {
                self.set_watches(*since, watches)?;
                self.reply_empty(call, tree().zxid(), Ok(()))
            }
        };
        sent.map(Answer::Sent)
    }

    fn read_node(
        &mut self,
        call: Call,
        query: Query<'_>,
        node: Result<Node, Code>,
        tree: Arc<Tree>,
    ) -> Result<Answer, Close> {
        let zxid = tree.zxid();
        let view = self.view(tree);
        match node {
            Ok(node) if query.projection == Projection::DescendantCount || query.result_bytes(&node) >= LARGE_BYTES => {
                let frontend = Arc::clone(&self.worker.frontend);
                let body = large::node(frontend, view, query.projection, query.path.to_owned(), node);
                Ok(Answer::Large { zxid, body: Box::pin(body) })
            }
            node => self.reply(call, zxid, node, |out, node| view.encode(out, query, &node)).map(Answer::Sent),
        }
    }

    fn view(&self, tree: Arc<Tree>) -> ClientView {
        let identities = self.credentials.shared_identities();
        ClientView { tree, identities, children: Arc::clone(&self.worker.children) }
    }

    /// Restores the watches of a client that has reconnected, and has seen the tree up to `since`.
    fn set_watches(&mut self, since: Zxid, watches: &[(RestoredWatch, String)]) -> Result<(), Close> {
        let mut acl_entries = 0;
        for (kind, path) in watches {
            let (_, (node, missed)) = self.registration.read_and_watch(path, |tree| {
                let node = tree.node(path);
                let (missed, modes) = restore(node.as_ref(), *kind, since);
                ((node, missed), modes)
            })?;
            // Bound the work of one request: close the connection if its znodes have too many ACL entries in total.
            count_acl_entries(&mut acl_entries, node.as_ref())?;
            if let Some(event) = missed {
                self.send_event(UNKNOWN_ZXID, event, path);
            }
        }
        Ok(())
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
