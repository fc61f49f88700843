//! Cancels the watchers that a stream's user may no longer read.

use bytes::Bytes;

use super::{Frame, StreamId, hub::Hub, stream::Watcher};
use crate::auth::PermittedRanges;

impl Frame {
    /// Follows the cancellations of an [`Input::Restrict`](super::Input::Restrict). It is not meant for the client.
    fn end_of_restriction() -> Self {
        Self::new(0, Bytes::new())
    }

    /// Every real response has a header, so only this frame is empty.
    #[must_use]
    pub fn is_end_of_restriction(&self) -> bool {
        self.body.is_empty()
    }
}

impl Hub {
    pub(super) fn restrict(&mut self, id: StreamId, readable: &PermittedRanges, reason: &str) {
        let Some(stream) = self.streams.get(&id) else { return };
        let is_forbidden = |watcher: &Watcher| match *watcher {
            Watcher::Synced { group } | Watcher::Lagging { group, .. } | Watcher::Future { group, .. } => {
                !self.groups.group(group).options.ranges.iter().all(|range| readable.cover_range(range))
            }
            Watcher::Ended => false,
        };
        // Highest first, so that no removal shifts the rest of a group's list.
        let forbidden = stream.watchers.iter().rev().filter(|(_, watcher)| is_forbidden(watcher));
        let forbidden: Vec<i64> = forbidden.map(|(watch_id, _)| *watch_id).collect();

        // The limit on watchers bounds these responses. That on held responses would end the permitted watchers too.
        let canceled = self.encoder.withdrawn(self.revision, reason);
        for watch_id in forbidden {
            self.remove(id, watch_id);
            self.queue_response(id, Frame::new(watch_id, canceled.clone()));
        }
        self.queue_response(id, Frame::end_of_restriction());
    }
}
