//! Newtypes that keep numbers from being mixed up. The names come from the Raft paper and etcd; see `docs/glossary.md`.

use std::fmt;

/// The largest log entry: a request of 512 MiB with its header.
///
/// It is a constant because every member must accept any entry that another member proposed, whatever its own flags are.
/// The limits on peer frames, snapshot blocks and backup increments are derived from it.
pub const MAX_ENTRY_BYTES: usize = 513 << 20;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl $name {
            /// The number after this one.
            #[must_use]
            #[inline]
            pub fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// A key space revision. Starts at 1 and increases with each request that changes a key.
    Revision(i64)
}
number! {
    /// The zero-based index of a change within its revision.
    Sub(u32)
}
number! {
    /// Index of an entry in the Raft log, from 1.
    LogIndex(u64)
}
number! {
    /// Raft term.
    Term(u64)
}
number! {
    /// Lease id as clients see it; 0 means no lease.
    LeaseId(i64)
}
number! {
    /// Member id; printed by etcd's tools in hexadecimal.
    MemberId(u64)
}
number! {
    /// Cluster id, derived from the initial members.
    ClusterId(u64)
}

impl LeaseId {
    /// The lease ID of a key without a lease.
    pub const NONE: Self = Self(0);
}

impl Revision {
    /// The revision of a store in which nothing was ever written.
    pub const FIRST: Self = Self(1);
    /// The compacted revision of a store that was never compacted.
    pub const NEVER: Self = Self(-1);
}
