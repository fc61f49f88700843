//! X3: the tokens of fenced writes never decrease, even if a holder was paused.

use conclave_state::state::Reply;
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::request_op::Request,
};
use prost::Message as _;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::holders::{RESOURCE, TOKEN};

#[derive(Default)]
pub(super) struct Fenced {
    last: i64,
}

impl Invariant for Fenced {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        let Ok(Reply::Txn(done)) = &decided.reply else { return Ok(()) };
        let command = entry::Entry::decode(decided.data.clone()).ok().and_then(|entry| entry.command?.kind);
        let Some(Kind::Txn(txn)) = command.filter(|_| done.succeeded) else { return Ok(()) };
        for op in txn.success {
            let Some(Request::RequestPut(put)) = op.request.filter(|_| done.succeeded) else { continue };
            if put.key == RESOURCE {
                let token = std::str::from_utf8(&put.value)
                    .ok()
                    .and_then(|text| text.strip_prefix(TOKEN)?.parse().ok())
                    .unwrap_or(0);
                must(token >= self.last, || format!("token {token} writes after token {}", self.last))?;
                self.last = token;
            }
        }
        Ok(())
    }
}
