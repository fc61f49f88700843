//! Maps paths to the connections that watch them, and decides which watches an event fires.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_state::znode::EventKind;

use super::ClientId;

/// The approximate memory of a watch, without its path.
const WATCH_BYTES: usize = 256;

/// A bit set of ZooKeeper's watch modes. `DATA` and `CHILDREN` watches are removed when they fire. `PERSISTENT` and
/// `RECURSIVE` ones stay, and a `RECURSIVE` one also covers the descendants of its path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Modes(u8);

impl Modes {
    pub(crate) const NONE: Self = Self(0);
    pub(crate) const DATA: Self = Self(1);
    pub(crate) const CHILDREN: Self = Self(2);
    pub(crate) const PERSISTENT: Self = Self(4);
    pub(crate) const RECURSIVE: Self = Self(8);
    pub(crate) const ALL: Self = Self(Self::ONE_SHOT.0 | Self::PERSISTENT.0 | Self::RECURSIVE.0);
    const ONE_SHOT: Self = Self(Self::DATA.0 | Self::CHILDREN.0);

    /// The modes that an event fires on its own path.
    fn fired_by(kind: EventKind) -> Self {
        match kind {
            EventKind::Created | EventKind::DataChanged => Self(Self::DATA.0 | Self::PERSISTENT.0 | Self::RECURSIVE.0),
            EventKind::Deleted => Self::ALL,
            EventKind::ChildrenChanged => Self(Self::CHILDREN.0 | Self::PERSISTENT.0),
        }
    }

    fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// The paths that one connection watches.
#[derive(Debug, Default)]
struct Watched {
    paths: BTreeSet<Arc<str>>,
    bytes: usize,
}

/// All watches of a member. No entry is empty.
#[derive(Debug, Default)]
pub(super) struct Table {
    by_path: BTreeMap<Arc<str>, BTreeMap<ClientId, Modes>>,
    by_client: BTreeMap<ClientId, Watched>,
    /// A second index of only the recursive watches. An event looks up the ancestors of its path here, and so does not
    /// visit their other watches.
    recursive: BTreeMap<Arc<str>, BTreeSet<ClientId>>,
    /// The number of watches. All modes in which one connection watches one path count as one.
    pub(super) watches: usize,
    pub(super) bytes: usize,
}

impl Table {
    pub(super) fn add(&mut self, client: ClientId, path: &str, modes: Modes) {
        // All watches of a path share one copy of it.
        let path = self.by_path.get_key_value(path).map_or_else(|| path.into(), |(known, _)| Arc::clone(known));
        let set = self.by_path.entry(Arc::clone(&path)).or_default().entry(client).or_default();
        set.0 |= modes.0;
        if modes.intersects(Modes::RECURSIVE) {
            self.recursive.entry(Arc::clone(&path)).or_default().insert(client);
        }

        let watched = self.by_client.entry(client).or_default();
        let bytes = WATCH_BYTES + path.len();
        if watched.paths.insert(path) {
            watched.bytes += bytes;
            self.bytes += bytes;
            self.watches += 1;
        }
    }

    /// Returns whether the connection has any of these watches, and removes them if `remove` is set.
    pub(super) fn find(&mut self, client: ClientId, path: &str, modes: Modes, remove: bool) -> bool {
        let set = self.by_path.get(path).and_then(|clients| clients.get(&client));
        let found = set.is_some_and(|set| set.intersects(modes));
        if remove {
            self.remove(client, path, modes);
        }
        found
    }

    pub(super) fn remove(&mut self, client: ClientId, path: &str, modes: Modes) {
        if modes.intersects(Modes::RECURSIVE)
            && let Some(clients) = self.recursive.get_mut(path)
        {
            clients.remove(&client);
            if clients.is_empty() {
                self.recursive.remove(path);
            }
        }

        let Some(clients) = self.by_path.get_mut(path) else { return };
        let Some(set) = clients.get_mut(&client) else { return };
        set.0 &= !modes.0;
        if *set != Modes::NONE {
            return;
        }

        // That was the connection's last watch on this path.
        clients.remove(&client);
        if clients.is_empty() {
            self.by_path.remove(path);
        }
        let watched = self.by_client.get_mut(&client).expect("both maps hold the same watches");
        watched.paths.remove(path);
        watched.bytes -= WATCH_BYTES + path.len();
        if watched.paths.is_empty() {
            self.by_client.remove(&client);
        }
        self.bytes -= WATCH_BYTES + path.len();
        self.watches -= 1;
    }

    pub(super) fn paths(&self, client: ClientId) -> impl Iterator<Item = Arc<str>> {
        self.by_client.get(&client).into_iter().flat_map(|watched| watched.paths.iter().cloned())
    }

    /// Returns the number and the memory of a connection's watches.
    pub(super) fn usage(&self, client: ClientId) -> (usize, usize) {
        self.by_client.get(&client).map_or((0, 0), |watched| (watched.paths.len(), watched.bytes))
    }

    /// Returns the connections to notify of an event, without duplicates. Removes the one-shot watches that fire.
    pub(super) fn fire(&mut self, kind: EventKind, path: &str) -> Vec<ClientId> {
        let fired = Modes::fired_by(kind);
        let watchers = self.by_path.get(path).into_iter().flatten();
        let mut clients: Vec<_> = watchers.filter(|(_, set)| set.intersects(fired)).map(|(id, _)| *id).collect();
        for &client in &clients {
            self.remove(client, path, Modes(fired.0 & Modes::ONE_SHOT.0));
        }

        if fired.intersects(Modes::RECURSIVE) && !self.recursive.is_empty() {
            // Each slash ends an ancestor's path. The root keeps its slash.
            let ancestors = path.match_indices('/').map(|(end, _)| &path[..end.max(1)]);
            clients.extend(ancestors.filter_map(|ancestor| self.recursive.get(ancestor)).flatten());
            clients.sort_unstable();
            clients.dedup();
        }
        clients
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_watches_fire_once_and_leave_nothing_behind() {
        let mut table = Table::default();
        table.add(1, "/", Modes::RECURSIVE);
        table.add(1, "/a/b", Modes::DATA);
        table.add(2, "/a/b", Modes::ONE_SHOT);
        table.add(3, "/a", Modes::PERSISTENT);
        assert_eq!(table.fire(EventKind::DataChanged, "/a/b"), [1, 2]);
        assert_eq!(table.fire(EventKind::DataChanged, "/a/b"), [1]);
        assert_eq!(table.fire(EventKind::Deleted, "/a/b"), [1, 2]);
        assert_eq!(table.fire(EventKind::ChildrenChanged, "/a"), [3]);
        table.remove(1, "/", Modes::ALL);
        table.remove(3, "/a", Modes::ALL);
        assert_eq!(format!("{table:?}"), format!("{:?}", Table::default()));
    }
}
