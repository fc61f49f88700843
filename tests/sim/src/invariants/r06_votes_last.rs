//! R6: term and vote never regress across a restart, and a member votes once per term. Within a term, acknowledged
//! entries also survive a restart.

use std::collections::BTreeMap;

use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::{LogIndex, MemberId, Term};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct VotesLast {
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// The highest term of a vote or acknowledgement.
    terms: BTreeMap<MemberId, Term>,
    /// The highest acknowledged index in the latest term.
    acknowledged: BTreeMap<MemberId, (Term, LogIndex)>,
}

impl VotesLast {
    fn promise(&mut self, member: MemberId, term: Term) {
        let newest = self.terms.entry(member).or_default();
        *newest = term.max(*newest);
    }

    fn vote(&mut self, member: MemberId, term: Term, to: MemberId) -> CheckResult {
        self.promise(member, term);
        let known = *self.votes.entry((member, term)).or_insert(to);
        must(known == to, || format!("m{member} voted for m{known} and for m{to} in term {term}"))
    }
}

impl Invariant for VotesLast {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Sent(message) if !message.reject => match message.kind {
                MessageKind::RequestVote => self.vote(message.from, message.term, message.from),
                MessageKind::RequestVoteResponse => self.vote(message.from, message.term, message.to),
                MessageKind::AppendResponse => {
                    self.promise(message.from, message.term);
                    let newest = self.acknowledged.entry(message.from).or_default();
                    *newest = (*newest).max((message.term, message.index));
                    Ok(())
                }
                _ => Ok(()),
            },
            Observation::Started(started) => {
                let member = started.member;
                let promised = self.terms.get(&member).copied().unwrap_or_default();
                must(started.term >= promised, || {
                    format!("m{member} starts in term {}, after a promise in term {promised}", started.term)
                })?;
                if let (Some(vote), Some(known)) = (started.vote, self.votes.get(&(member, started.term))) {
                    must(vote == *known, || {
                        format!("m{member} remembers a vote for m{vote}, but gave it to m{known}")
                    })?;
                }
                must(started.vote.is_some() || !self.votes.contains_key(&(member, started.term)), || {
                    format!("m{member} forgot its vote in term {}", started.term)
                })?;
                let (term, index) = self.acknowledged.get(&member).copied().unwrap_or_default();
                let last = started.log.last().map_or(started.base.0, |slot| slot.index);
                must(last >= index || started.term > term, || {
                    format!("m{member} starts with a log up to {last}, but acknowledged {index} in term {term}")
                })
            }
            _ => Ok(()),
        }
    }
}
