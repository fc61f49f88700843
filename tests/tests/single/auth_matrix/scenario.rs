//! Conditions that affect every caller: learners and alarms.
//!
//! A learner rejects a call before authenticating it. An alarm affects only permitted calls; etcd once skipped
//! permission checks during a NOSPACE alarm.

use anyhow::Result;
use conclave_api::Method;
use conclave_wire::etcdserverpb::{self as pb, AlarmType, request_op::Request};
use prost::Message;

use super::calls::Call;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scenario {
    pub(crate) learner: bool,
    pub(crate) alarm: AlarmType,
}

const fn scenario(learner: bool, alarm: AlarmType) -> Scenario {
    Scenario { learner, alarm }
}

pub(crate) const SCENARIOS: [Scenario; 6] = [
    scenario(false, AlarmType::None),
    scenario(false, AlarmType::Nospace),
    scenario(false, AlarmType::Corrupt),
    scenario(true, AlarmType::None),
    scenario(true, AlarmType::Nospace),
    scenario(true, AlarmType::Corrupt),
];

/// A call's effect on the key space, and whether it needs free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    None,
    Takes,
    Adds,
}

impl Scenario {
    /// Returns the error that precedes authentication.
    pub(crate) fn before_all(self, call: &Call) -> Result<Option<&'static str>> {
        let served = match call.method {
            Method::Status
            | Method::Snapshot
            | Method::AdminArchive
            | Method::AdminInfo
            | Method::AdminDrain
            | Method::InspectOverview
            | Method::AdminCertificates => true,
            Method::Range => pb::RangeRequest::decode(call.message.clone())?.serializable,
            _ => false,
        };
        Ok((self.learner && !served).then_some("etcdserver: rpc not supported for learner"))
    }

    /// Returns the error that a permitted caller gets.
    pub(crate) fn after_all(self, call: &Call) -> Result<Option<&'static str>> {
        Ok(match (self.alarm, effect(call)?) {
            (AlarmType::Nospace, Effect::Adds) => Some("etcdserver: mvcc: database space exceeded"),
            (AlarmType::Corrupt, Effect::Takes | Effect::Adds) => Some("etcdserver: corrupt cluster"),
            _ => None,
        })
    }
}

fn effect(call: &Call) -> Result<Effect> {
    Ok(match call.method {
        Method::Put
        | Method::PutNumbered
        | Method::LeaseGrant
        | Method::Lock
        | Method::Campaign
        | Method::Proclaim
        | Method::LockSession
        | Method::LockAcquire => Effect::Adds,
        Method::DeleteRange
        | Method::Compact
        | Method::AdminImportZnodes
        | Method::LeaseRevoke
        | Method::Unlock
        | Method::Resign
        | Method::LockRelease => Effect::Takes,
        Method::Txn => of_txn(&pb::TxnRequest::decode(call.message.clone())?),
        _ => Effect::None,
    })
}

/// Returns the larger effect of both branches, regardless of which one runs.
fn of_txn(txn: &pb::TxnRequest) -> Effect {
    let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    let of_op = |request: &Request| match request {
        Request::RequestPut(_) => Effect::Adds,
        Request::RequestDeleteRange(_) => Effect::Takes,
        // As in etcd, a nested transaction goes through the log even if it only reads.
        Request::RequestTxn(txn) => of_txn(txn).max(Effect::Takes),
        Request::RequestRange(_) => Effect::None,
    };
    ops.map(of_op).max().unwrap_or(Effect::None)
}
