//! A member's connections, their watches, and the view of the tree that they read.
//!
//! The [`Registry`] has two kinds of caller. Each connection registers a [`Client`], and reads and sets watches through
//! its [`Registration`]. The apply thread passes in each batch's changes, which fire the watches. A *zxid* is
//! ZooKeeper's revision number, which orders those changes.
//!
//! A connection is *unverified* while it has a session but still has to authenticate. The registry lists such
//! connections so that their sessions can be ended to make room for new ones.
//!
//! # Invariants
//!
//! - A view is published only after the events that lead to it are queued. So a connection that has a view can send
//!   every event up to its zxid first.
//! - Views are published and watches are set under one lock. So a watch fires for the first change after the view that
//!   its request read.
//!
//! Reads that set no watch take no lock.

mod client;
mod read_point;
mod table;

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use conclave_node::handle::zookeeper::Subscriber;
use conclave_state::{
    memory::{Budget, Charge, Pool},
    znode::{Attached, Changes, Event, Order, RecentVersions, SessionChange, SessionId, Tree},
};

use crate::{Close, lock, metrics::Traffic};
use table::Table;

pub(crate) use client::{AWAITS_LOGIN, Client};
pub(crate) use read_point::{ReadPoint, WatchChange};
pub(crate) use table::Modes;

type ClientId = u64;

/// The memory for watches is divided into this many equal shares, and the last is reserved for small connections. So a
/// connection that holds more than a quarter may add watches only while all connections hold at most three quarters.
const MEMORY_SHARES: usize = 4;
/// A connection may hold this much even when the memory for watches is exhausted.
const GUARANTEED_BYTES: usize = 16 << 10;
/// The watches of a closed connection are removed in batches, because the apply thread needs the lock too.
const REMOVAL_BATCH: usize = 1_000;

pub(crate) struct Registry {
    tree: ArcSwap<Tree>,
    state: Mutex<State>,
    max_client_watches: usize,
    /// The memory for the watches of all connections.
    max_bytes: usize,
}

struct State {
    /// The watches of all connections.
    table: Table,
    /// Reserves the size of `table` from the memory budget.
    memory: Charge,
    clients: BTreeMap<ClientId, Arc<Client>>,
    /// The `clients` that still have to authenticate.
    unverified: BTreeSet<ClientId>,
    /// The open sessions that this member has resumed since their last login here.
    resumed_unverified: BTreeSet<SessionId>,
    last_id: ClientId,
    /// Filled by `applied` when a session is opened or resumed, so `register` only claims an existing entry. An entry
    /// outlives its connection, and may name an ID that is no longer in `clients`. IDs are never reused.
    owners: BTreeMap<SessionId, Owner>,
    /// The traffic of the connections that have closed.
    closed_traffic: Traffic,
}

/// The connection that opened or resumed a session last.
struct Owner {
    /// Higher for each later connection of the session.
    generation: u64,
    /// `None` unless that connection has registered on this member.
    client: Option<ClientId>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Counts {
    pub(crate) connections: usize,
    pub(crate) watches: usize,
}

impl Registry {
    pub(crate) fn new(tree: Arc<Tree>, memory: Budget, max_client_watches: usize) -> Arc<Self> {
        let state = State {
            table: Table::default(),
            memory: memory.empty(Pool::Watches),
            clients: BTreeMap::new(),
            unverified: BTreeSet::new(),
            resumed_unverified: BTreeSet::new(),
            last_id: 0,
            owners: BTreeMap::new(),
            closed_traffic: Traffic::default(),
        };
        let max_bytes = memory.largest(Pool::Watches);
        Arc::new(Self { tree: ArcSwap::new(tree), state: Mutex::new(state), max_client_watches, max_bytes })
    }

    /// Publishes `tree` if it is newer than the current view. Apply may have changed the tree after the registry was
    /// created, but before the registry subscribed to its changes.
    pub(crate) fn catch_up(&self, tree: Arc<Tree>) {
        // Views are published only under this lock.
        let _state = lock(&self.state);
        if tree.zxid() > self.tree().zxid() {
            self.tree.store(tree);
        }
    }

    pub(crate) fn tree(&self) -> Arc<Tree> {
        self.tree.load_full()
    }

    /// Adds a connection, unless its session has already moved to a later connection or ended.
    pub(crate) fn register(self: &Arc<Self>, client: Client) -> Result<Registration, Close> {
        let state = &mut *lock(&self.state);
        state.last_id += 1;
        let id = state.last_id;
        // A client that must log in first has not resumed its session yet, so it does not own it.
        if !client.awaits_login() {
            let owner = state.owners.get_mut(&client.session.session).ok_or(Close::SessionEnded)?;
            if owner.generation != client.session.generation {
                return Err(Close::SessionMoved);
            }
            owner.client = Some(id);
        }

        let client = Arc::new(client);
        state.clients.insert(id, Arc::clone(&client));
        Ok(Registration { registry: Arc::clone(self), id, client })
    }

