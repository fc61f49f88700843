//! K8: no request executes twice, even if forwarded or retried, and a rejected request never executes. Requests are
//! identified by ID, and effects by unique values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_storage::types::LogIndex;
use conclave_wire::conclave::raft::v1::RequestId;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Call, Op};

#[derive(Default)]
pub(super) struct Once {
    executed: BTreeMap<(u64, u64, u64), LogIndex>,
    /// The log index that wrote each unique value.
    written: BTreeMap<Bytes, LogIndex>,
    open: BTreeMap<Op, Bytes>,
    rejected: BTreeSet<Bytes>,
}

/// Returns a value's unique prefix, up to the first dot.
pub(crate) fn unique_of(value: &[u8]) -> Bytes {
    let end = value.iter().position(|byte| *byte == b'.').unwrap_or(value.len());
    Bytes::copy_from_slice(&value[..end])
}

impl Invariant for Once {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Called(op, Call::Write { unique: Some(unique) }) => {
                drop(self.open.insert(*op, unique.clone()))
            }
            Observation::Responded(op, _) | Observation::Lost(op) => drop(self.open.remove(op)),
            Observation::Rejected(op) => {
                if let Some(unique) = self.open.remove(op) {
                    must(!self.written.contains_key(&unique), || format!("op {op} was rejected but executed"))?;
                    self.rejected.insert(unique);
                }
            }
            Observation::Decided(decided) if !decided.changes.is_empty() => {
                let index = decided.slot.index;
                let entry = committed.at(index).and_then(|known| known.entry.as_ref());
                let id = entry.and_then(|entry| entry.header.as_ref()?.request_id);
                if let Some(RequestId { member, boot, sequence }) = id.filter(|id| id.sequence != 0) {
                    let first = *self.executed.entry((member, boot, sequence)).or_insert(index);
                    must(first == index, || {
                        format!("request {sequence} of m{member} executes at {first} and {index}")
                    })?;
                }
                // Recipes write the same values again and again.
                let others =
                    decided.changes.iter().filter(|change| !change.kv.key.starts_with(crate::tenants::KEYS.as_bytes()));
                for change in others.filter(|change| !change.kv.value.is_empty()) {
                    let unique = unique_of(&change.kv.value);
                    must(!self.rejected.contains(&unique), || format!("a refused request executes at {index}"))?;
                    let first = *self.written.entry(unique).or_insert(index);
                    must(first == index, || format!("one value is written at {first} and at {index}"))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
