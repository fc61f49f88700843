//! V1: the agreed feature level never falls, and never rises above a voter's reported level.

use std::collections::BTreeMap;

use conclave_state::state::Reply;
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Levels {
    announced: BTreeMap<MemberId, u32>,
    agreed: u32,
}

impl Invariant for Levels {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        let entry = committed.at(decided.slot.index).and_then(|known| known.entry.as_ref());
        let kind = entry.and_then(|entry| entry.command.as_ref()?.kind.as_ref());
        if let (Some(Kind::MemberVersion(r)), Ok(Reply::Done)) = (kind, &decided.reply) {
            self.announced.insert(MemberId(r.member), r.level);
        }
        let (table, index) = (committed.table(), decided.slot.index);
        let level = decided.level;
        must(level >= self.agreed, || format!("entry {index} takes the level back from {} to {level}", self.agreed))?;
        if level > self.agreed {
            let below =
                table.config.voters.iter().find(|voter| self.announced.get(voter).is_some_and(|one| *one < level));
            must(below.is_none(), || format!("entry {index}: level {level} is agreed upon above a voter's"))?;
        }
        self.agreed = level;
        Ok(())
    }
}
