//! L7: no renewal is acknowledged for a lease that a committed entry has ended, even if no member has applied that entry.
//! The lease must exist at some commit index between the request and its response.

use std::{collections::BTreeMap, ops::RangeInclusive};

use conclave_storage::types::{LeaseId, LogIndex};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct CommittedEnds {
    /// The highest commit index of any member.
    commit: u64,
    /// The lease of each open call, and the commit index at its start.
    open: BTreeMap<u64, (LeaseId, u64)>,
    /// Acknowledged renewals whose entries are not in the history yet.
    unchecked: Vec<(LeaseId, RangeInclusive<u64>)>,
}

impl Invariant for CommittedEnds {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::RaftStatus(_, status) => self.commit = self.commit.max(status.commit.0),
            Observation::RenewalBegan(call, lease) => drop(self.open.insert(*call, (*lease, self.commit))),
            Observation::RenewalAcknowledged(call) => {
                self.unchecked.extend(self.open.get(call).map(|(lease, first)| (*lease, *first..=self.commit)));
            }
            Observation::CallEnded(call) => drop(self.open.remove(call)),
            _ => {}
        }

        for (lease, indexes) in self.unchecked.extract_if(.., |(_, indexes)| *indexes.end() <= committed.applied().0) {
            let mut states = indexes.clone().filter_map(|index| committed.at(LogIndex(index)));
            let exists = states.any(|state| state.leases.iter().any(|(id, _)| *id == lease));
            must(exists, || format!("lease {lease} was renewed, but does not exist at the entries {indexes:?}"))?;
        }
        Ok(())
    }
}
