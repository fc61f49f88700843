//! Describes requests for the member's audit log, by path and never by data.

use std::net::SocketAddr;

use conclave_state::znode::{Code, Op};

use crate::codec::{Opcode, Read, Request};

/// Receives a record of each completed request.
pub type Auditor = Box<dyn Fn(&AuditRecord<'_>) + Send + Sync>;

/// One request and its outcome.
#[derive(Debug)]
pub struct AuditRecord<'a> {
    pub from: SocketAddr,
    /// The scheme and user name of the client's most trustworthy identity.
    pub user: Option<(&'a str, &'a str)>,
    /// ZooKeeper's name for the request.
    pub call: &'static str,
    /// The name and path of each operation.
    pub operations: Vec<(&'static str, &'a str)>,
    pub is_read: bool,
    /// `None` if the connection closed before the outcome was known.
    pub result: Option<Result<(), Code>>,
}

impl AuditRecord<'_> {
    /// Returns whether the request failed for lack of credentials or permissions.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self.result, Some(Err(Code::NoAuth | Code::AuthFailed | Code::AuthRequired)))
    }
}

pub(crate) fn describe_writes(ops: &[Op]) -> Vec<(&'static str, &str)> {
    let described = ops.iter().map(|op| match op {
        Op::Create(op) => (Opcode::Create, &op.path),
        Op::Delete(op) => (Opcode::Delete, &op.path),
        Op::SetData(op) => (Opcode::SetData, &op.path),
        Op::SetAcl(op) => (Opcode::SetAcl, &op.path),
        Op::Check(op) => (Opcode::Check, &op.path),
    });
    described.map(|(opcode, path)| (opcode.name(), path.as_str())).collect()
}

pub(crate) fn describe(opcode: Opcode, request: &Request) -> Vec<(&'static str, &str)> {
    let name = opcode.name();
    match request {
        Request::Write(write) => describe_writes(&write.ops),
        Request::Read(Read::Node { path, .. } | Read::AddWatch { path, .. } | Read::FindWatches { path, .. }) => {
            vec![(name, path.as_str())]
        }
        Request::Read(Read::Multi(reads)) => reads.iter().map(|(_, path)| (name, path.as_str())).collect(),
        Request::Read(Read::SetWatches { watches, .. }) => {
            watches.iter().map(|(_, path)| (name, path.as_str())).collect()
        }
        _ => Vec::new(),
    }
}
