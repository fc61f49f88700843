//! Appends proposals to the log, or forwards them to the leader.
//!
//! *Local* proposals come from this member, and *forwarded* ones from a member that takes it for the leader. A local
//! proposal that cannot proceed is *parked* in `Driver::proposals`, and is tried again in each later step.
//!
//! | This member | Local proposals | Forwarded proposals |
//! |---|---|---|
//! | Leads | Appended | Appended |
//! | Leads, and waits for the next batch | Parked | Kept in `Driver::batcher` |
//! | Transfers its leadership, or knows no leader | Parked | Returned to the sender |
//! | Follows | Sent to the leader, or parked until the next batch | Returned to the sender |
//!
//! A forwarded message of which a copy may have been appended already is dropped instead (`raft::forward`).

use conclave_state::error::Error;
use conclave_storage::fs::LogIo;

use super::{Driver, Effects, Proposal};
use crate::raft::{
    batching::Progress,
    conf_changes,
    core::RaftStatus,
    forward::ForwardAction,
    message::Message,
    proposals::{RejectionCause, Route, rejection},
    request::RequestToken,
};

/// The local and forwarded proposals among a step's inputs.
#[derive(Default)]
pub(super) struct StepProposals {
    pub(super) local: Vec<Proposal>,
    pub(super) forwarded: Vec<Message>,
}

impl<Io: LogIo> Driver<Io> {
    /// Appends a step's proposals as one batch, or forwards them to the leader.
    pub(super) fn propose(&mut self, now_ms: u64, proposals: StepProposals, effects: &mut Effects) {
        let status = self.core.raft_status();
        let RaftStatus { term, leader, leading, sole: is_only_voter, .. } = status;

        // While this member is cut off, a client may give up on a call and write through another member, *overtaking*
        // the call. Proposing the old write afterwards would undo the new one, so tell the request handlers which calls
        // are too old to propose. The only voter cannot be cut off.
        self.proposals.isolation.step(now_ms, status);
        if !is_only_voter {
            effects.calls_overtaken_before_ms = self.proposals.isolation.calls_overtaken_before_ms(now_ms);
        }
        if leading {
            self.proposals.accept_forwarded_in(term);
        }

        // While a batch is in flight, proposals wait briefly so that they share the next one.
        let transferring = self.core.transferring();
        self.batcher.add(proposals.forwarded);
        let progress =
            Progress { leading, syncing: self.steps.is_syncing(), committed: status.commit, applied: self.applied };
        let batch_deadline = if is_only_voter { None } else { self.batcher.until_ms(now_ms, &progress) };
        let is_batching = batch_deadline.is_some();

        // A forwarded proposal is never passed on to a third member. If this member cannot append it, it goes back to
        // its sender.
        let mut forwarded = Vec::new();
        let due = if leading && is_batching { Vec::new() } else { self.batcher.take() };
        for message in due {
            match self.proposals.decide_forwarded(&message, leading.then_some(term)) {
                ForwardAction::Take if !transferring => forwarded.push(message),
                ForwardAction::Take | ForwardAction::Reject => {
                    effects.send.push(rejection(message, RejectionCause::Unavailable));
                }
                ForwardAction::Drop => {}
            }
        }

        let route = match leader {
            None => Route::Unavailable,
            Some(_) if transferring => Route::Unavailable,
            Some(_) if is_batching => Route::NextBatch,
            Some(_) if leading => Route::Local,
            Some(leader) => Route::To(leader, term),
        };
        let local = self.proposals.take_ready(now_ms, route, term, proposals.local, &mut effects.rejected);
        let any_are_waiting = self.proposals.are_parked() || !self.batcher.is_empty();
        effects.next_step_ms = if any_are_waiting { batch_deadline } else { None };

        match route {
            Route::Local => self.append(now_ms, forwarded, local, effects),
            Route::To(leader, term) => self.proposals.forward(now_ms, leader, term, local, &mut effects.send),
            Route::Unavailable | Route::NextBatch => {
                assert!(local.is_empty(), "all proposals are parked while there is no route to a leader")
            }
        }
    }

    /// Appends proposals to this leader's log.
    fn append(&mut self, now_ms: u64, mut forwarded: Vec<Message>, mut local: Vec<Proposal>, effects: &mut Effects) {
        // Membership changes have their own queue, because Raft takes only one at a time.
        for proposal in local.extract_if(.., |proposal| conf_changes::is_change(&proposal.data)) {
            self.queued_changes.add(now_ms, proposal, &mut effects.rejected);
        }
        for message in &mut forwarded {
            for entry in message.entries.extract_if(.., |entry| conf_changes::is_change(&entry.data)) {
                // No local request waits for it. The proposer responds when it applies the entry.
                let proposal = Proposal::new(RequestToken::NONE, entry.data);
                self.queued_changes.add(now_ms, proposal, &mut effects.rejected);
            }
        }
        forwarded.retain(|message| !message.entries.is_empty());
        if forwarded.is_empty() && local.is_empty() {
            return;
        }

        let forwarded_commands = forwarded.iter().flat_map(|message| &message.entries).map(|entry| entry.data.clone());
        let local_commands = local.iter().map(|proposal| proposal.data.clone());
        if !self.core.propose(forwarded_commands.chain(local_commands)) {
            // Too much is uncommitted. Nothing was appended, so a definite rejection is safe.
            effects.rejected.extend(local.iter().map(|proposal| (proposal.token, Error::RequestTooManyRequests)));
            effects.send.extend(forwarded.into_iter().map(|message| rejection(message, RejectionCause::Overloaded)));
        } else if !self.raft_status.sole {
            // Remember the proposals until they commit, because a later leader may overwrite their entries. That cannot
            // happen to a sole voter.
            let term = self.core.raft_status().term;
            local.into_iter().for_each(|proposal| self.proposals.outstanding.add(now_ms, term, proposal));
        }
    }
}
