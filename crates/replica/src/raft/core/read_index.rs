//! Runs ReadIndex rounds with fewer messages than raft-rs would send.
//!
//! A round must show that a quorum was still in the leader's term after the reads arrived. A follower's request shows
//! that for the follower, if it names the term. With up to three voters, the follower and the leader are a quorum, so
//! the leader needs no heartbeats: a later leader would have needed the vote of one of them.
//!
//! The term travels in `log_term`, because raft-rs expects no `term` in this request. Any other term there leads to an
//! ordinary round.

use conclave_storage::{fs::LogIo, types::MemberId};
use raft::{ReadOnlyOption, eraftpb};

use super::Core;
use crate::raft::message::Message;

impl<Io: LogIo> Core<Io> {
    /// Starts a round. Its result appears in [`super::StepOutput::reads`] with the same `context`.
    pub(crate) fn read_index(&mut self, context: Vec<u8>) {
        let round_start = self.raw.raft.msgs.len();
        self.raw.read_index(context);
        self.drop_learner_heartbeats(round_start);

        let term = self.raw.raft.term;
        if let [request] = &mut self.raw.raft.msgs[round_start..]
            && request.get_msg_type() == eraftpb::MessageType::MsgReadIndex
        {
            request.log_term = term;
        }
    }

    /// Handles another member's request, as the leader.
    pub(super) fn step_read_index(&mut self, request: Message) {
        let round_start = self.raw.raft.msgs.len();
        if request.log_term == self.term() && self.is_quorum_with(request.from) {
            // No lease or clock is involved. This option only makes raft-rs respond at once.
            self.raw.raft.read_only.option = ReadOnlyOption::LeaseBased;
        }
        self.step_raft(request);

        self.raw.raft.read_only.option = ReadOnlyOption::Safe;
        self.drop_learner_heartbeats(round_start);
    }

    /// Returns whether this member and `other` are a quorum by themselves.
    pub(crate) fn is_quorum_with(&self, other: MemberId) -> bool {
        let raft = &self.raw.raft;
        raft.prs().has_quorum(&[raft.id, other.0].into_iter().collect())
    }

    /// Drops a ReadIndex round's heartbeats to learners, whose responses do not count. The round's messages start at
    /// position `round_start`.
    fn drop_learner_heartbeats(&mut self, round_start: usize) {
        let raft = &mut self.raw.raft;
        if raft.prs().conf().learners().is_empty() {
            return;
        }
        let mut round = raft.msgs.split_off(round_start);
        let learners = raft.prs().conf().learners();
        round.retain(|message| {
            message.get_msg_type() != eraftpb::MessageType::MsgHeartbeat || !learners.contains(&message.to)
        });
        raft.msgs.append(&mut round);
    }
}
