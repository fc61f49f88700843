//! Decides whether the cluster may have made progress without this member while it held a proposal.
//!
//! For example, a client sends `x = 1` to this member, which a partition then cuts off from its peers and the client.
//! The client gives up and writes `x = 2` through another member: that write *overtakes* the first. This member never
//! saw the client hang up. If it submitted `x = 1` after the partition, it would undo the later write. So it fails the
//! proposals that it held while it was cut off, although their calls seem open.
//!
//! A member that takes part in an election has no leader either. Its proposals may keep waiting, because no member can
//! commit a write meanwhile. A vote request is the sign of such an election, unless it arrives on a connection that
//! had stalled. TCP then delivers the request when the partition ends, perhaps long after the election.
//!
//! The Raft driver reports each of its steps, each message, and each connection that is refused or resumes after a
//! stall. The module `proposals` asks two main questions:
//!
//! - [`Isolation::may_be_overtaken`]: did a proposal wait while this member was suspended or heard from no leader?
//! - [`Isolation::may_resubmit_in`]: did this member *witness* the start of a term? It did if it won the election, or
//!   was asked for its vote after the old leader had exited.
//!
//! A call can also wait before it has a proposal, for example for a linearizable view. Its handler then checks
//! [`Isolation::calls_overtaken_before_ms`].

use conclave_storage::types::{LogIndex, MemberId, Term};

use super::{
    core::RaftStatus,
    message::{Message, MessageKind},
};

#[derive(Debug)]
pub(crate) struct Isolation {
    /// Being cut off or suspended for up to this long is ignored. A working network could delay a proposal as much.
    tolerance_ms: u64,
    /// When this member last led, heard from a leader or took part in an election. The time since is a *silence*.
    contact_ms: Option<u64>,
    last_step_ms: u64,
    /// The cut-off for *proposals*: those delayed since before this time must fail. It moves when a suspension or
    /// silence ends. Calls without a proposal have a stricter one, [`Self::calls_overtaken_before_ms`].
    overtaken_before_ms: u64,
    /// When this member last learned from a successor that it no longer leads, or 0 if it never has.
    deposed_ms: u64,
    /// True from when this member leads until it hears from a successor. False for a member that never led.
    has_no_successor_yet: bool,
    last_leader: Option<MemberId>,
    /// When `last_leader` was last heard from.
    last_leader_ms: u64,
    /// Until this time, a message of the leader before `last_leader` may be on its way over a working network.
    handover_ends_ms: u64,
    /// `last_leader` has refused a connection since its last message.
    leader_has_exited: bool,
    /// Until this time, a message may be an old one that a stalled connection held up.
    late_messages_until_ms: u64,
    /// The last term whose start this member witnessed. That term's leader committed nothing before this member could
    /// reach that leader.
    witnessed_term: Term,
}

impl Isolation {
    pub(crate) fn new(election_ms: u64) -> Self {
        Self {
            tolerance_ms: election_ms / 2,
            contact_ms: None,
            last_step_ms: 0,
            overtaken_before_ms: 0,
            deposed_ms: 0,
            has_no_successor_yet: false,
            last_leader: None,
            last_leader_ms: 0,
            handover_ends_ms: 0,
            leader_has_exited: false,
            late_messages_until_ms: 0,
            witnessed_term: Term(0),
        }
    }

