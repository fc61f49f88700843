//! M2: a member without a vote never decides, outvotes or blocks anything for the voters.
//!
//! It does not campaign or lead, and its vote elects nobody. It raises no alarm, compacts nothing, and no voter's
//! snapshot waits for its own. R9 checks that its copy of an entry does not count towards a commit.
//!
//! Members learn of a promotion at different times, so this judges only members that have never had a vote.

use std::collections::{BTreeMap, BTreeSet};

use conclave_replica::raft::message::MessageKind;
use conclave_state::alarm;
use conclave_storage::types::{LogIndex, MemberId, Term};
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::table::Config;

#[derive(Default)]
pub(super) struct NonVoters {
    /// Every committed configuration so far.
    configs: Vec<Config>,
    /// The members that voted for each candidate and term.
    votes: BTreeMap<(MemberId, Term), BTreeSet<MemberId>>,
}

impl NonVoters {
    fn has_had_vote(&self, member: MemberId) -> bool {
        self.configs.iter().any(|config| config.voters.contains(&member))
    }

    fn check_election(&self, leader: MemberId, term: Term) -> CheckResult {
        must(self.has_had_vote(leader), || format!("m{leader} leads term {term} without a vote"))?;
        let Some(votes) = self.votes.get(&(leader, term)) else { return Ok(()) };

        let elects = |config: &Config| {
            let supporters = config.voters.iter().filter(|voter| **voter == leader || votes.contains(voter));
            supporters.count() > config.voters.len() / 2
        };
        must(votes.iter().all(|member| self.has_had_vote(*member)) || self.configs.iter().any(elects), || {
            format!("m{leader} won term {term} through a member without a vote: {votes:?}")
        })
    }

    /// Returns the member that raised an alarm on its own account in this entry. The simulated administrator, whose
    /// requests any member may relay, raises only CORRUPT for a named member.
    fn alarm_raiser(index: LogIndex, committed: &CommittedHistory) -> Option<MemberId> {
        let decided = committed.at(index)?;
        let Kind::Alarm(command) = decided.command()? else { return None };
        let is_own = command.r#type == alarm::Kind::NO_SPACE.0 || command.member == 0;
        decided.proposer().filter(|_| command.raised && is_own)
    }
}

/// Returns the member that proposed this entry, if it is an automatic compaction.
fn compactor(index: LogIndex, committed: &CommittedHistory) -> Option<MemberId> {
    let decided = committed.at(index)?;
    decided.proposer().filter(|_| matches!(decided.command(), Some(Kind::Compact(compact)) if compact.automatic))
}

impl Invariant for NonVoters {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Bootstrapped(_) | Observation::Rebootstrapped(_) => {
                self.configs = vec![committed.table().config.clone()];
            }
            Observation::Decided(decided) => {
                if decided.slot.change {
                    self.configs.push(committed.table().config.clone());
                }
                if let Some(member) = Self::alarm_raiser(decided.slot.index, committed) {
                    must(self.has_had_vote(member), || format!("m{member} raises an alarm without a vote"))?;
                }
                if let Some(member) = compactor(decided.slot.index, committed) {
                    must(self.has_had_vote(member), || format!("m{member} compacts without a vote"))?;
                }
            }
            Observation::Sent(message) if message.kind == MessageKind::RequestVote => {
                must(self.has_had_vote(message.from), || format!("m{} campaigns without a vote", message.from))?;
            }
            Observation::Sent(message) if message.kind == MessageKind::RequestVoteResponse && !message.reject => {
                self.votes.entry((message.to, message.term)).or_default().insert(message.from);
            }
            Observation::RaftStatus(member, status) if status.leading => self.check_election(*member, status.term)?,
            Observation::SnapshotWaits { member, ahead, applied } => {
                let is_voter = committed.at(*applied).is_some_and(|known| known.table.config.voters.contains(member));
                must(!is_voter || ahead.iter().all(|other| self.has_had_vote(*other)), || {
                    format!("the snapshot for voter m{member} waits for a member without a vote: {ahead:?}")
                })?;
            }
            _ => {}
        }
        Ok(())
    }
}
