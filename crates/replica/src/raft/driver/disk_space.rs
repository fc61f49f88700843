//! Tells the leader whether a quorum has free disk space.
//!
//! A follower that is low on space sets `reject` in its heartbeat responses. Raft does not use that field in this
//! message.

use std::collections::BTreeMap;

use conclave_storage::{fs::LogIo, types::MemberId};

use super::Driver;
use crate::raft::message::{Message, MessageKind};

#[derive(Debug)]
pub(super) struct DiskSpace {
    /// This member is low on space.
    pub(super) low: bool,
    /// The same for each member that has answered a heartbeat since this one was elected.
    others: BTreeMap<MemberId, bool>,
    election_ms: u64,
    /// When a new leader stops waiting for first reports.
    reports_due_ms: Option<u64>,
}

impl DiskSpace {
    pub(super) fn new(election_ms: u64) -> Self {
        Self { low: false, others: BTreeMap::new(), election_ms, reports_due_ms: None }
    }

    pub(super) fn forget_reports(&mut self) {
        self.others.clear();
        self.reports_due_ms = None;
    }

    pub(super) fn mark_heartbeat_responses<'a>(&self, outgoing: impl Iterator<Item = &'a mut Message>) {
        if self.low {
            outgoing
                .filter(|message| message.kind == MessageKind::HeartbeatResponse)
                .for_each(|message| message.reject = true);
        }
    }

    pub(super) fn record_report(&mut self, response: &Message) {
        self.others.insert(response.from, response.reject);
    }

    /// Returns `None` if the member has not reported to this leader.
    pub(super) fn is_low(&self, member: MemberId) -> Option<bool> {
        self.others.get(&member).copied()
    }
}

impl<Io: LogIo> Driver<Io> {
    pub fn set_low_on_space(&mut self, low: bool) {
        self.space.low = low;
    }

    /// Returns whether a quorum of live voters has free space:
    ///
    /// - `Some(true)` if enough voters are in contact and report space.
    /// - `Some(false)` if too few do, although a majority is in contact, and one of those reports that it is low. A new
    ///   leader first waits until every voter has reported, or for an election timeout.
    /// - `None` otherwise: this member does not lead, is still waiting, or has lost its quorum for another reason.
    pub fn quorum_has_space(&mut self, now_ms: u64) -> Option<bool> {
        if !self.raft_status.leading {
            return None;
        }

        // The wait for reports begins with the first call as leader.
        let reports_due_ms = *self.space.reports_due_ms.get_or_insert(now_ms + self.space.election_ms);
        let voters = self.other_voters().count() + 1;
        let majority = voters / 2 + 1;
        if usize::from(!self.space.low) + self.other_voters_with_space(now_ms) >= majority {
            return Some(true);
        }

        // Without a majority in contact, space is not what stops writes. An alarm proposed then would commit when the
        // others return, although they may have space.
        let in_contact: Vec<_> = self.other_voters().filter(|voter| self.is_in_contact(*voter, now_ms)).collect();
        let has_majority = in_contact.len() + 1 >= majority;
        let any_is_low = self.space.low || in_contact.iter().any(|voter| self.space.is_low(*voter) == Some(true));
        let all_have_reported = self.other_voters().all(|voter| self.space.is_low(voter).is_some());
        (has_majority && any_is_low && (now_ms >= reports_due_ms || all_have_reported)).then_some(false)
    }

    /// Returns whether `member` has sent this one a message within an election timeout. Only a leader hears from all.
    #[must_use]
    pub fn is_in_contact(&self, member: MemberId, now_ms: u64) -> bool {
        self.links.in_contact_since_ms(member, now_ms).is_some()
    }

    pub(super) fn other_voters_with_space(&self, now_ms: u64) -> usize {
        // Recent contact is enough, because a connection that drops for a moment must not raise the NOSPACE alarm.
        let has_space =
            |voter: &MemberId| self.space.is_low(*voter) == Some(false) && self.is_in_contact(*voter, now_ms);
        self.other_voters().filter(has_space).count()
    }
}
