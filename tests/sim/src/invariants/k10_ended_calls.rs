//! K10: nothing new enters the log for a call that has ended. Once a call is answered or cancelled, its member neither
//! appends nor forwards its write. A message that is already on its way may still arrive.

use std::collections::BTreeSet;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct EndedCalls(BTreeSet<u64>);

impl Invariant for EndedCalls {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::CallEnded(call) => drop(self.0.insert(*call)),
            Observation::Submitted(member, call) => {
                must(!self.0.contains(call), || format!("m{member} submits a write after the end of call {call}"))?;
            }
            _ => {}
        }
        Ok(())
    }
}
