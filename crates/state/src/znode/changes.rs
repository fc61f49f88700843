//! The effects of ZooKeeper commands on watches and connections.

use std::sync::Arc;

use super::{Acl, Attached, Order, SessionId, Version, Zxid, acl};

/// The memory that events may hold, and versions too. A session can own more ephemeral znodes than fit.
const MAX_EVENT_BYTES: usize = 64 << 20;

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
    pub versions: Vec<Version>,
    /// The writes that took a zxid, whether they succeeded or not.
    pub writes: Vec<(Order, Zxid)>,
    pub sessions: Vec<SessionChange>,
    /// Events or versions are missing, so clients must reconnect and set their watches again.
    pub incomplete: bool,
    /// The number of sessions that ended by expiry.
    pub expired: u64,
    /// A path whose soft quota was exceeded.
    pub over_quota: Option<String>,
    /// An estimate of the memory that `events` holds.
    pub event_bytes: usize,
    pub version_bytes: usize,
}

impl Changes {
    /// Adds the effects of later commands.
    pub fn append(&mut self, mut later: Self) {
        self.add_events(later.events);
        later.versions.into_iter().for_each(|version| self.add_version(version));
        self.writes.append(&mut later.writes);
        self.sessions.append(&mut later.sessions);
        self.incomplete |= later.incomplete;
        self.expired += later.expired;
        self.over_quota = later.over_quota.or(self.over_quota.take());
    }

    pub(super) fn add_version(&mut self, version: Version) {
        self.version_bytes += version.bytes();
        if self.version_bytes > MAX_EVENT_BYTES {
            self.incomplete = true;
        } else {
            self.versions.push(version);
        }
    }

    pub(super) fn add_events(&mut self, mut events: Vec<Event>) {
        let size = |event: &Event| size_of::<Event>() + event.path.len() + acl::size(&event.acl);
        self.event_bytes += events.iter().map(size).sum::<usize>();
        if self.event_bytes > MAX_EVENT_BYTES {
            self.incomplete = true;
        } else if self.events.is_empty() {
            self.events = events;
        } else {
            self.events.append(&mut events);
        }
    }
}
