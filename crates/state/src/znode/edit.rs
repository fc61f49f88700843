//! Changes znodes in memory, and stores all changes or none.
//!
//! A parent keeps its children's names in one extra record, the *child list*. If that grows too large, the parent
//! becomes `unlisted`, and its children are found by a scan until the list is small enough to rebuild.
//!
//! A *zxid* is ZooKeeper's sequence number of a write.
//!
//! Each write to the tree opens an [`Edit`], which keeps an old and a new copy of every znode that it touches.
//! [`Edit::commit`] compares the copies, and updates the records, the indexes and the tree's totals (its [`Summary`]).
//! A failed write calls [`Edit::roll_back`] before it commits, and so stores only the summary.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_storage::engine::Batch;

use super::{
    Changes, Event, EventKind, Node, NodeKind, Summary, Version, Zxid, child_list,
    node::StoredNode,
    quota::{self, Usage},
    split_path, table,
};

/// Larger data has its own record, so that listing or changing a znode's children does not touch it.
const MAX_INLINE_BYTES: usize = 512;
/// The feature level from which a parent's count of created children no longer wraps to a negative number.
const SEQUENCE_STOP_LEVEL: u32 = 5;

/// Uncommitted changes to the tree. The caller checks that each one is permitted and keeps the tree connected.
pub(super) struct Edit<'b> {
    batch: &'b mut Batch,
    /// The totals exclude this edit until it commits.
    pub(super) summary: Summary,
    /// The zxid of the changes.
    pub(super) zxid: Zxid,
    /// By path. A slot is large, and is boxed because an insertion into a B-tree node moves the values after it.
    slots: BTreeMap<String, Box<Slot>>,
    events: Vec<Event>,
}

/// The znode at a path that the edit has read, before and after the edit. `None` if it does not exist.
struct Slot {
    before: Option<Node>,
    after: Option<Node>,
    /// The child list, if it has changed.
    list: Option<Vec<u8>>,
}

impl<'b> Edit<'b> {
    /// Begins changes at the next zxid. Several edits can share it, so the caller advances `summary.zxid`.
    pub(super) fn begin(batch: &'b mut Batch) -> Self {
        let summary = Summary::read(batch);
        Self { batch, summary, zxid: summary.zxid + 1, slots: BTreeMap::new(), events: Vec::new() }
    }

    /// Begins further changes at the tree's last zxid.
    pub(super) fn begin_at_last_zxid(batch: &'b mut Batch) -> Self {
        let edit = Self::begin(batch);
        Self { zxid: edit.summary.zxid, ..edit }
    }

    /// Returns the cluster's feature level.
    pub(super) fn level(&self) -> u32 {
        crate::version::cluster(&*self.batch).level
    }

    fn slot(&mut self, path: &str) -> &mut Slot {
        if !self.slots.contains_key(path) {
            let before = table::node(self.batch, path);
            self.slots.insert(path.to_owned(), Box::new(Slot { after: before.clone(), before, list: None }));
        }
        self.slots.get_mut(path).expect("the slot exists")
    }

    pub(super) fn node(&mut self, path: &str) -> Option<&mut Node> {
        self.slot(path).after.as_mut()
    }

    /// Returns a znode that must exist, such as the parent of another. If it is missing, the store is corrupt and the
    /// process stops.
    pub(super) fn existing(&mut self, path: &str) -> &mut Node {
        self.node(path).unwrap_or_else(|| table::corrupt(path.as_bytes()))
    }

    pub(super) fn data(&mut self, path: &str) -> Option<Bytes> {
        let node = self.node(path)?.clone();
        table::data(self.batch, path, &node)
    }

    /// Records a watch event for an existing znode.
    pub(super) fn notify(&mut self, kind: EventKind, path: &str) {
        let acl = Arc::clone(&self.existing(path).acl);
        self.events.push(Event { zxid: self.zxid, kind, path: path.to_owned(), acl });
    }

    /// Adds a znode without events, quota accounting or a change to its parent's Stat, apart from the child count.
    pub(super) fn insert_silently(&mut self, path: &str, node: Node) {
        self.slot(path).after = Some(node);
        // The root has no parent.
        let Some((parent, name)) = split_path(path).filter(|(_, name)| !name.is_empty()) else { return };
        let fields = &mut self.existing(parent).fields;
        fields.children += 1;
        fields.list_bytes += child_list::entry_bytes(name.as_bytes()) as u64;
        fields.unlisted |= fields.list_bytes > child_list::MAX_BYTES;
        if !fields.unlisted {
            child_list::insert(self.child_list_mut(parent), name.as_bytes());
        }
    }

    pub(super) fn create(&mut self, path: &str, node: Node) {
        let usage = Usage::of(&node);
        let zxid = self.zxid;
        self.insert_silently(path, node);

        let (parent, _) = split_path(path).expect("the path is valid");
        let created = self.existing(parent).fields.children_created;
        let wraps = created == i64::from(i32::MAX) && self.level() < SEQUENCE_STOP_LEVEL;
        let fields = &mut self.existing(parent).fields;
        fields.children_created = if wraps { i64::from(i32::MIN) } else { created + 1 };
        fields.pzxid = zxid;

        quota::account(self, path, usage);
        self.notify(EventKind::Created, path);
        self.notify(EventKind::ChildrenChanged, parent);
    }

