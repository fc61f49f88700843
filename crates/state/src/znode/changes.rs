//! The effects of ZooKeeper commands on watches and connections.
//!
//! Applying a command fills a [`Changes`]. The apply stage joins those of one batch of entries, and passes them to the
//! ZooKeeper front end, which fires watches and updates its connections. A *zxid* is the number of a change to the
//! tree.

use std::sync::Arc;

use super::{Acl, Attached, Order, SessionId, Version, Zxid, acl};

/// Limits the memory of `events` and, separately, that of `versions`. Even one command can exceed it: the end of a
/// session deletes all its ephemeral znodes, however many there are.
const MAX_LIST_BYTES: usize = 64 << 20;

/// The types of watch events, by their numbers on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum EventKind {
    Created = 1,
    Deleted = 2,
    DataChanged = 3,
    ChildrenChanged = 4,
}

/// A change that can fire watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub zxid: Zxid,
    pub kind: EventKind,
    pub path: String,
    /// The ACL of the znode at `path`. Only its readers may receive the event.
    pub acl: Arc<[Acl]>,
}

/// A change of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionChange {
    /// The session was opened or resumed.
    Attached(Attached),
    /// The session was closed or expired. Its ephemeral znodes were deleted at `zxid`.
    Ended { session: SessionId, zxid: Zxid },
}

/// The effects of consecutive commands, in log order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub events: Vec<Event>,
    /// Each changed znode after its change, so that the tree can be read at a zxid between two commands.
    pub versions: Vec<Version>,
    /// The writes that took a zxid, whether they succeeded or not. An `Order` identifies a write by its session and its
    /// position among the writes of its connection.
    pub writes: Vec<(Order, Zxid)>,
    pub sessions: Vec<SessionChange>,
    /// Events are missing, so clients must reconnect and set their watches again.
    pub incomplete: bool,
    /// The number of sessions that ended by expiry.
    pub expired: u64,
    /// A path whose soft quota was exceeded.
    pub over_quota: Option<String>,
    /// An estimate of the memory that `events` holds.
    pub event_bytes: usize,
    /// The same for `versions`, including those that did not fit.
    pub version_bytes: usize,
}

impl Changes {
    /// Adds the effects of later commands.
    pub fn append(&mut self, mut later: Self) {
        self.add_events(later.events);
        self.version_bytes += later.version_bytes;
        if self.has_all_versions() {
            self.versions.append(&mut later.versions);
        }
        self.writes.append(&mut later.writes);
        self.sessions.append(&mut later.sessions);
        self.incomplete |= later.incomplete;
        self.expired += later.expired;
        self.over_quota = later.over_quota.or(self.over_quota.take());
    }

    /// Without all versions, the tree can be read only before and after these changes.
    #[must_use]
    pub fn has_all_versions(&self) -> bool {
        self.version_bytes <= MAX_LIST_BYTES
    }

    pub(super) fn add_version(&mut self, version: Version) {
        self.version_bytes += version.bytes();
        if self.has_all_versions() {
            self.versions.push(version);
        }
    }

    pub(super) fn add_events(&mut self, mut events: Vec<Event>) {
        let size = |event: &Event| size_of::<Event>() + event.path.len() + acl::size(&event.acl);
        self.event_bytes += events.iter().map(size).sum::<usize>();
        if self.event_bytes > MAX_LIST_BYTES {
            self.incomplete = true;
        } else if self.events.is_empty() {
            self.events = events;
        } else {
            self.events.append(&mut events);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_remembers_missing_versions_and_keeps_its_events() {
        let mut command = Changes { version_bytes: MAX_LIST_BYTES, ..Changes::default() };
        command.add_version(Version { zxid: 1, path: "/a".to_owned(), node: None });
        command.add_events(vec![Event { zxid: 1, kind: EventKind::Deleted, path: "/a".to_owned(), acl: Arc::new([]) }]);

        let mut batch = Changes::default();
        batch.append(command);
        assert!(!batch.has_all_versions() && batch.versions.is_empty());
        assert!(!batch.incomplete && batch.events.len() == 1);
    }
}
