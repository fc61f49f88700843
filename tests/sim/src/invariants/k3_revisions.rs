//! K3: each request that changes keys increments the revision, and nothing else changes it within a cluster.

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Revisions(Option<Revision>);

impl Invariant for Revisions {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        if let Observation::Rebootstrapped(_) = observation {
            self.0 = Some(committed.position().revision);
        }
        let Observation::Decided(decided) = observation else { return Ok(()) };
        let before = self.0.unwrap_or(Revision::FIRST);
        let index = decided.slot.index;
        let expected = &committed.at(index).expect("it was just decided").expected;
        if expected.repeated {
            return must(decided.changes.is_empty(), || format!("entry {index} is a retry but made changes"));
        }
        let due = if decided.changes.is_empty() { before } else { before.next() };
        self.0 = Some(due);
        must(decided.revision == due, || format!("entry {index} produced revision {} after {before}", decided.revision))
    }
}
