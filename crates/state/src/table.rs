//! Declares each kind of stored state.
//!
//! # Invariants
//!
//! - Every record belongs to one [`Table`]. The hash, the restore, and the export and import of etcd's format match on
//!   it exhaustively, so a new table does not compile until each of them handles it.
//! - Archives and backups copy whole column families, and so include a new table without a change.

use conclave_storage::engine::{Key, MetaKey};

/// Generates the list of all tables with the enum, so that the list cannot omit one.
macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A kind of stored state.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Table {
            $($(#[$doc])* $name,)*
        }

        impl Table {
            /// All tables, in an order in which they can be loaded.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

tables! {
    /// The applied index and the revision.
    Position,
    /// The progress of an entry that is written in several batches.
    ResumePoint,
    /// Whether the revision has yet to rise after a restore or recovery.
    PendingBump,
    Leases,
    /// Current keys, their indexes and large values. Services, locks and recipes are keys.
    Keys,
    /// Earlier versions of keys.
    History,
    Alarms,
    /// The cluster's feature level and etcd version.
    AgreedVersions,
    MemberVersions,
    /// Current, removed and initial members.
    Members,
    AuthStatus,
    Users,
    Roles,
    /// The names of users that were deleted and not added again.
    DeletedUsers,
    PrefixQuotas,
    StorageQuota,
    /// The ZooKeeper tree and its sessions.
    Znodes,
    /// The outcomes of requests that had an idempotency key.
    Outcomes,
}

impl Table {
    /// Returns the table of the record with this key.
    #[must_use]
    pub fn of(key: &Key<'_>) -> Self {
        match key {
            Key::Meta(MetaKey::Applied) => Self::Position,
            Key::Meta(MetaKey::Resume) => Self::ResumePoint,
            Key::Meta(MetaKey::PendingBump) => Self::PendingBump,
            Key::Lease(_) => Self::Leases,
            Key::Cur(_) | Key::Count(_) | Key::LeaseKey { .. } => Self::Keys,
            Key::Val(_) | Key::Superseded { .. } | Key::Meta(MetaKey::Releasing) => Self::Keys,
            Key::Log { .. } | Key::Idx { .. } | Key::Gone(_) => Self::History,
            Key::Alarm { .. } => Self::Alarms,
            Key::Meta(MetaKey::ClusterVersion) => Self::AgreedVersions,
            Key::MemberVersion(_) => Self::MemberVersions,
            Key::Member(_) | Key::Meta(MetaKey::Founders) => Self::Members,
            Key::AuthStatus => Self::AuthStatus,
            Key::User(_) => Self::Users,
            Key::Role(_) => Self::Roles,
            Key::DeletedUser(_) => Self::DeletedUsers,
            Key::Quota(_) => Self::PrefixQuotas,
            Key::Meta(MetaKey::StorageQuota) => Self::StorageQuota,
            Key::Zk(_) => Self::Znodes,
            Key::Request(_) | Key::RequestAge(_) => Self::Outcomes,
        }
    }
}
