//! Lists the hub's watchers, for load reports.

use bytes::Bytes;

use super::{Hub, StreamId, stream::Watcher};
use crate::mvcc::KeyRange;

#[derive(Clone, Debug)]
pub struct WatcherInfo {
    pub stream: StreamId,
    /// The start of its first range.
    pub key: Bytes,
    pub lagging: bool,
}

impl Hub {
    pub(super) fn census(&self) -> Vec<WatcherInfo> {
        let describe = |stream: StreamId, watcher: &Watcher| {
            let (group, lagging) = match *watcher {
                Watcher::Synced { group } | Watcher::Future { group, .. } => (group, false),
                Watcher::Lagging { group, .. } => (group, true),
                Watcher::Ended => return None,
            };
            let (KeyRange::One(key) | KeyRange::From(key) | KeyRange::Between { from: key, .. }) =
                self.groups.group(group).options.ranges.first()?;
            Some(WatcherInfo { stream, key: key.clone(), lagging })
        };
        let streams = self.streams.iter();
        streams
            .flat_map(|(id, stream)| stream.watchers.values().filter_map(move |watcher| describe(*id, watcher)))
            .collect()
    }
}