    /// Deletes a znode that exists and has no children.
    pub(super) fn delete(&mut self, path: &str) {
        let (parent, name) = split_path(path).expect("the path is valid");
        self.notify(EventKind::Deleted, path);
        self.notify(EventKind::ChildrenChanged, parent);

        let Usage { count, bytes } = Usage::of(self.existing(path));
        let zxid = self.zxid;
        let slot = self.slot(path);
        slot.after = None;
        // If this edit creates the znode again, it must not inherit the child list that is still stored.
        slot.list = Some(Vec::new());

        let fields = &mut self.existing(parent).fields;
        fields.children -= 1;
        fields.list_bytes -= child_list::entry_bytes(name.as_bytes()) as u64;
        fields.pzxid = zxid;
        if !fields.unlisted {
            child_list::remove(self.child_list_mut(parent), name.as_bytes());
        }
        quota::account(self, path, Usage { count: -count, bytes: -bytes });
    }

    /// Returns this edit's copy of the child list, which is read from the store on first use.
    fn child_list_mut(&mut self, path: &str) -> &mut Vec<u8> {
        let slot = self.slots.get_mut(path).expect("the znode was read");
        let is_stored = slot.before.as_ref().is_some_and(child_list::is_stored);
        let read = || if is_stored { table::get_part(self.batch, table::CHILD_LISTS, path).into() } else { Vec::new() };
        slot.list.get_or_insert_with(read)
    }

    /// Discards the changes to znodes.
    pub(super) fn roll_back(&mut self) {
        self.slots.clear();
        self.events.clear();
    }

    /// Stores the changed znodes and the summary. Adds the watch events, and the new state of each changed znode (its
    /// [`Version`]), to `changes`.
    pub(super) fn commit(self, changes: &mut Changes) {
        let Self { batch, mut summary, slots, events, zxid } = self;
        // Reverse path order stores children before their parent, because rebuilding a child list reads the children.
        for (path, slot) in slots.into_iter().rev().filter(|(_, slot)| slot.before != slot.after) {
            slot.update_totals(&mut summary, &path);
            slot.update_index(batch, &path);
            // Copy the znode before `store` moves large data out of it. A read of this version needs that data even if
            // a later write replaces the data record.
            let node = slot.after.clone();
            slot.store(batch, &path);
            changes.add_version(Version { zxid, path, node });
        }
        summary.write(batch);
        changes.add_events(events);
    }
}

impl Slot {
    /// Adds the new znode's share of each total, and subtracts the old one's.
    fn update_totals(&self, summary: &mut Summary, path: &str) {
        let has_owning_session = |node: &Node| node.fields.owner != 0;
        let defines_quota = quota::is_limits_node(path);
        if let Some(new) = &self.after {
            summary.nodes += 1;
            summary.ephemerals += u64::from(has_owning_session(new));
            summary.bytes += path.len() as u64 + new.data_bytes();
            summary.quotas += u64::from(defines_quota);
        }
        if let Some(old) = &self.before {
            summary.nodes -= 1;
            summary.ephemerals -= u64::from(has_owning_session(old));
            summary.bytes -= path.len() as u64 + old.data_bytes();
            summary.quotas -= u64::from(defines_quota);
        }
    }

    /// Updates the two indexes, of which a znode is in at most one. `EPHEMERALS` lists ephemeral znodes by session.
    /// `REAPABLE` lists childless containers and TTL znodes by the time at which the cluster may delete them.
    fn update_index(&self, batch: &mut Batch, path: &str) {
        let key = |node: &Node| match node.kind() {
            NodeKind::Ephemeral(session) => Some(table::numbered_key(table::EPHEMERALS, session, path)),
            _ => node.reap_after_ms().map(|time_ms| table::numbered_key(table::REAPABLE, time_ms, path)),
        };
        let old = self.before.as_ref().and_then(key);
        let new = self.after.as_ref().and_then(key);
        if old != new {
            if let Some(key) = &old {
                table::delete(batch, key);
            }
            if let Some(key) = &new {
                table::put(batch, key, &());
            }
        }
    }

    /// Writes or deletes the znode's records: its large data, its child list, and last the main record.
    fn store(mut self, batch: &mut Batch, path: &str) {
        if let Some(node) = &mut self.after {
            // Data that this edit has set is in `inline` whatever its size, with `external_bytes` at 0. Large data that
            // it has not changed is not in `inline`, so that record is not written again.
            if let Some(data) = node.fields.inline.take_if(|data| data.len() > MAX_INLINE_BYTES) {
                node.fields.external_bytes = data.len() as u64;
                table::put(batch, &table::path_key(table::DATA, path), &data);
            }
            if node.fields.unlisted && node.fields.list_bytes <= child_list::REBUILD_BYTES {
                node.fields.unlisted = false;
                self.list = Some(child_list::build(batch, path, node));
            }
            if let Some(list) = &self.list
                && child_list::is_stored(node)
            {
                table::put(batch, &table::path_key(table::CHILD_LISTS, path), list);
            }
        }

        // Delete the separate records that the znode no longer has.
        let before = self.before.as_ref();
        let after = self.after.as_ref();
        let has_data_record = |node: &Node| node.fields.external_bytes > 0;
        if before.is_some_and(has_data_record) && !after.is_some_and(has_data_record) {
            table::delete(batch, &table::path_key(table::DATA, path));
        }
        if before.is_some_and(child_list::is_stored) && !after.is_some_and(child_list::is_stored) {
            table::delete(batch, &table::path_key(table::CHILD_LISTS, path));
        }

        match self.after {
            Some(node) => table::put(batch, &table::node_key(path), &StoredNode::from(node)),
            None => table::delete(batch, &table::node_key(path)),
        }
    }
}
