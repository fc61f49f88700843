//! Gives the timeline the sender and the reason of a write.
//!
//! A write that can grant a lease or delete a key gets a *note* with its sender. One that only puts keys gets none.

use std::{net::SocketAddr, rc::Rc};

use bytes::Bytes;
use conclave_node::{ProposalResult, handle::notes::ending};
use conclave_state::error::Error;
use conclave_wire::{
    conclave::{
        admin::v1::{ClientIdentity, Ending, ending::Cause},
        raft::v1::{Caller, Note, command::Kind},
        v1::{ClientProcess, EndReason, end_reason},
    },
    etcdserverpb::{TxnRequest, request_op::Request},
};

use super::metadata::Metadata;
use crate::Api;

/// Returns the ending of the keys that a client gives up.
pub(crate) fn ending_for(reason: Option<EndReason>) -> Rc<Ending> {
    Rc::new(match reason.and_then(|reason| reason.kind) {
        None | Some(end_reason::Kind::HandedOver(false)) => ending(Cause::Released, ""),
        Some(end_reason::Kind::HandedOver(true)) => ending(Cause::HandedOver, ""),
        Some(end_reason::Kind::ProgramExited(text)) => ending(Cause::ProgramExited, &text),
        Some(end_reason::Kind::ProgramKilled(text)) => ending(Cause::ProgramKilled, &text),
        Some(end_reason::Kind::FailedCheck(text)) => ending(Cause::FailedCheck, &text),
    })
}

/// Describes a sender as far as the member can tell by itself.
pub(crate) fn sender(origin: Option<SocketAddr>, caller: Option<&Caller>) -> ClientIdentity {
    ClientIdentity {
        address: origin.map(|origin| origin.to_string()).unwrap_or_default(),
        user: caller.map(|caller| caller.user.clone()).unwrap_or_default(),
        ..ClientIdentity::default()
    }
}

/// Describes the client of a session's stream. `metadata` must have its caller.
pub(crate) fn session_owner(metadata: &Metadata, process: Option<&ClientProcess>) -> ClientIdentity {
    let ClientProcess { host, pid, program } = process.cloned().unwrap_or_default();
    ClientIdentity { host, pid, program, ..sender(metadata.origin(), metadata.caller.as_ref()) }
}

/// Returns the note of a write that may delete keys or grant a lease.
pub(crate) fn of_request(metadata: &Metadata, caller: Option<&Caller>) -> Note {
    let ending = metadata.ending.as_deref().cloned();
    // A session's own release is frequent, and its lease's grant has named the client.
    let is_release = ending.as_ref().is_some_and(|ending| ending.cause() == Cause::Released);
    Note { client: (!is_release).then(|| sender(metadata.origin(), caller)), ending, ..Note::default() }
}

fn needs_note(command: &Kind) -> bool {
    match command {
        Kind::DeleteRange(_) | Kind::LeaseRevoke(_) => true,
        Kind::Txn(txn) => has_deletion(txn),
        _ => false,
    }
}

fn has_deletion(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(nested)) => has_deletion(nested),
        _ => false,
    })
}

impl Api {
    /// Proposes a client's write, with a note if it may delete keys.
    pub(crate) fn propose_write(
        &self,
        metadata: &Metadata,
        caller: Option<Caller>,
        command: Kind,
        idempotency: Bytes,
    ) -> impl Future<Output = Result<ProposalResult, Error>> {
        let note = if needs_note(&command) { self.handle.note(|| of_request(metadata, caller.as_ref())) } else { None };
        self.handle.propose_noted(caller, note, command, idempotency)
    }
}

#[cfg(test)]
mod tests {
    use conclave_state::session::requests::ops;
    use conclave_wire::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use http::{HeaderMap, HeaderValue};

    use super::*;

    #[test]
    fn only_a_write_that_may_delete_needs_a_note() {
        let txn = |request| TxnRequest { failure: ops([request]), ..Default::default() };
        let nested = |request| Kind::Txn(txn(Request::RequestTxn(txn(request))));
        assert!(!needs_note(&Kind::Put(PutRequest::default())));
        assert!(!needs_note(&nested(Request::RequestPut(PutRequest::default()))));
        assert!(needs_note(&nested(Request::RequestDeleteRange(DeleteRangeRequest::default()))));
    }

    #[test]
    fn a_header_gives_the_reason_and_cannot_hide_the_sender() {
        let note = |value| {
            let mut headers = HeaderMap::new();
            headers.insert("conclave-end-reason-bin", HeaderValue::from_static(value));
            Metadata::read(&headers).ok().map(|metadata| of_request(&metadata, None))
        };
        let sent = |ending| Some(Note { client: Some(ClientIdentity::default()), ending, ..Note::default() });

        // `program_killed: "x"`, and then an empty message.
        assert_eq!(note("EgF4"), sent(Some(ending(Cause::ProgramKilled, "x"))));
        assert_eq!(note(""), sent(None));
        assert_eq!([note("!"), note("Eg")], [None, None]);
    }
}
