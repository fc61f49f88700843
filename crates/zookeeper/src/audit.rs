//! Describes requests for the member's audit log, by path and never by data.

use conclave_state::znode::Op;

use crate::codec::{Opcode, Read, Request};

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
