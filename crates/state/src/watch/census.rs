//! Lists the hub's watchers, for load reports.

use bytes::Bytes;

use super::{Hub, StreamId, stream::Watcher};
use crate::mvcc::KeyRange;

#[derive(Clone, Debug)]
pub struct WatcherInfo {
    pub stream: StreamId,
    /// The start of its first range.
    pub key: Bytes,
    /// The watcher is behind the latest revision, and is catching up from history.
    pub lagging: bool,
}

impl Hub {
    pub(super) fn census(&self) -> Vec<WatcherInfo> {
        let mut watchers = Vec::new();
        for (id, stream) in &self.streams {
            watchers.extend(stream.watchers.values().filter_map(|watcher| self.describe_watcher(*id, watcher)));
        }
        watchers
    }

    /// Returns `None` for a watcher that has ended.
    fn describe_watcher(&self, stream: StreamId, watcher: &Watcher) -> Option<WatcherInfo> {
        let group = match *watcher {
            Watcher::Synced { group } | Watcher::Future { group, .. } | Watcher::Lagging { group, .. } => group,
            Watcher::Ended => return None,
        };

        // Watchers with identical requests form a group, which holds their ranges.
        let first_range = self.groups.group(group).options.ranges.first()?;
        let (KeyRange::One(key) | KeyRange::From(key) | KeyRange::Between { from: key, .. }) = first_range;
        Some(WatcherInfo { stream, key: key.clone(), lagging: matches!(watcher, Watcher::Lagging { .. }) })
    }
}
