//! What can come of a call that did not do what was asked.

use std::{fmt::Display, time::Duration};

use conclave_proto::mvccpb::KeyValue;
use tonic::{Code, Status};

/// Why there is no answer, or not the one that was hoped for. Its text says what to do where that is known.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("no endpoint was given: name the members, such as http://127.0.0.1:2379")]
    NoEndpoint,
    #[error("{0}")]
    BadEndpoint(String),
    #[error("nobody could be reached in time; {endpoint} was tried last: {why}")]
    Unreachable { endpoint: String, why: String },
    /// Nothing was changed, or nobody knows; a write that ends so was sent, and may still be done.
    #[error("no answer came in time")]
    Deadline,
    /// The connection was lost after a write was sent to a server that does not remember requests.
    #[error("the write may have been done or not: {0}")]
    Unknown(String),
    #[error("the cluster does not take the user and password: {0}")]
    Login(String),
    /// The server's own answer.
    #[error("{text}")]
    Refused { code: Code, text: String },
    #[error("the session is over, and so is all that hung on it: begin another one")]
    SessionLost,
    #[error("somebody else has it")]
    Held,
    #[error("history does not go back so far any more: read the present state, and go on from there")]
    Compacted,
    #[error("it is more than {max_bytes} bytes, which is the most that was allowed")]
    TooLarge { max_bytes: usize },
    /// Nothing was written.
    #[error("somebody has written since: look at what stands now, and decide again")]
    Conflict,
    /// A configuration that stands, and that this instance does not take.
    #[error("what was written at revision {revision} is not taken: {why}")]
    Rejected { revision: i64, why: String },
    /// A configuration that was to be written.
    #[error("this configuration would not be taken, and is not written: {0}")]
    Invalid(String),
    #[error("there is no such version: it was never written, or is not kept any more")]
    NoVersion,
    /// Nothing was written.
    #[error("{0}")]
    BadArgument(String),
    #[error("there is no {0}")]
    NoSuch(String),
    /// It is left as it is.
    #[error("the key {key:?} is not as this recipe writes it ({why}): choose another name, or mend the key")]
    Foreign { key: String, why: String },
    /// Nothing was added.
    #[error("it is full: there is room for {most}, until some are finished or discarded")]
    Full { most: u32 },
    /// A job, a shard or a partition.
    #[error("somebody else may have it by now: stop working on it")]
    Fenced,
    /// Nothing was written.
    #[error("others came between a hundred times: try later, or with larger batches")]
    Contended,
    #[error("records of partition {partition} were dropped before they were read: seek to {first} to go on")]
    Trimmed { partition: u32, first: u64 },
    #[error("the rate is used up: try again in {retry_in:?}")]
    Limited { retry_in: Duration },
    /// A transaction or a saga. It stays in the log, and each recovery tries again.
    #[error("{id} is blocked: {why}")]
    Blocked { id: String, why: String },
    /// After [`time_out`](crate::commit::time_out) in a partition, or if a participant lost its data. It stays in the log.
    #[error("{id} ended otherwise at {participant} than in the log: a person must mend the data")]
    Split { id: String, participant: String },
}

impl Error {
    /// Whether it says only that the cluster was away or busy, so that it is worth going on. A write that ends so may have been done.
    #[must_use]
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Deadline | Self::Unknown(_) | Self::Contended)
    }

    pub(crate) fn foreign(kv: &KeyValue, why: impl Display) -> Self {
        Self::Foreign { key: String::from_utf8_lossy(&kv.key).into_owned(), why: why.to_string() }
    }

    pub(crate) fn refused(status: &Status) -> Self {
        match (status.code(), status.message()) {
            (Code::FailedPrecondition, "conclave: somebody else has the lock") => Self::Held,
            (Code::NotFound, "etcdserver: requested lease not found") => Self::SessionLost,
            (Code::NotFound, text) if text.starts_with("conclave: the place in the lock's line") => Self::SessionLost,
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted") => Self::Compacted,
            (code, text) => Self::Refused { code, text: text.to_owned() },
        }
    }
}
