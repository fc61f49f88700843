//! Delivers published changes to synced watchers immediately.
//!
//! The *hub* owns all watchers of a member. A watcher is *synced* if it has been sent all events up to the hub's
//! revision, *lagging* if it must first catch up from history, and *future* if its start revision does not exist yet.
//! Watchers with identical requests form a *group*.
//!
//! The hub calls [`Hub::publish`] for each applied revision. That matches the changes against the groups, encodes one
//! response per group, and offers it to the *outbox* (the send queue) of each watcher's stream. If apply did not keep a
//! revision's changes in memory, the hub calls [`Hub::skip_to`] instead.

use std::sync::Arc;

use conclave_storage::types::Revision;

use super::{
    StreamId,
    encode::Shape,
    groups::{GroupId, GroupMember},
    hub::Hub,
    response::Response,
    stream::Watcher,
};
use crate::mvcc::Change;

impl Hub {
    /// Delivers the next revision's changes, whose size is `bytes`. Also keeps them in the *ring*, the buffer of recent
    /// changes from which a watcher that lags only a little catches up.
    pub(super) fn publish(&mut self, revision: Revision, changes: Arc<[Change]>, bytes: usize) {
        if revision != self.revision.next() {
            // Either the hub already has this revision, or earlier ones are missing.
            return self.skip_to(revision);
        }
        self.revision = revision;
        while let Some((start, stream, watch_id)) = self.take_started() {
            assert_eq!(start, revision, "an earlier start would have been taken with its own revision");
            self.start_synced(stream, watch_id);
        }

        if self.groups.synced() > 0 {
            self.deliver(&changes);
        }
        self.ring.push(revision, changes, bytes);
    }

    /// Advances to `to` without its changes, so synced watchers must read them from the store. Does nothing if the hub
    /// has already reached `to`.
    pub(super) fn skip_to(&mut self, to: Revision) {
        if to <= self.revision {
            return;
        }
        let next = self.revision.next();
        self.revision = to;
        self.ring.clear();

        for (stream, member) in self.groups.unsync_all() {
            let group = self.group_of(stream, member.watch_id);
            self.mark_lagging(stream, group, next, member);
        }
        while let Some((start, stream, watch_id)) = self.take_started() {
            let group = self.group_of(stream, watch_id);
            self.mark_lagging(stream, group, start, GroupMember { watch_id, had_events: false });
        }
    }

    /// Removes a future watcher whose start revision has been reached. Returns that revision, its stream and its ID.
    fn take_started(&mut self) -> Option<(Revision, StreamId, i64)> {
        let first = self.future.first().filter(|(start, ..)| *start <= self.revision)?;
        let (start, stream, watch_id) = *first;
        self.future.pop_first();
        self.streams.get_mut(&stream).expect("a watcher's stream is open").future -= 1;
        Some((start, stream, watch_id))
    }

    fn start_synced(&mut self, id: StreamId, watch_id: i64) {
        let group = self.group_of(id, watch_id);
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        stream.watchers.insert(watch_id, Watcher::Synced { group });
        self.groups.sync(group, id, &stream.outbox, GroupMember { watch_id, had_events: false });
    }

    fn group_of(&self, stream: StreamId, watch_id: i64) -> GroupId {
        match self.streams.get(&stream).and_then(|stream| stream.watchers.get(&watch_id)) {
            Some(Watcher::Synced { group } | Watcher::Lagging { group, .. } | Watcher::Future { group, .. }) => *group,
            other => panic!("a listed watcher has a group, this is {other:?}"),
        }
    }

    /// Delivers the current revision's changes to all matching synced watchers.
    fn deliver(&mut self, changes: &[Change]) {
        let mut matched_groups = std::mem::take(&mut self.matched_groups);
        self.groups.match_all(changes.iter(), |_, group| !group.synced.is_empty(), &mut matched_groups);

        // Groups that match all changes of the revision get the same events. That is common, because most revisions
        // have one change. If they also have the same encoding options (`Shape`), they share one response.
        let mut shared_responses: Vec<(Shape, Response)> = Vec::new();
        for &id in &matched_groups {
            let group = self.groups.group(id);
            let shape = group.options.shape;
            let matches_all = group.matched_changes.len() == changes.len();
            if matches_all && let Some((_, response)) = shared_responses.iter().find(|(other, _)| *other == shape) {
                self.deliver_to_group(id, response);
                continue;
            }

            let events: Vec<&Change> = group.matched_in(changes).collect();
            let response = self.response(&events, &group.options);
            self.deliver_to_group(id, &response);
            if matches_all {
                shared_responses.push((shape, response));
            }
        }

        self.groups.clear_matches(&mut matched_groups);
        self.matched_groups = matched_groups;
    }

    /// Offers the response to the group's synced watchers. Those whose outbox is full start to lag.
    fn deliver_to_group(&mut self, id: GroupId, response: &Response) {
        let mut full_streams = Vec::new();
        let mut served = 0;
        for (stream, members) in &mut self.groups.group_mut(id).synced {
            let ids = members.ids.iter().map(|member| member.watch_id);
            let offered = members.outbox.offer_events(ids, response);
            if offered.needs_wake {
                self.pending_wakes.push(members.outbox.clone());
            }
            // The outbox had room for the first `offered.served` watchers. They can skip their next progress report.
            for member in &mut members.ids[..offered.served] {
                member.had_events = true;
            }
            served += offered.served;
            if offered.served < members.ids.len() {
                full_streams.push((*stream, offered.served));
            }
        }
        self.stats.add_events(served * response.events);

        // Pause each full stream until it has drained. Its watchers that got nothing read this revision from history.
        for (stream, first_unserved) in full_streams {
            self.hold(stream);
            for member in self.groups.unsync_rest(id, stream, first_unserved) {
                self.mark_lagging(stream, id, self.revision, member);
            }
        }
    }
}
