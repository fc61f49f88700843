//! Appends proposals to the log, or forwards them to the leader.

use conclave_state::error::Error;
use conclave_storage::fs::LogIo;

use super::{Brought, Driver, Effects, Proposal};
use crate::raft::{
    batching::Progress,
    conf_changes,
    core::Standing,
    forward::Fate,
    message::Message,
    proposals::{Road, refusal},
    request::Ticket,
};

impl<Io: LogIo> Driver<Io> {
    /// Appends a step's proposals as one batch, or forwards them to the leader.
    pub(super) fn propose(&mut self, now_ms: u64, brought: Brought, effects: &mut Effects) {
        let Standing { term, leader, leading, sole, .. } = self.core.standing();
        if leading {
            self.proposals.lead(term);
        }
        let transferring = self.core.transferring();
        self.gather.add(brought.theirs);
        let at = Progress { leading, syncing: self.durable < self.submitted, applied: self.applied };
        let gathers_until = if sole { None } else { self.gather.until_ms(now_ms, &at) };
        let gathers = gathers_until.is_some();
        let mut theirs = Vec::new();
        let due = if leading && gathers { Vec::new() } else { self.gather.take() };
        for message in due {
            match self.proposals.judge(&message, leading.then_some(term)) {
                Fate::Take if !transferring => theirs.push(message),
                Fate::Take | Fate::Refuse => effects.send.push(refusal(message, false)),
                Fate::Drop => {}
            }
        }
        let road = match leader {
            Some(_) if leading && !transferring && !gathers => Road::Here,
            Some(leader) if !leading && !gathers => Road::To(leader, term),
            _ => Road::None,
        };
        let ours = self.proposals.ready(now_ms, road, term, brought.ours, &mut effects.rejected);
        effects.again_ms = gathers_until.filter(|_| self.proposals.are_parked() || !self.gather.is_empty());
        match road {
            Road::Here => self.append(now_ms, theirs, ours, effects),
            Road::To(leader, term) => self.proposals.forward(now_ms, leader, term, ours, &mut effects.send),
            Road::None => assert!(ours.is_empty(), "all proposals are parked while there is no route to a leader"),
        }
    }

    fn append(&mut self, now_ms: u64, mut theirs: Vec<Message>, mut ours: Vec<Proposal>, effects: &mut Effects) {
        for proposal in ours.extract_if(.., |proposal| conf_changes::is_change(&proposal.data)) {
            self.changes.add(now_ms, proposal, &mut effects.rejected);
        }
        for message in &mut theirs {
            for entry in message.entries.extract_if(.., |entry| conf_changes::is_change(&entry.data)) {
                // No local request waits for it. The proposer responds when it applies the entry.
                let proposal = Proposal { ticket: Ticket(0), data: entry.data };
                self.changes.add(now_ms, proposal, &mut effects.rejected);
            }
        }
        theirs.retain(|message| !message.entries.is_empty());
        if theirs.is_empty() && ours.is_empty() {
            return;
        }
        let forwarded = theirs.iter().flat_map(|message| &message.entries).map(|entry| entry.data.clone());
        if !self.core.propose(forwarded.chain(ours.iter().map(|proposal| proposal.data.clone()))) {
            // Too much is uncommitted. Nothing was appended, so a definite rejection is safe.
            effects.rejected.extend(ours.iter().map(|proposal| (proposal.ticket, Error::RequestTooManyRequests)));
            effects.send.extend(theirs.into_iter().map(|message| refusal(message, true)));
        } else if !self.standing.sole {
            // No other leader can overwrite the entries of a sole voter.
            let term = self.core.standing().term;
            ours.into_iter().for_each(|proposal| self.proposals.outstanding.add(now_ms, term, proposal));
        }
    }
}
