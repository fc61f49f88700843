//! L4: an ended lease cannot be renewed, unless its ID is granted again.

use std::collections::BTreeMap;

use conclave_storage::types::{LeaseId, MemberId};
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Final {
    /// All clocks when the lease ended.
    ended: BTreeMap<LeaseId, Vec<(MemberId, u64)>>,
}

impl Invariant for Final {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Decided(decided) => {
                let entry = committed.at(decided.slot.index).and_then(|known| known.entry.as_ref());
                let kind = entry.and_then(|entry| entry.command.as_ref()?.kind.as_ref());
                if let (Some(Kind::LeaseGrant(r) | Kind::EssentialLeaseGrant(r)), Ok(_)) = (kind, &decided.reply) {
                    self.ended.remove(&LeaseId(r.id));
                }
                self.ended.extend(decided.ended().into_iter().map(|id| (id, decided.clocks.clone())));
            }
            Observation::Renewed(renewed) => {
                let Some(ended) = self.ended.get(&renewed.lease) else { return Ok(()) };
                let called = |member| renewed.called.iter().find(|(one, _)| one == member).map(|(_, at)| *at);
                let before = ended.iter().any(|(member, at)| called(member).is_some_and(|called| called <= *at));
                must(before, || format!("lease {} was renewed after it had ended", renewed.lease))?;
            }
            _ => {}
        }
        Ok(())
    }
}