    /// Detects a suspension of the process, and counts leading as contact. Called in every step of the driver.
    pub(crate) fn step(&mut self, now_ms: u64, status: RaftStatus) {
        // Steps run at every tick, so a long gap means that the process was suspended. It may not have noticed yet that
        // clients hung up meanwhile.
        if now_ms > self.last_step_ms + self.tolerance_ms {
            self.overtaken_before_ms = now_ms - self.tolerance_ms;
        }
        self.last_step_ms = now_ms;

        if status.leading {
            self.record_leader(now_ms, status.leader);
            self.has_no_successor_yet = true;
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
                if self.has_no_successor_yet {
                    self.has_no_successor_yet = false;
                    self.deposed_ms = now_ms;
                } else if self.last_leader != Some(message.from) {
                    self.handover_ends_ms = self.last_leader_ms + self.tolerance_ms;
                }
                self.record_leader(now_ms, Some(message.from));
            }
            // This election may be long over, so the request must not end a silence.
            MessageKind::RequestVote if now_ms < self.late_messages_until_ms => {}
            MessageKind::RequestVote if !self.has_missed_writes(now_ms, message, log_end()) => {
                self.contact_ms = Some(now_ms);
                // Resubmitting lost proposals needs more evidence than a vote request, which could have been held up
                // by a stall too short to be reported. A refused connection shows that the old leader exited while
                // its host was reachable. So its exit explains the silence, not a partition that could hide a new
                // leader's writes, and this request is taken to belong to the election that is now replacing it.
                if self.leader_has_exited {
                    self.witnessed_term = message.term;
                }
            }
            _ => {}
        }
    }

    /// Returns whether a candidate's log shows that the cluster went on without this member. An entry of a later term
    /// always does. A longer log does only after a silence, since the extra entries may otherwise have been in flight.
    fn has_missed_writes(&self, now_ms: u64, vote_request: &Message, (own_term, own_index): (Term, LogIndex)) -> bool {
        vote_request.log_term > own_term || (vote_request.index > own_index && self.is_out_of_contact(now_ms))
    }

    pub(crate) fn connection_refused(&mut self, member: MemberId) {
        if self.last_leader == Some(member) {
            self.leader_has_exited = true;
        }
    }

    /// Records that a stalled connection has begun to deliver its delayed messages, which takes a few round trips.
    pub(crate) fn connection_resumed(&mut self, now_ms: u64) {
        self.late_messages_until_ms = now_ms + self.tolerance_ms;
    }

    fn record_leader(&mut self, now_ms: u64, leader: Option<MemberId>) {
        self.contact_ms = Some(now_ms);
        self.last_leader = leader;
        self.last_leader_ms = now_ms;
        self.leader_has_exited = false;
    }

    pub(crate) fn is_out_of_contact(&self, now_ms: u64) -> bool {
        self.contact_ms.is_some_and(|contact_ms| now_ms > contact_ms + self.tolerance_ms)
    }

    /// Returns whether a later write of the same client may have overtaken a delayed proposal.
    pub(crate) fn may_be_overtaken(&self, delayed_since_ms: u64) -> bool {
        delayed_since_ms < self.overtaken_before_ms
    }

    /// The cut-off for *calls*: those that began before it must not propose anything. It is `overtaken_before_ms`, or
    /// later if this member is still out of contact or has been deposed since.
    pub(crate) fn calls_overtaken_before_ms(&self, now_ms: u64) -> u64 {
        // A leader always counts as in contact, even in a partition. So assume that a deposed leader was cut off until
        // it heard from its successor. `may_be_overtaken` can ignore `deposed_ms`, because a leader appends proposals
        // at once, and `may_resubmit_in` covers those that are then lost.
        let cut_off_until_ms = if self.is_out_of_contact(now_ms) { now_ms } else { self.deposed_ms };
        self.overtaken_before_ms.max(cut_off_until_ms.saturating_sub(self.tolerance_ms))
    }

    /// Returns until when the previous leader may still return proposals. After a silent leader, that time has passed.
    pub(crate) fn handover_ends_ms(&self) -> u64 {
        self.handover_ends_ms
    }

    /// Returns whether proposals that were lost with an earlier leader may go to the leader of `term`.
    pub(crate) fn may_resubmit_in(&self, term: Term) -> bool {
        self.witnessed_term == term
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_MS: u64 = 1_000;
    /// When the call begins, and when a follower last hears from its leader.
    const CALL_MS: u64 = 1_000;
    /// Later than the call by more than the tolerance, but less than the election timeout.
    const NOW_MS: u64 = 1_700;

    #[derive(Clone, Copy, PartialEq)]
    enum Role {
        Leader,
        Follower,
    }

    /// Returns whether the call is overtaken once the member has received `messages` at `NOW_MS`.
    fn is_call_overtaken(role: Role, messages: &[MessageKind]) -> bool {
        is_call_overtaken_in(Isolation::new(ELECTION_MS), role, messages)
    }

    fn is_call_overtaken_in(mut isolation: Isolation, role: Role, messages: &[MessageKind]) -> bool {
        isolation.record_leader(CALL_MS, None);
        for now_ms in (0..NOW_MS).step_by(100) {
            isolation.step(now_ms, RaftStatus { leading: role == Role::Leader, ..RaftStatus::default() });
        }

        for kind in messages {
            let message = Message::new(*kind, MemberId(2), MemberId(1), Term(2));
            isolation.record_message(NOW_MS, &message, || (Term(0), LogIndex(0)));
        }
        CALL_MS < isolation.calls_overtaken_before_ms(NOW_MS)
    }

    #[test]
    fn a_partition_overtakes_a_call_but_an_election_does_not() {
        use MessageKind::{Heartbeat, RequestVote};

        assert!(is_call_overtaken(Role::Follower, &[]), "still cut off");
        assert!(is_call_overtaken(Role::Follower, &[Heartbeat]), "a partition shorter than the election timeout");
        assert!(is_call_overtaken(Role::Leader, &[Heartbeat]), "a deposed leader");
        assert!(!is_call_overtaken(Role::Leader, &[]));
        assert!(!is_call_overtaken(Role::Follower, &[RequestVote, Heartbeat]));
    }

    #[test]
    fn a_vote_request_from_a_stalled_connection_hides_no_partition() {
        for (resumed_ms, is_overtaken) in [(NOW_MS, true), (CALL_MS - 100, false)] {
            let mut isolation = Isolation::new(ELECTION_MS);
            isolation.connection_resumed(resumed_ms);
            let messages = [MessageKind::RequestVote, MessageKind::Heartbeat];
            assert_eq!(is_call_overtaken_in(isolation, Role::Follower, &messages), is_overtaken);
        }
    }
}
