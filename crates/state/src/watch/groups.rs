//! Groups watchers with identical requests, so that they share one match and one encoding.
//!
//! A group counts all its watchers, but lists only the *synced* ones: those that are up to date, and so receive each
//! change as it is published.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    Outbox, StreamId,
    encode::Shape,
    interval::{Interval, IntervalMap},
};
use crate::mvcc::{Change, KeyRange, Kind, Needs};

/// A group's slab index, reused after the group is removed.
pub(super) type GroupId = usize;

/// Capacity of `matched_changes` that a group retains. A revision rarely changes more keys in one range, and there may
/// be 100,000 groups.
const RETAINED_MATCHES: usize = 16;

/// The request shared by all watchers of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WatchOptions {
    pub(super) ranges: Vec<KeyRange>,
    pub(super) no_put: bool,
    pub(super) no_delete: bool,
    /// The options that decide how an event is encoded, such as `prev_kv`.
    pub(super) shape: Shape,
}

impl WatchOptions {
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    /// What the events carry.
    pub(super) fn needs(&self) -> Needs {
        match self.shape {
            Shape { keys_only: true, .. } => Needs::Metadata,
            Shape { prev_kv: false, .. } => Needs::Value,
            Shape { prev_kv: true, .. } => Needs::BothValues,
        }
    }

    pub(super) fn wants(&self, kind: Kind) -> bool {
        match kind {
            Kind::Put => !self.no_put,
            Kind::Delete => !self.no_delete,
        }
    }
}

/// A synced watcher in its group.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupMember {
    pub(super) watch_id: i64,
    /// An event was sent since the stream's last progress tick, so no notification is needed.
    pub(super) had_events: bool,
}

/// The synced watchers of one stream in one group. `ids` is sorted by watch ID.
#[derive(Debug)]
pub(super) struct StreamMembers {
    pub(super) outbox: Arc<Outbox>,
    pub(super) ids: Vec<GroupMember>,
}

#[derive(Debug)]
pub(super) struct Group {
    pub(super) options: WatchOptions,
    /// Identifies the group in the indexes of `wide`, which can outlive it. Unlike a `GroupId`, it is never reused.
    pub(super) serial: u64,
    /// Watchers in any state. The group is removed at zero.
    watchers: usize,
    pub(super) synced: BTreeMap<StreamId, StreamMembers>,
    /// The indexes of the changes that concern this group. [`Groups::match_all`] fills it, the caller builds responses
    /// from it, and [`Groups::clear_matches`] empties it again. It is a field only to reuse the allocation.
    pub(super) matched_changes: Vec<u32>,
}

impl Group {
    /// Returns this group's part of `changes`, which must be in the order given to [`Groups::match_all`].
    pub(super) fn matched_in<'a, T>(&self, changes: &'a [T]) -> impl Iterator<Item = &'a T> {
        self.matched_changes.iter().map(move |index| &changes[*index as usize])
    }
}

/// All groups, indexed by their watched keys.
///
/// The hash map is never iterated, so its order cannot affect results.
#[derive(Debug, Default)]
pub(super) struct Groups {
    slab: Vec<Option<Group>>,
    free: Vec<GroupId>,
    /// The groups that watch a single key. All other ranges are in `ranges`.
    keys: HashMap<Bytes, Vec<GroupId>>,
    ranges: IntervalMap<Vec<GroupId>>,
    /// Synced watchers in all groups.
    synced: usize,
    last_serial: u64,
}

impl Groups {
    /// Adds a watcher to the group for `options`, creating the group if needed.
    pub(super) fn join(&mut self, options: WatchOptions) -> GroupId {
        // A group is indexed under each of its ranges, so any one of them finds an equal group.
        let first = options.ranges.first().expect("a watcher has at least one range");
        let candidates = match self.groups_at(first) {
            Some(ids) => ids.clone(),
            None => Vec::new(),
        };
        for id in candidates {
            if self.group(id).options == options {
                self.group_mut(id).watchers += 1;
                return id;
            }
        }

        let ranges = options.ranges.clone();
        self.last_serial += 1;
        let group = Group {
            options,
            serial: self.last_serial,
            watchers: 1,
            synced: BTreeMap::new(),
            matched_changes: Vec::new(),
        };
        let id = match self.free.pop() {
            Some(id) => {
                self.slab[id] = Some(group);
                id
            }
            None => {
                self.slab.push(Some(group));
                self.slab.len() - 1
            }
        };
        for range in ranges {
            self.add_to_index(range, id);
        }
        id
    }

