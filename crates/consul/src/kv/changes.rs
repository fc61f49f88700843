//! Wakes Consul's blocking queries, the reads that wait for a key to change. All queries of a thread share one
//! watcher, which stops soon after the last query has stopped waiting.
//!
//! A query subscribes to a [`Subject`], such as a key. Queries with the same subject share one [`NextChange`]. When
//! the watcher's task sees a matching key change, it forgets the subject and wakes those queries. A subscription thus
//! reports one change, and a query that wants to wait longer subscribes again.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{Admitted, KeyChange};
use conclave_node::handle::Handle;
use conclave_registry::consul_records::{ROOT, Session, Table, decode};
use conclave_state::mvcc::{self, Needs, ReadView};
use conclave_storage::types::Revision;
use tokio::sync::{Notify, OnceCell};

use super::selection::{Answer, Selection};

const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Announced in place of a revision if the watcher cannot tell which keys have changed.
const UNKNOWN_REVISION: i64 = 0;

/// The stored keys that a query waits for.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Subject {
    Key(Bytes),
    Prefix(Bytes),
    /// The sessions of the node with this name in lower case.
    NodeSessions(Bytes),
}

/// What a query reads, and the name of its user, if any. Queries with equal questions can share an [`Answer`].
type Question = (Selection, Option<String>);

/// The next change of a subject.
#[derive(Default)]
struct NextChange {
    /// `None` until the change has happened. Then its revision, or [`UNKNOWN_REVISION`].
    revision: Cell<Option<i64>>,
    happened: Notify,
    /// Queries that wake together read and encode their answer once.
    answers: RefCell<HashMap<Question, Rc<OnceCell<Answer>>>>,
}

impl NextChange {
    fn announce(&self, revision: i64) {
        self.revision.set(Some(revision));
        self.happened.notify_waiters();
    }
}

type ByKey = HashMap<Bytes, Rc<NextChange>>;

/// The subjects that queries wait for. A change removes its subject's entry, so each entry is announced only once.
#[derive(Default)]
struct Awaited {
    keys: ByKey,
    /// By length, so that a change costs one lookup for each length in use.
    prefixes: BTreeMap<usize, ByKey>,
    nodes: ByKey,
}

impl Awaited {
    /// Returns the table to which a subject belongs, and its key in that table.
    fn table<'a>(&mut self, subject: &'a Subject) -> (&mut ByKey, &'a Bytes) {
        match subject {
            Subject::Key(key) => (&mut self.keys, key),
            Subject::Prefix(prefix) => (self.prefixes.entry(prefix.len()).or_default(), prefix),
            Subject::NodeSessions(node) => (&mut self.nodes, node),
        }
    }

    fn wake(&mut self, change: KeyChange<'_>, handle: &Handle) {
        match change {
            KeyChange::Key { key, revision } => {
                // For each length in use, only the key's own prefix of that length can match.
                for (length, table) in self.prefixes.range_mut(..=key.len()) {
                    if let Some(next) = table.remove(&key[..*length]) {
                        next.announce(revision);
                    }
                }
                if let Some(next) = self.keys.remove(key) {
                    next.announce(revision);
                }
                if !self.nodes.is_empty() && key.starts_with(Table::Sessions.prefix()) {
                    self.wake_node(node_of_session(&handle.read_view(), key, revision), revision);
                }
            }
            KeyChange::Unknown => {
                let Self { keys, prefixes, nodes } = std::mem::take(self);
                for (_, next) in prefixes.into_values().flatten().chain(keys).chain(nodes) {
                    next.announce(UNKNOWN_REVISION);
                }
            }
        }
    }

    /// Wakes the watchers of a node's sessions, or those of all nodes if the node is unknown.
    fn wake_node(&mut self, node: Option<String>, revision: i64) {
        let Some(node) = node else { return self.nodes.drain().for_each(|(_, next)| next.announce(revision)) };
        if let Some(next) = self.nodes.remove(node.to_ascii_lowercase().as_bytes()) {
            next.announce(revision);
        }
    }

    fn drop_empty_tables(&mut self) {
        self.prefixes.retain(|_, table| !table.is_empty());
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.nodes.is_empty() && self.prefixes.values().all(HashMap::is_empty)
    }
}

/// Finds the node of the session that was stored or deleted under `key` at `revision`, if the history still has it.
fn node_of_session(view: &ReadView, key: &[u8], revision: i64) -> Option<String> {
    const MAX_REVISION_BYTES: usize = 1 << 20;

    let needs = |changed: &[u8]| if changed == key { Needs::BothValues } else { Needs::Nothing };
    // A limit of 0 bytes reads one revision.
    let chunk =
        mvcc::feed_matching(&view.view, view.position, Revision(revision), 0, MAX_REVISION_BYTES, &needs).ok()?;
    let change = chunk.changes.iter().flat_map(|(_, changes)| changes).next()?;
    decode::<Session>(&change.prev.as_ref().unwrap_or(&change.kv).value).map(|session| session.node)
}

#[derive(Default)]
pub(crate) struct Changes {
    awaited: RefCell<Awaited>,
    is_watching: Cell<bool>,
}

impl Changes {
    /// Subscribe first, and then read the keys. Any change that the read misses will then wake the subscription.
    /// A change that the read already saw may wake it too.
    pub(super) fn subscribe(self: &Rc<Self>, access: &Admitted, subject: Subject) -> Subscription<'_> {
        if !self.is_watching.get() {
            self.is_watching.set(true);
            self.start_watching(access);
        }
        let mut awaited = self.awaited.borrow_mut();
        let (table, key) = awaited.table(&subject);
        let next = Rc::clone(table.entry(key.clone()).or_default());
        Subscription { changes: self, subject, next }
    }

    /// Spawns the task that watches all of Consul's stored keys. It ends when a periodic check finds no query waiting.
    fn start_watching(self: &Rc<Self>, access: &Admitted) {
        let feed = access.key_feed(ROOT);
        let handle = access.handle().clone();
        let changes = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let idle = async {
                loop {
                    changes.awaited.borrow_mut().drop_empty_tables();
                    if changes.awaited.borrow().is_empty() {
                        break;
                    }
                    tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = idle => {}
                () = feed.follow(|change| changes.awaited.borrow_mut().wake(change, &handle)) => {}
            }
            changes.is_watching.set(false);
        });
    }
}

pub(super) struct Subscription<'a> {
    changes: &'a Changes,
    subject: Subject,
    next: Rc<NextChange>,
}

impl Subscription<'_> {
    /// Waits for a change and returns its revision, or [`UNKNOWN_REVISION`] if the subject may be unchanged.
    pub(super) async fn changed(&self) -> i64 {
        loop {
            match self.next.revision.get() {
                Some(revision) => return revision,
                None => self.next.happened.notified().await,
            }
        }
    }

    /// The cell for an answer that is read after the change.
    pub(super) fn shared_answer(&self, question: Question) -> Rc<OnceCell<Answer>> {
        Rc::clone(self.next.answers.borrow_mut().entry(question).or_default())
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        // The last subscriber removes an entry that is still waiting. The two references are its own and the table's.
        let is_in_table = self.next.revision.get().is_none();
        if is_in_table && Rc::strong_count(&self.next) == 2 {
            let mut awaited = self.changes.awaited.borrow_mut();
            let (table, key) = awaited.table(&self.subject);
            table.remove(key);
        }
    }
}
