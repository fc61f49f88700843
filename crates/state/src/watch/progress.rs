//! Progress notifications: empty responses that confirm delivery of all events up to a revision.
//!
//! A watcher is *synced* if it gets each revision as it is published, and *lagging* while it catches up from history.
//! A *frame* is an encoded response, and a *tick* is the moment at which a stream's periodic notifications are due.
//!
//! A stream's frames are sent in creation order, and a synced watcher's events are queued up to the hub's revision. A
//! progress frame therefore cannot overtake an event that it covers.

use super::{
    Frame, StreamId,
    hub::Hub,
    interval::scatter,
    stream::{Stream, Watcher},
};

/// etcd's `minWatchProgressInterval`.
const MIN_INTERVAL_MS: u64 = 100;

/// Maximum due streams handled per step.
const TICKS_PER_STEP: usize = 256;

/// The watch ID of a response that applies to all watchers of a stream.
const ALL_WATCHERS: i64 = -1;

/// Returns the interval plus up to 10% jitter, so that streams opened together are not due together. The jitter derives
/// from the stream ID, because the core has no randomness.
pub(super) fn period_ms(interval_ms: u64, stream: StreamId) -> u64 {
    let interval_ms = interval_ms.max(MIN_INTERVAL_MS);
    interval_ms + scatter(stream.0) % (interval_ms / 10)
}

impl Hub {
    /// Handles a progress request. As in etcd, it is dropped unless all the stream's watchers are synced; clients
    /// retry.
    pub(super) fn progress_all(&mut self, id: StreamId) {
        if !self.streams.get(&id).is_some_and(Stream::all_synced) {
            return;
        }
        self.respond(id, Frame::new(ALL_WATCHERS, self.encoder.progress(self.revision)));
    }

    /// Sends progress to synced watchers that requested it and had no events since the last tick. Returns true if more
    /// streams may be due.
    pub(super) fn tick(&mut self, now_ms: u64) -> bool {
        for _ in 0..TICKS_PER_STEP {
            let Some((due_ms, id)) = self.ticks.first().filter(|(due_ms, _)| *due_ms <= now_ms).copied() else {
                return false;
            };
            self.ticks.remove(&(due_ms, id));
            let stream = self.streams.get_mut(&id).expect("a closed stream is not due");
            stream.due_ms = now_ms + stream.period_ms;
            self.ticks.insert((stream.due_ms, id));
            self.tick_stream(id);
        }
        true
    }

    fn tick_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let mut quiet = Vec::new();
        for watch_id in &stream.notify {
            match stream.watchers.get_mut(watch_id) {
                Some(Watcher::Synced { group }) => {
                    let member = self.groups.member_mut(*group, id, *watch_id);
                    if !member.had_events {
                        quiet.push(*watch_id);
                    }
                    member.had_events = false;
                }
                Some(Watcher::Lagging { had_events, .. }) => *had_events = false,
                Some(Watcher::Future { .. } | Watcher::Ended) | None => {}
            }
        }

        let body = self.encoder.progress(self.revision);
        for watch_id in quiet {
            // If the stream's queue of frames is full, its remaining watchers wait for the next tick.
            if !self.streams.get(&id).is_some_and(Stream::is_free) {
                return;
            }
            self.respond(id, Frame::new(watch_id, body.clone()));
        }
    }
}
