//! M1: member lists are correct and linearizable, and a removed ID never returns.

use std::collections::{BTreeMap, BTreeSet};

use conclave_storage::types::{LogIndex, MemberId};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::{Call, ClientResponse, Op};

#[derive(Default)]
pub(super) struct Members {
    /// The highest index in any response.
    reported: LogIndex,
    /// The value of `reported` when each pending request began.
    open: BTreeMap<Op, LogIndex>,
    removed: BTreeSet<MemberId>,
}

impl Invariant for Members {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Called(op, Call::Members) => drop(self.open.insert(*op, self.reported)),
            Observation::Lost(op) | Observation::Rejected(op) => drop(self.open.remove(op)),
            Observation::Responded(op, ClientResponse::Members { applied, members }) => {
                let Some(floor) = self.open.remove(op) else {
                    return Err(format!("op {op} got an unrequested member list"));
                };
                must(*applied >= floor, || format!("op {op} saw entry {applied} after {floor} had been returned"))?;
                let known = committed.at(*applied).map(|known| known.table.list());
                must(known.is_none_or(|known| known == *members), || {
                    format!("op {op} got the wrong members for entry {applied}: {members:?}")
                })?;
                self.reported = self.reported.max(*applied);
            }
            Observation::Responded(_, ClientResponse::Write { index, .. }) => self.reported = self.reported.max(*index),
            Observation::Decided(decided) if decided.slot.change => {
                let table = committed.table();
                let back = self.removed.iter().find(|id| table.members.contains_key(id) || !table.removed.contains(id));
                must(back.is_none(), || format!("entry {} reuses a removed ID", decided.slot.index))?;
                self.removed.clone_from(&table.removed);
            }
            _ => {}
        }
        Ok(())
    }
}
