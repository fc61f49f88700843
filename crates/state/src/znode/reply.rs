//! The results of ZooKeeper commands.

use super::{SessionId, Stat, Zxid};

/// ZooKeeper's error codes, by their numbers on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Code {
    /// The store is full. Clients before 3.7 do not know `QuotaExceeded`, and some crash on it.
    SystemError = -1,
    RuntimeInconsistency = -2,
    Marshalling = -5,
    Unimplemented = -6,
    BadArguments = -8,
    NoNode = -101,
    NoAuth = -102,
    BadVersion = -103,
    NoChildrenForEphemerals = -108,
    NodeExists = -110,
    NotEmpty = -111,
    SessionExpired = -112,
    InvalidAcl = -114,
    AuthFailed = -115,
    SessionMoved = -118,
    NoWatcher = -121,
    ReconfigDisabled = -123,
    AuthRequired = -124,
    QuotaExceeded = -125,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// `None` if the session has expired or the password is wrong.
    Attached(Option<Attached>),
    Write(WriteOutcome),
    /// Emptied containers and expired TTL nodes were deleted. `more` is set if the command reached its limit on
    /// deletions, so that further nodes may be due.
    Reaped {
        more: bool,
    },
    Done,
}

/// A session that is bound to a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attached {
    pub session: SessionId,
    /// Higher for each later connection.
    pub generation: u64,
    pub timeout_ms: u32,
    /// The tree's zxid at that time.
    pub zxid: Zxid,
}

/// The result of a write, or of closing a session.
///
/// A session's writes carry consecutive sequence numbers, which keep them in order. Only `Applied` consumes a number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Applied {
        zxid: Zxid,
        results: Result<Vec<OpResult>, Failed>,
    },
    /// An earlier write is missing. This one can be submitted again after it.
    Early,
    /// The sequence number was already consumed.
    Duplicate,
    /// A later connection has the session.
    Moved,
    /// The session does not exist.
    Expired,
}

/// The result of one operation of a successful write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    Created { path: String, stat: Stat },
    Deleted,
    DataSet(Stat),
    AclSet(Stat),
    Checked,
}

/// The first operation of a write that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failed {
    pub index: usize,
    pub code: Code,
}