    fn add_to_index(&mut self, range: KeyRange, id: GroupId) {
        if let Some(ids) = self.groups_at(&range) {
            // A watcher may name a range twice.
            if ids.last() != Some(&id) {
                ids.push(id);
            }
            return;
        }
        match IndexEntry::of(range) {
            IndexEntry::Key(key) => {
                self.keys.insert(key, vec![id]);
            }
            IndexEntry::Range(interval) => self.ranges.insert(interval, vec![id]),
        }
    }

    fn remove_from_index(&mut self, range: KeyRange, id: GroupId) {
        let Some(ids) = self.groups_at(&range) else { return };
        ids.retain(|other| *other != id);
        if ids.is_empty() {
            match IndexEntry::of(range) {
                IndexEntry::Key(key) => drop(self.keys.remove(&key)),
                IndexEntry::Range(interval) => drop(self.ranges.remove(&interval)),
            }
        }
    }

    /// Removes a watcher from its group. It must not be synced.
    pub(super) fn leave(&mut self, id: GroupId) {
        let group = self.group_mut(id);
        group.watchers -= 1;
        if group.watchers > 0 {
            return;
        }

        assert!(group.synced.is_empty(), "a synced watcher must be unsynced before it leaves");
        let ranges = std::mem::take(&mut group.options.ranges);
        self.slab[id] = None;
        self.free.push(id);
        for range in ranges {
            self.remove_from_index(range, id);
        }
    }

    /// Starts delivering published changes to the watcher.
    pub(super) fn sync(&mut self, id: GroupId, stream: StreamId, outbox: &Arc<Outbox>, member: GroupMember) {
        let members = self.group_mut(id).synced.entry(stream);
        let ids = &mut members.or_insert_with(|| StreamMembers { outbox: outbox.clone(), ids: Vec::new() }).ids;
        let at = ids.binary_search_by_key(&member.watch_id, |member| member.watch_id);
        ids.insert(at.expect_err("a watcher is synced once"), member);
        self.synced += 1;
    }

    /// Stops delivering published changes to the watcher.
    pub(super) fn unsync(&mut self, id: GroupId, stream: StreamId, watch_id: i64) -> GroupMember {
        let synced = &mut self.slab[id].as_mut().expect("a watcher's group exists").synced;
        let ids = &mut synced.get_mut(&stream).expect("a synced watcher is in its group").ids;
        let at = ids.binary_search_by_key(&watch_id, |member| member.watch_id);
        let member = ids.remove(at.expect("a synced watcher is in its group"));
        if ids.is_empty() {
            synced.remove(&stream);
        }
        self.synced -= 1;
        member
    }

    /// Returns a synced watcher's entry, for access to its `had_events` flag.
    pub(super) fn member_mut(&mut self, id: GroupId, stream: StreamId, watch_id: i64) -> &mut GroupMember {
        let members = self.group_mut(id).synced.get_mut(&stream).expect("a synced watcher is in its group");
        let at = members.ids.binary_search_by_key(&watch_id, |member| member.watch_id);
        &mut members.ids[at.expect("a synced watcher is in its group")]
    }

    /// Unsyncs and returns the stream's watchers in this group, from index `from` of [`StreamMembers::ids`] on.
    pub(super) fn unsync_rest(&mut self, id: GroupId, stream: StreamId, from: usize) -> Vec<GroupMember> {
        let synced = &mut self.slab[id].as_mut().expect("the group was just found").synced;
        let members = synced.get_mut(&stream).expect("the stream was just found");
        let rest = members.ids.split_off(from);
        if members.ids.is_empty() {
            synced.remove(&stream);
        }
        self.synced -= rest.len();
        rest
    }

