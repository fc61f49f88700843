//! Proposes the server's own writes that must succeed in a full store, such as a failed check or a released lock.

use bytes::Bytes;
use conclave_node::{ProposalResult, handle::Handle};
use conclave_state::{error::Error, mvcc::ReadView};
use conclave_wire::conclave::raft::v1::command::Kind;

use crate::system_caller;

/// Proposes a transaction or a lease grant. If there is no space for it, proposes it again, exempt from quotas and from
/// NOSPACE. The caller must bound what it writes in this way.
///
/// # Errors
/// Returns the command's error. Below feature level 4, that includes the lack of space.
pub async fn propose_essential(handle: &Handle, view: &ReadView, command: Kind) -> Result<ProposalResult, Error> {
    let refusal = match handle.propose_for(system_caller(view), command.clone(), Bytes::new()).await {
        Err(refusal @ (Error::NoSpace | Error::PrefixFull)) => refusal,
        outcome => return outcome,
    };

    let exempt = match command {
        Kind::Txn(txn) => Kind::EssentialTxn(txn),
        Kind::LeaseGrant(grant) => Kind::EssentialLeaseGrant(grant),
        _ => return Err(refusal),
    };
    match handle.propose_for(system_caller(view), exempt, Bytes::new()).await {
        Err(Error::UpgradeNotFinalized) => Err(refusal),
        outcome => outcome,
    }
}
