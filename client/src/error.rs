//! The client's error type.

use std::{fmt::Display, time::Duration};

use conclave_proto::mvccpb::KeyValue;
use tonic::{Code, Status};

use crate::status::server_code;

/// An error from a request or recipe. Its message suggests a remedy where possible.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("no endpoint was given; list the members, such as http://127.0.0.1:2379")]
    NoEndpoint,
    #[error("{0}")]
    BadEndpoint(String),
    #[error("no member could be reached in time; last tried {endpoint}: {why}")]
    Unreachable { endpoint: String, why: String },
    /// A write that times out may still be applied.
    #[error("the request timed out")]
    Deadline,
    /// The connection was lost after a write was sent. Either the server does not deduplicate requests, or it refused
    /// the retry of a recipe's write.
    #[error("the write may or may not have been applied: {0}")]
    Unknown(String),
    #[error("authentication failed: {0}")]
    Login(String),
    /// The server rejected the request.
    #[error("{text}")]
    Refused { code: Code, text: String },
    #[error("the session ended or its lock was lost; open a new session")]
    SessionLost,
    #[error("the lock is held by another client")]
    Held,
    #[error("the revision has been compacted; read the current state and continue from there")]
    Compacted,
    #[error("the data exceeds the limit of {max_bytes} bytes")]
    TooLarge { max_bytes: usize },
    /// Nothing was written.
    #[error("another client changed the value; read it again and retry")]
    Conflict,
    /// This instance rejected a stored configuration.
    #[error("the configuration of revision {revision} was rejected: {why}")]
    Rejected { revision: i64, why: String },
    /// A configuration failed validation before being written.
    #[error("the configuration is invalid and was not written: {0}")]
    Invalid(String),
    #[error("there is no such version: it was never written, or is not kept any more")]
    NoVersion,
    /// Nothing was written.
    #[error("{0}")]
    BadArgument(String),
    #[error("there is no {0}")]
    NoSuch(String),
    /// A key has an unexpected format. It is left unchanged.
    #[error("the key {key:?} does not have the format of this recipe ({why}); choose another name or repair the key")]
    Foreign { key: String, why: String },
    /// Nothing was added.
    #[error("the limit of {most} items is reached; finish or discard some first")]
    Full { most: u32 },
    /// Nothing was appended. `group` is empty if the topic has no group.
    #[error("partition {partition} is full, and {}", describe_reader(.group))]
    TopicFull { partition: u32, group: String },
    /// Ownership of a job, shard or partition was lost.
    #[error("another worker may have taken over; stop this work")]
    Fenced,
    /// Nothing was written.
    #[error("gave up after 100 write conflicts; retry later or use larger batches")]
    Contended,
    #[error("records of partition {partition} were dropped before they were read: seek to {first} to continue")]
    Trimmed { partition: u32, first: u64 },
    #[error("rate limit exceeded; try again in {retry_in:?}")]
    Limited { retry_in: Duration },
    /// A transaction or saga cannot finish. It stays in the log, and each recovery retries it.
    #[error("{id} is blocked: {why}")]
    Blocked { id: String, why: String },
    /// After [`resolve_in_doubt`](crate::commit::resolve_in_doubt) in a partition, or if a participant lost its data. It stays in the log.
    #[error("{id} has a different outcome at {participant} than in the log; repair the data manually")]
    Split { id: String, participant: String },
}

fn describe_reader(group: &str) -> String {
    match group {
        "" => "no group has read its records; start a consumer, or allow their loss with drop_unread (--drop-unread)"
            .to_owned(),
        _ => format!("the group {group:?} has not committed its oldest records"),
    }
}

impl Error {
    /// Returns whether the cluster was only unreachable or busy, so a retry may succeed. A failed write may have been
    /// applied.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Deadline | Self::Unknown(_) | Self::Contended)
    }

    /// Whether work can continue with a new session: the error is transient, or reports a lost session, lock, job or shard.
    #[must_use]
    pub fn can_rejoin(&self) -> bool {
        self.is_transient() || matches!(self, Self::SessionLost | Self::Fenced)
    }

    pub(crate) fn foreign(kv: &KeyValue, reason: impl Display) -> Self {
        Self::Foreign { key: String::from_utf8_lossy(&kv.key).into_owned(), why: reason.to_string() }
    }

    pub(crate) fn rejected(status: &Status) -> Self {
        match status.message() {
            "etcdserver: requested lease not found" => Self::SessionLost,
            "etcdserver: mvcc: required revision has been compacted" => Self::Compacted,
            text => Self::Refused { code: server_code(status), text: text.to_owned() },
        }
    }
}
