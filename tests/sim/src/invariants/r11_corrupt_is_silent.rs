//! R11: a member that lost synced log data neither votes nor acknowledges until it recovers, because it may have lost
//! acknowledged entries.

use std::collections::BTreeSet;

use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::MemberId;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct CorruptIsSilent(BTreeSet<MemberId>);

impl Invariant for CorruptIsSilent {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Damaged(member) => drop(self.0.insert(*member)),
            Observation::Recovered(member) => drop(self.0.remove(member)),
            Observation::Sent(message) if !message.reject && self.0.contains(&message.from) => {
                let promises = matches!(
                    message.kind,
                    MessageKind::AppendResponse | MessageKind::RequestVote | MessageKind::RequestVoteResponse
                );
                must(!promises, || format!("m{} has a corrupt log but sends {:?}", message.from, message.kind))?;
            }
            _ => {}
        }
        Ok(())
    }
}
