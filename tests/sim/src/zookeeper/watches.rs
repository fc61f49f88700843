//! Z4: a watch fires once per change that it covers, in order, and before any reply that shows the change.

use std::collections::BTreeMap;

use conclave_state::znode::{EventKind, Zxid};

use super::model::TreeModel;
use crate::invariants::{CheckResult, must};

/// The zxid of an event that `setWatches` fires.
const MISSED: Zxid = -1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchKind {
    Data,
    /// Set on a znode that does not exist.
    Existence,
    Children,
}

impl WatchKind {
    fn fires_on(self, event: i32) -> bool {
        event == EventKind::Deleted as i32 || (self == Self::Children) == (event == EventKind::ChildrenChanged as i32)
    }
}

/// The zxid, type and path of an event.
pub(super) type Event<'p> = (Zxid, i32, &'p str);

/// The watches that a client has set.
#[derive(Default)]
pub(super) struct Watches {
    /// For each, the zxid up to which no change fires it.
    one_shot: BTreeMap<(&'static str, WatchKind), Zxid>,
    /// For a recursive watch on the root: a zxid, and the number of later events that it has delivered.
    pub(super) recursive: Option<(Zxid, usize)>,
}

fn events_after(model: &TreeModel, zxid: Zxid) -> impl Iterator<Item = Event<'_>> {
    (zxid + 1..=model.zxid())
        .flat_map(|zxid| model.at(zxid).events.iter().map(move |(kind, path)| (zxid, *kind as i32, path.as_str())))
}

fn trigger<'m>(model: &'m TreeModel, (path, kind): (&str, WatchKind), since: Zxid) -> Option<Event<'m>> {
    events_after(model, since).find(|event| event.2 == path && kind.fires_on(event.1))
}

impl Watches {
    pub(super) fn add(&mut self, path: &'static str, kind: WatchKind, zxid: Zxid) {
        self.one_shot.insert((path, kind), zxid);
    }

    /// Returns the lists of a `setWatches` request.
    pub(super) fn paths(&self) -> [Vec<&'static str>; 3] {
        [WatchKind::Data, WatchKind::Existence, WatchKind::Children]
            .map(|wanted| self.one_shot.keys().filter(|(_, kind)| *kind == wanted).map(|(path, _)| *path).collect())
    }

    /// As in ZooKeeper, a client misses a znode that was created and deleted while it was disconnected.
    pub(super) fn restored(&mut self, model: &TreeModel, zxid: Zxid) {
        for ((path, kind), since) in &mut self.one_shot {
            if *kind == WatchKind::Existence && !model.at(zxid).nodes.contains_key(*path) {
                *since = zxid;
            }
        }
    }

    fn next_recursive<'m>(&self, model: &'m TreeModel) -> Option<Event<'m>> {
        let (since, delivered) = self.recursive?;
        events_after(model, since).filter(|event| event.1 != EventKind::ChildrenChanged as i32).nth(delivered)
    }

    pub(super) fn check_event(&mut self, model: &TreeModel, event: Event<'_>) -> CheckResult {
        let (zxid, event_type, path) = event;
        if let (expected, Some((_, delivered))) = (self.next_recursive(model), &mut self.recursive) {
            *delivered += 1;
            return must(expected == Some(event), || {
                format!("Z4: the recursive watch got {event:?}, not {expected:?}")
            });
        }
        let fires = |(watched, kind): &(&str, WatchKind), _: &mut Zxid| *watched == path && kind.fires_on(event_type);
        let causes: Vec<_> =
            self.one_shot.extract_if(.., fires).map(|(watch, since)| trigger(model, watch, since)).collect();
        // `setWatches` reports a deletion separately to the data watch and the child watch.
        let is_repeat = zxid == MISSED && event_type == EventKind::Deleted as i32;
        let is_caused = |cause: &Option<Event<'_>>| cause.is_some_and(|cause| cause == event || zxid == MISSED);
        must((is_repeat || !causes.is_empty()) && causes.iter().all(is_caused), || {
            format!("Z4: got the event {event:?}, but its watches expect {causes:?}")
        })
    }

    /// Checks that all events up to a reply's zxid have arrived.
    pub(super) fn check_reply(&mut self, model: &TreeModel, zxid: Zxid) -> CheckResult {
        let one_shot = self.one_shot.iter().filter_map(|(watch, since)| trigger(model, *watch, *since));
        let missing = one_shot.chain(self.next_recursive(model)).find(|event| event.0 <= zxid);
        self.one_shot.values_mut().for_each(|since| *since = zxid);
        self.recursive = self.recursive.map(|_| (zxid, 0));
        must(missing.is_none(), || format!("Z4: a reply at zxid {zxid} precedes the event {missing:?}"))
    }
}
