//! A1: with authentication on, no user reads or writes a key without permission, as of the previous entry. This holds
//! during alarms and permission changes.

use bytes::Bytes;
use conclave_state::{auth::Access, state::Reply};
use conclave_storage::types::LogIndex;
use conclave_wire::{
    conclave::raft::v1::command::Kind,
    etcdserverpb::{self as pb, response_op::Response},
    mvccpb::KeyValue,
};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::Decided;

#[derive(Default)]
pub(super) struct Authorized;

fn kvs(reply: &Reply) -> Vec<&KeyValue> {
    match reply {
        Reply::Put(put) => put.prev_kv.iter().collect(),
        Reply::DeleteRange(delete) => delete.prev_kvs.iter().collect(),
        Reply::Txn(txn) => txn.responses.iter().flat_map(of_txn).collect(),
        _ => Vec::new(),
    }
}

fn of_txn(op: &pb::ResponseOp) -> Vec<&KeyValue> {
    match &op.response {
        Some(Response::ResponseRange(range)) => range.kvs.iter().collect(),
        Some(Response::ResponsePut(put)) => put.prev_kv.iter().collect(),
        Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs.iter().collect(),
        Some(Response::ResponseTxn(nested)) => nested.responses.iter().flat_map(of_txn).collect(),
        None => Vec::new(),
    }
}

/// Checks the user's access to all keys as of `index`.
fn all<'a>(
    committed: &CommittedHistory,
    index: LogIndex,
    user: &str,
    access: Access,
    mut keys: impl Iterator<Item = &'a Bytes>,
) -> CheckResult {
    let Some(auth) = committed.at(index).map(|known| &known.auth).filter(|auth| auth.enabled) else {
        return Ok(());
    };
    let other = keys.find(|key| !auth.may(user, key, access));
    must(other.is_none(), || format!("{user} has no permission to {access:?} {other:?} after entry {index}"))
}

fn decided(decided: &Decided, committed: &CommittedHistory) -> CheckResult {
    let (index, before) = (decided.slot.index, LogIndex(decided.slot.index.0 - 1));
    let Some((known, command)) = committed.at(index).and_then(|known| Some((known, known.command()?))) else {
        return Ok(());
    };
    let user = known.caller().map_or("", |caller| &caller.user);
    // Lease expiry has no caller.
    if !matches!(command, Kind::LeaseExpire(_)) {
        all(committed, before, user, Access::Write, decided.changes.iter().map(|change| &change.kv.key))?;
    }
    let reported = decided.reply.as_ref().map(kvs).unwrap_or_default();
    all(committed, before, user, Access::Read, reported.into_iter().map(|kv| &kv.key))
}

impl Invariant for Authorized {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Decided(one) => decided(one, committed),
            Observation::KeysReturned(returned) => {
                all(committed, returned.applied, &returned.caller.user, Access::Read, returned.keys.iter())
            }
            _ => Ok(()),
        }
    }
}
