//! R2: a leader never overwrites or deletes entries of its own log, it only appends (Raft paper, figure 3).

use std::collections::BTreeMap;

use conclave_storage::types::{MemberId, Term};

use super::{CheckResult, CommittedHistory, Invariant, Observation, logs::Logs, must};

#[derive(Default)]
pub(super) struct AppendOnly {
    terms: BTreeMap<MemberId, Term>,
    logs: Logs,
}

impl Invariant for AppendOnly {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::RaftStatus(member, status) if status.leading => drop(self.terms.insert(*member, status.term)),
            Observation::RaftStatus(member, _) | Observation::Died(member) => drop(self.terms.remove(member)),
            Observation::Logged(member, slots) => {
                if let (Some(term), Some(first), Some(log)) =
                    (self.terms.get(member), slots.first(), self.logs.view(*member))
                {
                    // Entries of an earlier term were accepted as a follower, in the step of its election.
                    let own = first.term == *term;
                    must(!own || first.index > log.last(), || {
                        format!("m{member} leads term {term} and replaces entry {} of its log", first.index)
                    })?;
                }
            }
            _ => {}
        }
        self.logs.follow(observation);
        Ok(())
    }
}
