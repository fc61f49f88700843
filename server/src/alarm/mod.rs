//! Alarms: what one member finds out and all must heed.
//!
//! A member that runs out of space, or whose state is not the others', says so through the log. From that entry on every
//! member refuses what would make it worse, in the same place of the log, until the alarm is taken back. Whether an alarm
//! is *true* is for whoever raises it; here it is only remembered.
//!
//! *Invariants*
//! - The table is changed by apply alone, in the batch of the entry that changes it, so all members refuse the same
//!   entries (`state` script `alarms`, simulator).
//! - An alarm stands once for each type and member: raising it again changes nothing (`tests`).
//! - The table is bounded by [`MAX_ALARMS`], whatever clients raise: types and members are numbers that they choose.
//! - A stored alarm reads back as it was written, and the bytes never change meaning (`engine` golden keys, `golden`).
//!
//! *Life of an alarm*: a member sees that its quota is used up → it proposes the alarm for itself → apply puts
//! it into the table and refuses puts from then on ([`Raised`]) → an operator makes room and disarms it → the member that
//! sees no room still raises it again.
//!
//! *Not here*: when to raise one (`node`), what is refused while one stands (`state`), what clients are told (`api`,
//! `http`).
//!
//! References: etcd's `server/etcdserver/api/v3alarm` and `apply/{capped,corrupt}.go` for behaviour that clients can see.

mod table;
#[cfg(test)]
mod tests;

pub use table::{MAX_ALARMS, all, lower, raise};

use crate::{engine::Read, types::MemberId};

/// What an alarm says, under etcd's number. Numbers that etcd does not name are kept as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind(pub i32);

impl Kind {
    /// Only asks for all; no alarm is of this type.
    pub const NONE: Self = Self(0);
    pub const NO_SPACE: Self = Self(1);
    pub const CORRUPT: Self = Self(2);

    /// etcd's name of it.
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
    /// 0: nobody knows which member it concerns.
    pub member: MemberId,
}

impl Alarm {
    /// No quorum has free disk space. Its member ID is reserved, so that any leader can tell it from an alarm for the
    /// quota, which only an administrator clears.
    pub const DISKS_FULL: Self = Self { kind: Kind::NO_SPACE, member: MemberId(u64::MAX) };
}

/// Which alarms stand, of whatever member: all that apply asks before each entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Raised {
    pub no_space: bool,
    pub corrupt: bool,
}

impl Raised {
    /// As the table has it.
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
