//! Decides whether the cluster may have made progress without this member while it held a proposal.
//!
//! A member that is cut off from its peers may be cut off from its clients too. It then never sees a client hang up and
//! write through another member. So it fails the proposals that it held in that time, although their calls seem open.
//!
//! An election is no such time for a member that takes part in it, because no member can commit a write meanwhile.
//!
//! The driver reports each step, message and refused connection. `proposals` then asks two questions:
//!
//! - [`Isolation::may_be_overtaken`]: did a proposal wait while this member was suspended or heard from no leader?
//! - [`Isolation::may_resubmit_in`]: did this member *witness* the start of a term? It did if it won the election, or
//!   was asked for its vote after the old leader had exited.
//!
//! `Mutant::EndedCallIsProposed` is a planted defect for tests, which disables both checks.

use conclave_storage::{
    mutants::{self, Mutant},
    types::{LogIndex, MemberId, Term},
};

use super::{
    core::RaftStatus,
    message::{Message, MessageKind},
};

#[derive(Debug)]
pub(crate) struct Isolation {
    /// A shorter delay is no worse than that of a message on a network that can elect leaders.
    tolerance_ms: u64,
    /// When this member last led, heard from a leader or took part in an election.
    contact_ms: Option<u64>,
    last_step_ms: u64,
    /// Proposals that have been delayed since before this time must fail.
    overtaken_before_ms: u64,
    last_leader: Option<MemberId>,
    /// That leader has refused a connection since its last message.
    leader_has_exited: bool,
    /// The last term whose leader is known to have committed nothing before this member could reach it.
    witnessed_term: Term,
}

impl Isolation {
    pub(crate) fn new(election_ms: u64) -> Self {
        Self {
            tolerance_ms: election_ms / 2,
            contact_ms: None,
            last_step_ms: 0,
            overtaken_before_ms: 0,
            last_leader: None,
            leader_has_exited: false,
            witnessed_term: Term(0),
        }
    }

    /// Called in every step. A process that was suspended may not have seen its clients hang up yet.
    pub(crate) fn step(&mut self, now_ms: u64, status: RaftStatus) {
        if now_ms > self.last_step_ms + self.tolerance_ms {
            self.overtaken_before_ms = now_ms - self.tolerance_ms;
        }
        self.last_step_ms = now_ms;

        if status.leading {
            self.record_leader(now_ms, status.leader);
            self.witnessed_term = status.term;
        }
    }

    /// Takes a message of the current term or a later one. `log_end` returns the position of the last local entry.
    pub(crate) fn record_message(
        &mut self,
        now_ms: u64,
        message: &Message,
        log_end: impl FnOnce() -> (Term, LogIndex),
    ) {
        match message.kind {
            MessageKind::Append | MessageKind::Heartbeat => {
                if self.is_out_of_contact(now_ms) {
                    self.overtaken_before_ms = now_ms - self.tolerance_ms;
                }
                self.record_leader(now_ms, Some(message.from));
            }
            MessageKind::RequestVote if !self.has_missed_writes(now_ms, message, log_end()) => {
                self.contact_ms = Some(now_ms);
                // TCP can deliver an old request when a partition ends, but a partition refuses no connections.
                if self.leader_has_exited {
                    self.witnessed_term = message.term;
                }
            }
            _ => {}
        }
    }

    /// Returns whether a candidate's log shows that the cluster went on without this member. One that was in contact
    /// until just now lacks only entries that were in flight.
    fn has_missed_writes(&self, now_ms: u64, vote_request: &Message, (term, index): (Term, LogIndex)) -> bool {
        vote_request.log_term > term || (vote_request.index > index && self.is_out_of_contact(now_ms))
    }

    pub(crate) fn connection_refused(&mut self, member: MemberId) {
        if self.last_leader == Some(member) {
            self.leader_has_exited = true;
        }
    }

    fn record_leader(&mut self, now_ms: u64, leader: Option<MemberId>) {
        self.contact_ms = Some(now_ms);
        self.last_leader = leader;
        self.leader_has_exited = false;
    }

    pub(crate) fn is_out_of_contact(&self, now_ms: u64) -> bool {
        self.contact_ms.is_some_and(|contact_ms| now_ms > contact_ms + self.tolerance_ms)
    }

    /// Returns whether a later write of the same client may have overtaken a delayed proposal.
    pub(crate) fn may_be_overtaken(&self, delayed_since_ms: u64) -> bool {
        delayed_since_ms < self.overtaken_before_ms && !mutants::is(Mutant::EndedCallIsProposed)
    }

    /// Returns whether proposals that were lost with an earlier leader may go to the leader of `term`.
    pub(crate) fn may_resubmit_in(&self, term: Term) -> bool {
        self.witnessed_term == term || mutants::is(Mutant::EndedCallIsProposed)
    }
}
