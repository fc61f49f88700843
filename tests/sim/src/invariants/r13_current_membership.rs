//! R13: a member does not campaign while a membership change that it knows to be committed is unapplied. It would count
//! votes by an old configuration.

use std::collections::BTreeMap;

use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::{LogIndex, MemberId};

use super::{CheckResult, CommittedHistory, Invariant, Observation, logs::Logs, must};

#[derive(Default)]
pub(super) struct CurrentMembership {
    logs: Logs,
    applied: BTreeMap<MemberId, LogIndex>,
}

impl Invariant for CurrentMembership {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        self.logs.follow(observation);
        match observation {
            Observation::Started(started) => drop(self.applied.insert(started.member, started.applied)),
            Observation::Applied(member, slot, _) => drop(self.applied.insert(*member, slot.index)),
            // A vote request carries the commit index at the start of its campaign.
            Observation::Sent(message)
                if matches!(message.kind, MessageKind::RequestPreVote | MessageKind::RequestVote) =>
            {
                let (member, log) = (message.from, self.logs.of(message.from));
                let applied = self.applied.get(&member).copied().unwrap_or_default();
                for slot in (applied.0 + 1..=message.commit.0).filter_map(|index| log.at(LogIndex(index))) {
                    must(!slot.change, || format!("m{member} campaigns before applying the change at {}", slot.index))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
