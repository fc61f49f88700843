//! Client-visible errors, with their gRPC codes and messages.
//!
//! Clients match on both code *and* text, so both are exactly etcd 3.7's (`rpctypes/error.go` and the quirks of
//! `togRPCError`). Apply returns the same error on every member. Fatal errors (see [`conclave_storage::engine`]) and connection
//! errors are defined elsewhere. Errors whose text starts with `conclave:` have no counterpart in etcd.

/// gRPC status codes, by their numbers on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// Every code, in the order of its number.
    pub const ALL: [Self; 17] = [
        Self::Ok,
        Self::Canceled,
        Self::Unknown,
        Self::InvalidArgument,
        Self::DeadlineExceeded,
        Self::NotFound,
        Self::AlreadyExists,
        Self::PermissionDenied,
        Self::ResourceExhausted,
        Self::FailedPrecondition,
        Self::Aborted,
        Self::OutOfRange,
        Self::Unimplemented,
        Self::Internal,
        Self::Unavailable,
        Self::DataLoss,
        Self::Unauthenticated,
    ];
}

macro_rules! errors {
    ($($name:ident => $code:ident, $text:literal;)*) => {
        /// An error returned to a client.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
        pub enum Error {
            $(#[error($text)] $name,)*
        }

        impl Error {
            /// All errors, in table order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the gRPC code.
            #[must_use]
            pub fn code(self) -> Code {
                match self { $(Self::$name => Code::$code,)* }
            }

            /// Returns the error message.
            #[must_use]
            pub fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

errors! {
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    ValueProvided => InvalidArgument, "etcdserver: value is provided";
    LeaseProvided => InvalidArgument, "etcdserver: lease is provided";
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidClientAPIVersion => InvalidArgument, "etcdserver: invalid client api version";
    InvalidSortOption => InvalidArgument, "etcdserver: invalid sort option";
    Compacted => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRev => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    LeaseNotFound => NotFound, "etcdserver: requested lease not found";
    LeaseExist => FailedPrecondition, "etcdserver: lease already exists";
    LeaseTTLTooLarge => OutOfRange, "etcdserver: too large lease TTL";
    WatchCanceled => Canceled, "etcdserver: watch canceled";
    MemberExist => FailedPrecondition, "etcdserver: member ID already exist";
    PeerURLExist => FailedPrecondition, "etcdserver: Peer URLs already exists";
    MemberNotEnoughStarted => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    MemberBadURLs => InvalidArgument, "etcdserver: given member URLs are invalid";
    MemberNotFound => NotFound, "etcdserver: member not found";
    MemberNotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners => FailedPrecondition, "etcdserver: too many learner members in cluster";
    ClusterIDMismatch => FailedPrecondition, "etcdserver: cluster ID mismatch";
    RequestTooLarge => InvalidArgument, "etcdserver: request is too large";
    RequestTooManyRequests => Unknown, "etcdserver: too many requests";
    RootUserNotExist => FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleNotExist => FailedPrecondition, "etcdserver: root user does not have root role";
    UserAlreadyExist => FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty => InvalidArgument, "etcdserver: user name is empty";
    UserNotFound => FailedPrecondition, "etcdserver: user name not found";
    RoleAlreadyExist => FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound => FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty => InvalidArgument, "etcdserver: role name is empty";
    AuthFailed => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted => FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted => FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken => Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthMgmt => InvalidArgument, "etcdserver: invalid auth management";
    AuthOldRevision => InvalidArgument, "etcdserver: revision of auth store is old";
    NoLeader => Unavailable, "etcdserver: no leader";
    NotLeader => FailedPrecondition, "etcdserver: not leader";
    LeaderChanged => Unavailable, "etcdserver: leader changed";
    NotCapable => FailedPrecondition, "etcdserver: not capable";
    Stopped => Unavailable, "etcdserver: server stopped";
    Timeout => Unavailable, "etcdserver: request timed out";
    TimeoutDueToLeaderFail => Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    TimeoutDueToConnectionLost => Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    TimeoutWaitAppliedIndex => Unavailable, "etcdserver: request timed out, waiting for the applied index took too long";
    Unhealthy => Unavailable, "etcdserver: unhealthy cluster";
    Corrupt => DataLoss, "etcdserver: corrupt cluster";
    NotSupportedForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    BadLeaderTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    WrongDowngradeVersionFormat => InvalidArgument, "etcdserver: wrong downgrade target version format";
    InvalidDowngradeTargetVersion => InvalidArgument, "etcdserver: invalid downgrade target version";
    ClusterVersionUnavailable => FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    DowngradeInProcess => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    NoInflightDowngrade => FailedPrecondition, "etcdserver: no inflight downgrade job";
    Canceled => Canceled, "etcdserver: request canceled";
    DeadlineExceeded => DeadlineExceeded, "etcdserver: context deadline exceeded";
    ContextDeadlineExceeded => DeadlineExceeded, "context deadline exceeded";
    TimeoutLeaderTransfer => Unknown, "etcdserver: request timed out, leader transfer took too long";
    NotPrimaryLessor => Unknown, "not a primary lessor";
    SessionExpired => Unknown, "mutex: session is expired";
    ElectionNotLeader => Unknown, "election: not leader";
    ElectionNoLeader => Unknown, "election: no leader";
    LeaderNotGiven => Unknown, "\"leader\" field must be provided";
    StreamCustomSort => Unimplemented, "RangeStream does not support custom sort orders";
    IdempotencyKeyTooLong => InvalidArgument, "conclave: idempotency key is longer than 256 bytes";
    IdempotencyKeyReused => InvalidArgument, "conclave: idempotency key was given to another request";
    AppliedReplyTooLarge => ResourceExhausted, "conclave: the request was applied, but its response exceeds --max-reply-bytes or its share of --max-client-memory-bytes; do not repeat it, and read the keys in pages";
    AppliedReplyTooSlow => ResourceExhausted, "conclave: the transaction was applied, but its ranges took more than 3 seconds to read; do not repeat it, and read the keys separately";
    TxnReplyTooLarge => ResourceExhausted, "conclave: the ranges of this transaction exceed --max-reply-bytes; use fewer or smaller ranges";
    LoginOutdated => Unavailable, "conclave: authentication was enabled, or the user was deleted or has a new password; log in again";
    LockHeld => FailedPrecondition, "conclave: somebody else has the lock";
    PlaceLost => NotFound, "conclave: the place in the lock's line is gone: its session ended, or it was given back";
    NotAPlace => InvalidArgument, "conclave: place is not provided";
    PrefixFull => ResourceExhausted, "conclave: a quota is used up that the key's prefix has: delete keys, or have it raised";
    NoSpaceToDelete => ResourceExhausted, "conclave: too little disk space to keep the deleted keys in the history; compact, then delete fewer keys at a time and compact after each part";
    PrefixBusy => ResourceExhausted, "conclave: write rate quota exceeded for the key's prefix; slow down or raise the quota";
    TooManyReadReplicas => FailedPrecondition, "conclave: too many read replicas in cluster";
    ReadReplicaCannotVote => FailedPrecondition, "conclave: a read replica cannot become a voter; add a learner instead";
    ReadReplicasNotEnabled => FailedPrecondition, "conclave: read replicas need feature level 3; start and upgrade every member first";
    UpgradeNotFinalized => FailedPrecondition, "conclave: this feature needs a finalized upgrade; upgrade every member, then run `conclavectl upgrade finalize`. In a new cluster, only start every initial member";
    TooManyLeases => ResourceExhausted, "conclave: too many leases; revoke some or raise --max-leases";
    TooManyQuotas => ResourceExhausted, "conclave: there are as many quotas as there may be";
    ZnodePathInvalid => InvalidArgument, "conclave: invalid znode path; it must start with a slash and have no trailing slash, no empty, \".\" or \"..\" name, and no control character";
    ZnodesExist => FailedPrecondition, "conclave: the ZooKeeper tree already holds znodes, which an import would replace";
    ZnodeImportUnfinished => FailedPrecondition, "conclave: an import of znodes has not finished; wait for it, run it again, or abort it";
    ZnodeImportSuperseded => Aborted, "conclave: this import of znodes has not begun, or another one has taken over";
    ZnodeImportInvalid => InvalidArgument, "conclave: an import step is out of order, or a znode is invalid, repeated or precedes its parent";
    StreamRevisionFilter => Unimplemented, "RangeStream does not support revision filters";
}
