//! R1: a term has at most one leader (Raft paper, figure 3: election safety).

use std::collections::BTreeMap;

use conclave_storage::types::{MemberId, Term};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct OneLeader(BTreeMap<Term, MemberId>);

impl Invariant for OneLeader {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::RaftStatus(member, status) = observation else { return Ok(()) };
        if !status.leading {
            return Ok(());
        }
        let known = *self.0.entry(status.term).or_insert(*member);
        must(known == *member, || format!("m{known} and m{member} both lead term {}", status.term))
    }
}
