//! Decides whether the cluster may have made progress without this member while it held a proposal.
//!
//! For example, a client sends `x = 1` to this member, which a partition then cuts off from its peers and the client.
//! The client gives up and writes `x = 2` through another member: that write *overtakes* the first. This member never
//! saw the client hang up. If it submitted `x = 1` after the partition, it would undo the later write. So it fails the
//! proposals that it held while it was cut off, although their calls seem open.
//!
//! A member that takes part in an election has no leader either. Its proposals may keep waiting, because no member can
//! commit a write meanwhile.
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
    /// A silence or pause up to this long is ignored. A working network could delay a proposal just as much.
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

    /// Called in every step.
    pub(crate) fn step(&mut self, now_ms: u64, status: RaftStatus) {
        // Steps run at every tick, so a long gap means that the process was suspended. It may not have noticed yet that
        // clients hung up meanwhile.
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
                // If this message ends a silence, the leader may have committed other writes meanwhile.
                if self.is_out_of_contact(now_ms) {
                    self.overtaken_before_ms = now_ms - self.tolerance_ms;
                }
                self.record_leader(now_ms, Some(message.from));
            }
            MessageKind::RequestVote if !self.has_missed_writes(now_ms, message, log_end()) => {
                self.contact_ms = Some(now_ms);
                // The request alone does not prove that the election is happening now: TCP may deliver an old one when
                // a partition ends. A refused connection shows that the old leader exited and its host was reachable.
                if self.leader_has_exited {
                    self.witnessed_term = message.term;
                }
            }
            _ => {}
        }
    }

    /// Returns whether a candidate's log shows that the cluster went on without this member. An entry of a later term
    /// always does. A longer log does only after a silence, since the extra entries may otherwise have been in flight.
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
