//! R5: state machine safety. At each index, every member applies the same entry with the same outcome, across restarts.

use std::collections::BTreeMap;

use conclave_storage::types::{LogIndex, MemberId};

use super::{CheckResult, CommittedHistory, Invariant, Observation, Outcome, must};

#[derive(Default)]
pub(super) struct SameState {
    outcomes: BTreeMap<LogIndex, Outcome>,
    applied: BTreeMap<MemberId, LogIndex>,
}

impl Invariant for SameState {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Started(started) => {
                self.applied.insert(started.member, started.applied);
            }
            Observation::Installed(member, index) => {
                let before = self.applied.insert(*member, *index).unwrap_or_default();
                must(*index > before, || format!("m{member} went from {before} back to {index}"))?;
            }
            Observation::Applied(member, slot, outcome) => {
                let before = self.applied.insert(*member, slot.index).unwrap_or_default();
                must(slot.index == before.next(), || format!("m{member} applied {} after {before}", slot.index))?;
                let decided = committed.at(slot.index).map(|decided| decided.slot);
                must(decided.is_none_or(|decided| decided == *slot), || {
                    format!("m{member} applied a conflicting entry {}: {slot:?}, {decided:?}", slot.index)
                })?;
                let known = *self.outcomes.entry(slot.index).or_insert(*outcome);
                // Only members with watchers collect changes. The oracle always does, and reports first.
                let reported = outcome.changes.is_none() || known.changes == outcome.changes;
                must(reported && known.rest == outcome.rest, || {
                    format!("entry {} had a different outcome on m{member}", slot.index)
                })?;
            }
            _ => {}
        }
        Ok(())
    }
}