    /// Returns the session of the oldest connection that still has to authenticate. Each is returned only once.
    pub(crate) fn take_oldest_unverified(&self) -> Option<Attached> {
        let state = &mut *lock(&self.state);
        let id = state.unverified.pop_first()?;
        Some(state.clients[&id].session)
    }

    /// Uses up the session's one resumption without a login. Returns false if it was already used.
    ///
    /// Resuming renews a session, so without this limit a client that cannot log in could keep its ephemeral znodes.
    pub(crate) fn spend_unverified_resume(&self, session: SessionId, password: &[u8]) -> bool {
        let mut state = lock(&self.state);
        if !self.tree().has_session(session, password) {
            // The session has just ended, so resuming it will fail. An entry for it would never be removed.
            return true;
        }
        state.resumed_unverified.insert(session)
    }

    /// Allows the session one resumption without a login again.
    pub(crate) fn refund_unverified_resume(&self, session: SessionId) {
        lock(&self.state).resumed_unverified.remove(&session);
    }

    pub(crate) fn close_all(&self, reason: Close) {
        self.clients().iter().for_each(|client| client.close(reason));
    }

    pub(crate) fn counts(&self) -> Counts {
        let state = lock(&self.state);
        Counts { connections: state.clients.len(), watches: state.table.watches }
    }

    pub(crate) fn clients(&self) -> Vec<Arc<Client>> {
        lock(&self.state).clients.values().cloned().collect()
    }

    /// Returns the traffic of all connections so far, and the number of unanswered requests.
    pub(crate) fn traffic(&self) -> (Traffic, u64) {
        let state = lock(&self.state);
        let mut total = state.closed_traffic;
        let mut outstanding = 0;
        for client in state.clients.values() {
            let statistics = lock(&client.statistics);
            total.add(statistics.server);
            outstanding += statistics.outstanding;
        }
        (total, outstanding)
    }

    pub(crate) fn reset_traffic(&self) {
        let mut state = lock(&self.state);
        state.closed_traffic = Traffic::default();
        state.clients.values().for_each(|client| lock(&client.statistics).server = Traffic::default());
    }

    /// Checks a connection's limits after it has added a watch, and charges the table to the memory budget. On an
    /// error, the watch stays in the table until the connection closes and drops its `Registration`.
    ///
    /// This compares the table's size with a fixed limit, instead of asking the budget for free memory. Otherwise a
    /// brief burst of requests or replies could close a connection that sets a watch.
    fn check_limits(&self, state: &mut State, client: ClientId) -> Result<(), Close> {
        let (client_watches, client_bytes) = state.table.usage(client);
        if client_watches > self.max_client_watches {
            return Err(Close::Limit("--zookeeper-max-watches-per-connection"));
        }

        let share = self.max_bytes / MEMORY_SHARES;
        let table_limit = if client_bytes > share { self.max_bytes - share } else { self.max_bytes };
        if state.table.bytes > table_limit && client_bytes > GUARANTEED_BYTES {
            return Err(Close::Limit("its share of --max-client-memory-bytes for watches"));
        }
        state.memory.set(state.table.bytes);
        Ok(())
    }

    /// Lists every watch by its session and path.
    pub(crate) fn watches(&self) -> Vec<(SessionId, Arc<str>)> {
        let state = lock(&self.state);
        let mut watches = Vec::new();
        for (id, client) in &state.clients {
            watches.extend(state.table.paths(*id).map(|path| (client.session.session, path)));
        }
        watches
    }
}

impl State {
    /// Returns the connection that sent a write, if it is on this member. `order` holds the write's session, the
    /// generation of its connection, and its sequence number on that connection.
    fn author(&self, order: Order) -> Option<(ClientId, Arc<Client>)> {
        let owner = self.owners.get(&order.session)?;
        if owner.generation != order.generation {
            return None;
        }
        let id = owner.client?;
        Some((id, Arc::clone(self.clients.get(&id)?)))
    }

