//! The operations on keys, and the ways in which they fail.

use bytes::Bytes;
use conclave_state::auth::Access;

/// Consul's name for the kind of an operation. A number is the `ModifyIndex` that the key must have. A string is a
/// session ID, except in `Unknown`, where it is the verb as the client sent it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Set,
    Cas(u64),
    Lock(String),
    Unlock(String),
    Delete,
    DeleteCas(u64),
    DeleteTree,
    Get,
    GetOrEmpty,
    GetTree,
    CheckIndex(u64),
    CheckSession(String),
    CheckNotExists,
    Unknown(String),
}

impl Verb {
    pub(super) fn parse(name: String, index: u64, mut session: String) -> Self {
        session.make_ascii_lowercase();
        match &*name {
            "set" => Self::Set,
            "cas" => Self::Cas(index),
            "lock" => Self::Lock(session),
            "unlock" => Self::Unlock(session),
            "delete" => Self::Delete,
            "delete-cas" => Self::DeleteCas(index),
            "delete-tree" => Self::DeleteTree,
            "get" => Self::Get,
            "get-or-empty" => Self::GetOrEmpty,
            "get-tree" => Self::GetTree,
            "check-index" => Self::CheckIndex(index),
            "check-session" => Self::CheckSession(session),
            "check-not-exists" => Self::CheckNotExists,
            _ => Self::Unknown(name),
        }
    }

    pub(super) fn access(&self) -> Access {
        use Verb::*;
        match self {
            Set | Cas(_) | Lock(_) | Unlock(_) | Delete | DeleteCas(_) | DeleteTree => Access::Write,
            Get | GetOrEmpty | GetTree | CheckIndex(_) | CheckSession(_) | CheckNotExists | Unknown(_) => Access::Read,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) verb: Verb,
    pub(super) key: String,
    pub(super) value: Bytes,
    pub(super) flags: u64,
}

/// Operations that take effect together or not at all.
pub(crate) struct Transaction {
    pub(super) operations: Vec<Operation>,
    /// Whether the reply lists the entries that the operations leave.
    pub(super) wants_results: bool,
}

impl Transaction {
    pub(super) fn is_read_only(&self) -> bool {
        self.operations.iter().all(|operation| operation.verb.access() == Access::Read)
    }
}

/// Why an operation failed, in the words that Consul's clients match.
#[derive(Debug)]
pub(super) enum Failure {
    /// A condition does not hold. Outside a transaction, the reply is `false`.
    Unmet(String),
    Invalid(String),
    Denied,
}

impl Failure {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Unmet(text) | Self::Invalid(text) => text,
            Self::Denied => "Permission denied",
        }
    }
}