    /// Unsyncs and returns the synced watchers of all groups.
    pub(super) fn unsync_all(&mut self) -> Vec<(StreamId, GroupMember)> {
        let mut all = Vec::with_capacity(self.synced);
        for group in self.slab.iter_mut().flatten() {
            for (stream, members) in std::mem::take(&mut group.synced) {
                all.extend(members.ids.into_iter().map(|member| (stream, member)));
            }
        }
        self.synced = 0;
        all
    }

    /// Synced watchers in all groups.
    pub(super) fn synced(&self) -> usize {
        self.synced
    }

    /// Fills the `matched_changes` of each group that `is_affected` accepts, and lists the groups with a match in
    /// `matched_groups`. The caller must pass that list to [`Self::clear_matches`] afterwards.
    pub(super) fn match_all<'a>(
        &mut self,
        changes: impl Iterator<Item = &'a Change>,
        is_affected: impl Fn(GroupId, &Group) -> bool,
        matched_groups: &mut Vec<GroupId>,
    ) {
        let Self { slab, keys, ranges, .. } = self;
        for (position, change) in changes.enumerate() {
            let mut record_match = |ids: &Vec<GroupId>| {
                for &id in ids {
                    let group = slab[id].as_mut().expect("a listed group exists");
                    if !group.options.wants(change.kind) || !is_affected(id, group) {
                        continue;
                    }
                    if group.matched_changes.is_empty() {
                        matched_groups.push(id);
                    }
                    let position = u32::try_from(position).expect("a chunk holds fewer than 2^32 changes");
                    // A change may match several of the group's ranges.
                    if group.matched_changes.last() != Some(&position) {
                        group.matched_changes.push(position);
                    }
                }
            };

            if let Some(ids) = keys.get(change.kv.key.as_ref()) {
                record_match(ids);
            }
            ranges.for_each_containing(&change.kv.key, &mut record_match);
        }
    }

    /// Returns how much of a change to `key` must be read to serve every group that watches the key: nothing, the
    /// metadata, or values too. Considers only groups that `is_affected` accepts.
    pub(super) fn needs(&self, key: &[u8], is_affected: impl Fn(GroupId, &Group) -> bool) -> Needs {
        let mut needs = Needs::Nothing;
        let mut add = |ids: &Vec<GroupId>| {
            for &id in ids {
                let group = self.group(id);
                if group.options.needs() > needs && is_affected(id, group) {
                    needs = group.options.needs();
                }
            }
        };
        if let Some(ids) = self.keys.get(key) {
            add(ids);
        }
        self.ranges.for_each_containing(key, &mut add);
        needs
    }

    /// Forgets the results of [`Self::match_all`], and frees large buffers.
    pub(super) fn clear_matches(&mut self, matched_groups: &mut Vec<GroupId>) {
        for id in matched_groups.drain(..) {
            let matched_changes = &mut self.group_mut(id).matched_changes;
            if matched_changes.capacity() > RETAINED_MATCHES {
                *matched_changes = Vec::new()
            } else {
                matched_changes.clear()
            }
        }
    }

    pub(super) fn group(&self, id: GroupId) -> &Group {
        self.slab[id].as_ref().expect("the requested group exists")
    }

    pub(super) fn group_mut(&mut self, id: GroupId) -> &mut Group {
        self.slab[id].as_mut().expect("the requested group exists")
    }

    /// Returns the groups that watch exactly this range.
    fn groups_at(&mut self, range: &KeyRange) -> Option<&mut Vec<GroupId>> {
        match IndexEntry::of(range.clone()) {
            IndexEntry::Key(key) => self.keys.get_mut(&key),
            IndexEntry::Range(interval) => self.ranges.get_mut(&interval),
        }
    }
}

/// The index entry for a key or range.
enum IndexEntry {
    Key(Bytes),
    Range(Interval),
}

impl IndexEntry {
    fn of(range: KeyRange) -> Self {
        match range {
            KeyRange::One(key) => Self::Key(key),
            KeyRange::Between { from, to } => Self::Range(Interval { from, to: Some(to) }),
            KeyRange::From(from) => Self::Range(Interval { from, to: None }),
        }
    }
}
