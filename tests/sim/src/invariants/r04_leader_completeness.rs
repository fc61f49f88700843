//! R4: an entry that was committed is in the log of every later leader (Raft paper, figure 3: leader completeness).

use std::collections::BTreeMap;

use conclave_storage::types::{MemberId, Term};

use super::{CheckResult, CommittedHistory, Invariant, Observation, logs::Logs, must};

#[derive(Default)]
pub(super) struct Completeness {
    terms: BTreeMap<MemberId, Term>,
    logs: Logs,
}

impl Invariant for Completeness {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        self.logs.follow(observation);
        let Observation::RaftStatus(member, status) = observation else { return Ok(()) };
        if !status.leading || self.terms.insert(*member, status.term) == Some(status.term) {
            return Ok(());
        }
        let log = self.logs.of(*member);
        let mut index = log.base.0.next();
        // Truncated entries were applied, so R5 covers them.
        while index <= committed.applied() {
            let decided = committed.at(index).expect("up to the last").slot;
            must(decided.term > status.term || log.at(index) == Some(&decided), || {
                format!("m{member} leads term {} without entry {index} of term {}", status.term, decided.term)
            })?;
            index = index.next();
        }
        Ok(())
    }
}
