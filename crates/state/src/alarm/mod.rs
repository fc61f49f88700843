//! Stores the replicated alarms.
//!
//! A member that runs out of space or diverges from the others raises an alarm through the log. From that entry until
//! the alarm is cleared, all members reject requests that would make the problem worse ([`ActiveAlarms`]). This module does
//! not check whether an alarm is justified. If an administrator clears one while space is still short, the member
//! raises it again.
//!
//! # Invariants
//!
//! - Only apply changes the table, in the batch of the responsible entry, so all members reject the same entries
//!   (`state` script `alarms`, simulator).
//! - There is at most one alarm per type and member; raising it again has no effect (`tests`).
//! - The table is limited to [`MAX_ALARMS`], because clients can choose arbitrary types and member IDs.
//! - The encoding round-trips and never changes meaning (`engine` golden keys, `alarm_encoding_is_stable`).
//!
//! `node` decides when to raise an alarm, `state` which requests to reject, and `api` and `http` report it.
//! Client-visible behaviour follows etcd's `server/etcdserver/api/v3alarm` and `apply/{capped,corrupt}.go`.

mod table;
#[cfg(test)]
mod tests;

pub use table::{MAX_ALARMS, all, lower, raise};

use conclave_storage::{engine::Read, types::MemberId};

/// An alarm type, numbered as in etcd. Unknown numbers are preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind(pub i32);

impl Kind {
    /// Matches all types in a query. No alarm has this type.
    pub const NONE: Self = Self(0);
    pub const NO_SPACE: Self = Self(1);
    pub const CORRUPT: Self = Self(2);

    /// Returns etcd's name for the type.
    #[must_use]
    pub fn name(self) -> Option<&'static str> {
        match self {
            Self::NONE => Some("NONE"),
            Self::NO_SPACE => Some("NOSPACE"),
            Self::CORRUPT => Some("CORRUPT"),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: Kind,
    /// 0 if the affected member is unknown.
    pub member: MemberId,
}

impl Alarm {
    /// The alarm for a cluster in which no quorum has free disk space. The leader always clears this alarm, whereas a
    /// `NO_SPACE` alarm for the quota stays by default. A reserved member ID lets any leader tell the two apart.
    pub const DISKS_FULL: Self = Self { kind: Kind::NO_SPACE, member: MemberId(u64::MAX) };
}

/// The alarm types that are active on any member. Apply checks this before each entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActiveAlarms {
    pub no_space: bool,
    pub corrupt: bool,
}

impl ActiveAlarms {
    /// Reads the active types from the table.
    #[must_use]
    pub fn read(read: &impl Read) -> Self {
        let mut raised = Self::default();
        for alarm in all(read) {
            raised.no_space |= alarm.kind == Kind::NO_SPACE;
            raised.corrupt |= alarm.kind == Kind::CORRUPT;
        }
        raised
    }
}
