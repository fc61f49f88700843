//! R8: a leader commits by counting only entries of its own term (Raft paper, section 5.4.2).

use std::collections::BTreeMap;

use conclave_replica::raft::core::RaftStatus;
use conclave_storage::types::MemberId;

use super::{CheckResult, CommittedHistory, Invariant, Observation, logs::Logs, must};

#[derive(Default)]
pub(super) struct OwnTerm {
    raft_status: BTreeMap<MemberId, RaftStatus>,
    logs: Logs,
}

impl Invariant for OwnTerm {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        self.logs.follow(observation);
        match observation {
            Observation::Started(started) => drop(self.raft_status.remove(&started.member)),
            Observation::RaftStatus(member, now) => {
                let before = self.raft_status.insert(*member, *now).unwrap_or_default();
                let leader_view = before.leading && now.leading && before.term == now.term;
                if leader_view && now.commit > before.commit {
                    let term = self.logs.view(*member).and_then(|log| log.term(now.commit));
                    must(term == Some(now.term), || {
                        format!("m{member} in term {} counted entry {} of term {term:?}", now.term, now.commit)
                    })?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
