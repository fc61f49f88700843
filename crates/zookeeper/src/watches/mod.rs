//! A member's connections, their watches, and the view of the tree that they read.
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
mod table;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use arc_swap::ArcSwap;
use conclave_node::handle::zookeeper::Subscriber;
use conclave_state::{
    memory::{Budget, Charge, Pool},
    znode::{Attached, Changes, SessionChange, SessionId, Tree},
};

use crate::{Close, lock, metrics::Traffic};
use table::Table;

pub(crate) use client::Client;
pub(crate) use table::Modes;

type ClientId = u64;

/// One connection may use one part in so many of the memory for watches.
const MEMORY_SHARES: usize = 4;
/// A connection may hold this much even when the memory for watches is exhausted.
const GUARANTEED_BYTES: usize = 16 << 10;
/// The watches of a closed connection are removed in batches, because the apply thread needs the lock too.
const REMOVAL_BATCH: usize = 1_000;

pub(crate) struct Registry {
    tree: ArcSwap<Tree>,
    state: Mutex<State>,
    max_client_watches: usize,
    max_client_bytes: usize,
}

struct State {
    table: Table,
    memory: Charge,
    clients: BTreeMap<ClientId, Arc<Client>>,
    /// The `clients` that still have to authenticate.
    unverified: BTreeSet<ClientId>,
    last_id: ClientId,
    /// Each session's latest generation, and its connection if that is on this member.
    owners: BTreeMap<SessionId, (u64, Option<ClientId>)>,
    closed_traffic: Traffic,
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
            last_id: 0,
            owners: BTreeMap::new(),
            closed_traffic: Traffic::default(),
        };
        let max_client_bytes = memory.largest(Pool::Watches) / MEMORY_SHARES;
        Arc::new(Self { tree: ArcSwap::new(tree), state: Mutex::new(state), max_client_watches, max_client_bytes })
    }

    /// Covers the changes between the registry's creation and its subscription.
    pub(crate) fn catch_up(&self, tree: Arc<Tree>) {
        let _state = lock(&self.state);
        if tree.zxid() > self.tree().zxid() {
            self.tree.store(tree);
        }
    }

    pub(crate) fn tree(&self) -> Arc<Tree> {
        self.tree.load_full()
    }

    /// Adds a connection, unless its session has already moved on or ended.
    pub(crate) fn register(self: &Arc<Self>, client: Client) -> Result<Registration, Close> {
        let state = &mut *lock(&self.state);
        let (generation, owner) = state.owners.get_mut(&client.session.session).ok_or(Close::SessionEnded)?;
        if *generation != client.session.generation {
            return Err(Close::SessionMoved);
        }
        state.last_id += 1;
        let (id, client) = (state.last_id, Arc::new(client));
        *owner = Some(id);
        state.clients.insert(id, Arc::clone(&client));
        Ok(Registration { registry: Arc::clone(self), id, client })
    }

    /// Returns the session of the oldest connection that still has to authenticate. Each is returned only once.
    pub(crate) fn take_oldest_unverified(&self) -> Option<Attached> {
        let state = &mut *lock(&self.state);
        let id = state.unverified.pop_first()?;
        Some(state.clients[&id].session)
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
        let (state, mut total) = (lock(&self.state), Traffic::default());
        state.clients.values().for_each(|client| total.add(lock(&client.activity).traffic));
        let outstanding = total.outstanding();
        total.add(state.closed_traffic);
        (total, outstanding)
    }

    /// Lists every watch by its session and path.
    pub(crate) fn watches(&self) -> Vec<(SessionId, Arc<str>)> {
        let (state, mut watches) = (lock(&self.state), Vec::new());
        for (id, client) in &state.clients {
            watches.extend(state.table.paths(*id).map(|path| (client.session.session, path)));
        }
        watches
    }
}

impl Subscriber for Registry {
    fn applied(&self, tree: Arc<Tree>, changes: Changes) {
        let mut guard = lock(&self.state);
        let (state, mut notified) = (&mut *guard, BTreeMap::new());
        if changes.incomplete {
            state.clients.values().for_each(|client| client.close(Close::EventsLost));
            state.owners.clear();
        }
        for event in changes.events {
            let watchers = state.table.fire(event.kind, &event.path);
            if watchers.is_empty() {
                continue;
            }
            let event = Arc::new(event);
            for id in watchers {
                notified.entry(id).or_insert_with(|| Arc::clone(&state.clients[&id])).push(&event);
            }
        }
        for change in changes.sessions {
            let (previous, reason) = match change {
                SessionChange::Attached(new) => {
                    (state.owners.insert(new.session, (new.generation, None)), Close::SessionMoved)
                }
                SessionChange::Ended { session, .. } => (state.owners.remove(&session), Close::SessionEnded),
            };
            if let Some(client) = previous.and_then(|(_, id)| state.clients.get(&id?)) {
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
    }

    /// Runs `read`, and sets the watches that it returns on `path` before the view changes. Returns the view and the result.
    pub(crate) fn read_and_watch<T>(
        &self,
        path: &str,
        read: impl Fn(&Tree) -> (T, Modes),
    ) -> Result<(Arc<Tree>, T), Close> {
        // The first attempt may wait for the disk, so it holds no lock. A second one finds the node in the cache.
        let first_tree = self.tree();
        let first = read(&first_tree);
        if first.1 == Modes::NONE {
            return Ok((first_tree, first.0));
        }
        let state = &mut *lock(&self.registry.state);
        let tree = self.tree();
        let (result, modes) = if Arc::ptr_eq(&tree, &first_tree) { first } else { read(&tree) };
        if modes != Modes::NONE {
            state.table.add(self.id, path, modes);
            self.check_limits(state)?;
        }
        Ok((tree, result))
    }

    fn check_limits(&self, state: &mut State) -> Result<(), Close> {
        let (watches, bytes) = state.table.usage(self.id);
        if watches > self.registry.max_client_watches {
            return Err(Close::Limit("--zookeeper-max-watches-per-connection"));
        }
        let fits = bytes <= self.registry.max_client_bytes && state.memory.grow_to(state.table.bytes).is_ok();
        if fits || bytes <= GUARANTEED_BYTES {
            return Ok(());
        }
        Err(Close::Limit("its share of --max-client-memory-bytes for watches"))
    }

    /// Returns whether the connection has any of these watches, and removes them if `remove` is set.
    pub(crate) fn find(&self, path: &str, modes: Modes, remove: bool) -> bool {
        let table = &mut lock(&self.registry.state).table;
        let found = table.contains(self.id, path, modes);
        if remove {
            table.remove(self.id, path, modes);
        }
        found
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        loop {
            let state = &mut *lock(&self.registry.state);
            let paths: Vec<_> = state.table.paths(self.id).take(REMOVAL_BATCH).collect();
            paths.iter().for_each(|path| state.table.remove(self.id, path, Modes::ALL));
            if paths.len() < REMOVAL_BATCH {
                state.clients.remove(&self.id);
                state.unverified.remove(&self.id);
                state.closed_traffic.add(lock(&self.client.activity).traffic);
                state.memory.set(state.table.bytes);
                return;
            }
        }
    }
}
