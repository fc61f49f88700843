//! K1: strict serializability, checked by revision. Each response matches the model at its revision. That revision is
//! at least the highest one returned before the request began, and higher if the request created it. Serializable reads
//! may be stale, but must match their revision.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Call, ClientResponse, Op};

#[derive(Default)]
pub(super) struct Serializable {
    /// Pending requests, with the highest revision returned before each began.
    open: BTreeMap<Op, (Call, Revision)>,
    acknowledged: Revision,
}

impl Serializable {
    fn check_response(&mut self, op: Op, response: &ClientResponse, committed: &CommittedHistory) -> CheckResult {
        let Some((call, floor)) = self.open.remove(&op) else {
            return Err(format!("op {op} got an unrequested or duplicate response"));
        };
        match (response, &call) {
            (ClientResponse::Write { index, reply, revision }, Call::Write { .. }) => {
                let Some(decided) = committed.at(*index) else {
                    return Err(format!("op {op} returned entry {index}, which no member applied"));
                };
                let expected = &decided.expected;
                must(*reply == expected.reply && *revision == expected.revision, || {
                    format!("op {op}, entry {index}, returned {reply:?} at {revision}, expected {expected:?}")
                })?;
                let late = if expected.created_revision { *revision > floor } else { *revision >= floor };
                must(late, || format!("op {op} took effect at {revision}, but {floor} was returned before it began"))?;
                self.acknowledged = self.acknowledged.max(*revision);
                Ok(())
            }
            (ClientResponse::Read { revision, kvs }, Call::Read { range, linearizable }) => {
                must(*kvs == committed.read(range, *revision), || {
                    format!("op {op} read {range:?} at {revision} and found {kvs:?}")
                })?;
                must(!linearizable || *revision >= floor, || {
                    format!("op {op} read at {revision}, but {floor} was returned before it began")
                })?;
                if *linearizable {
                    self.acknowledged = self.acknowledged.max(*revision);
                }
                Ok(())
            }
            _ => Err(format!("op {op} got the unexpected response {response:?}")),
        }
    }
}

impl Invariant for Serializable {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Called(_, Call::Members) | Observation::Responded(_, ClientResponse::Members { .. }) => Ok(()),
            Observation::Called(op, call) => {
                self.open.insert(*op, (call.clone(), self.acknowledged));
                Ok(())
            }
            Observation::Lost(op) | Observation::Rejected(op) => {
                self.open.remove(op);
                Ok(())
            }
            Observation::Responded(op, response) => self.check_response(*op, response, committed),
            _ => Ok(()),
        }
    }
}