    /// Queues an event for its watchers, and adds them to `notified`.
    fn fire(&mut self, event: Event, notified: &mut BTreeMap<ClientId, Arc<Client>>) {
        let watchers = self.table.fire(event.kind, &event.path);
        if watchers.is_empty() {
            return;
        }
        let event = Arc::new(event);
        for id in watchers {
            notified.entry(id).or_insert_with(|| Arc::clone(&self.clients[&id])).push(&event);
        }
    }
}

impl Subscriber for Registry {
    /// Runs on the apply thread after each batch: queues its events, and then publishes `tree`.
    ///
    /// A connection that has pipelined reads before a write requests a *read point*: the tree just before that write,
    /// which may be in the middle of the batch. For each such write, this fires the earlier events, rebuilds that tree
    /// from the batch's node versions, and sets the reads' watches. Only then does it fire the write's own events.
    fn applied(&self, tree: Arc<Tree>, changes: Changes) {
        let mut guard = lock(&self.state);
        let state = &mut *guard;
        let mut notified = BTreeMap::new();
        // If events are missing, all clients must reconnect and set their watches again.
        if changes.incomplete {
            state.clients.values().for_each(|client| client.close(Close::EventsLost));
            state.owners.clear();
            state.resumed_unverified.clear();
        }

        // A read that precedes one of these writes sets its watch between the earlier events and that write's.
        let has_all_versions = changes.has_all_versions();
        let recent = LazyCell::new(|| Arc::new(RecentVersions::new(changes.versions)));
        let mut events = changes.events.into_iter().peekable();
        for (order, zxid) in changes.writes {
            let Some((id, client)) = state.author(order) else { continue };
            let Some(watch_changes) = client.take_requested_point(order.sequence) else { continue };
            // The batch was too large to keep its intermediate versions, so the tree before this write is unknown.
            if !has_all_versions {
                client.close(Close::EventsLost);
                continue;
            }
            while let Some(event) = events.next_if(|event| event.zxid < zxid) {
                state.fire(event, &mut notified);
            }

            // `self.tree()` is still the view from before this batch, because `tree` is published only at the end.
            let tree_before_write = self.tree().advanced_to(zxid - 1, Arc::clone(&*recent));
            let watches_before = state.table.watches;
            client.push_read_point(ReadPoint::capture(tree_before_write, &mut state.table, id, watch_changes));
            if state.table.watches > watches_before
                && let Err(reason) = self.check_limits(state, id)
            {
                client.close(reason);
            }
        }
        events.for_each(|event| state.fire(event, &mut notified));

        // A session that has moved or ended loses its connection.
        for change in changes.sessions {
            let (previous, reason) = match change {
                SessionChange::Attached(new) => {
                    let owner = Owner { generation: new.generation, client: None };
                    (state.owners.insert(new.session, owner), Close::SessionMoved)
                }
                SessionChange::Ended { session, .. } => {
                    state.resumed_unverified.remove(&session);
                    (state.owners.remove(&session), Close::SessionEnded)
                }
            };
            if let Some(client) = previous.and_then(|owner| state.clients.get(&owner.client?)) {
                client.close(reason);
            }
        }

        state.memory.set(state.table.bytes);
        self.tree.store(tree);
        drop(guard);
        notified.values().for_each(|client| client.wake());
    }
}

/// A connection's entry in the registry. Dropping it removes the connection's watches.
pub(crate) struct Registration {
    registry: Arc<Registry>,
    id: ClientId,
    pub(crate) client: Arc<Client>,
}

impl Registration {
    pub(crate) fn tree(&self) -> Arc<Tree> {
        self.registry.tree()
    }

    pub(crate) fn mark_unverified(&self) {
        lock(&self.registry.state).unverified.insert(self.id);
    }

    pub(crate) fn mark_verified(&self) {
        lock(&self.registry.state).unverified.remove(&self.id);
        self.registry.refund_unverified_resume(self.client.session.session);
    }

    /// Runs `read`, which returns a result and the kinds of watch to set on `path`. Sets those watches before the view
    /// can change, and returns the view and the result. `read` may run twice.
    pub(crate) fn read_and_watch<T>(
        &self,
        path: &str,
        read: impl Fn(&Tree) -> (T, Modes),
    ) -> Result<(Arc<Tree>, T), Close> {
        // The first read may wait for the disk, so it holds no lock. If a new view is published meanwhile, the read is
        // repeated under the lock, where it finds the node in the cache.
        let first_tree = self.tree();
        let (result, modes) = read(&first_tree);
        if modes == Modes::NONE {
            return Ok((first_tree, result));
        }

        let state = &mut *lock(&self.registry.state);
        let tree = self.tree();
        let (result, modes) = if Arc::ptr_eq(&tree, &first_tree) { (result, modes) } else { read(&tree) };
        if modes != Modes::NONE {
            state.table.add(self.id, path, modes);
            self.registry.check_limits(state, self.id)?;
        }
        Ok((tree, result))
    }

    /// Returns whether the connection has any of these watches, and removes them if `remove` is set.
    pub(crate) fn find(&self, path: &str, modes: Modes, remove: bool) -> bool {
        lock(&self.registry.state).table.find(self.id, path, modes, remove)
    }
}

impl Drop for Registration {
    /// Releases the lock after each batch of watches. The client stays in `clients` until its last watch is gone,
    /// because apply may fire one in between, and `State::fire` expects to find the client.
    fn drop(&mut self) {
        loop {
            let state = &mut *lock(&self.registry.state);
            let paths: Vec<_> = state.table.paths(self.id).take(REMOVAL_BATCH).collect();
            paths.iter().for_each(|path| state.table.remove(self.id, path, Modes::ALL));
            if paths.len() < REMOVAL_BATCH {
                state.clients.remove(&self.id);
                state.unverified.remove(&self.id);
                state.closed_traffic.add(lock(&self.client.statistics).server);
                state.memory.set(state.table.bytes);
                return;
            }
        }
    }
}
