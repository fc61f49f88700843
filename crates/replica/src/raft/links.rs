//! Tracks since when each peer has been continuously connected.
//!
//! The Raft driver uses this to choose the error for a request that timed out, and to choose a live member for a
//! leadership transfer. The module also detects a dead leader, which refuses connections and sends nothing.
//!
//! Raft's messages are the evidence, since connected members exchange several heartbeats per election timeout.

use std::collections::BTreeMap;

use conclave_storage::types::MemberId;

#[derive(Clone, Copy, Debug)]
struct LinkActivity {
    since_ms: u64,
    last_ms: u64,
    /// A connection to the member has failed since its last message, at `last_ms`.
    disconnected: bool,
}

/// Connectivity of each member known to Raft.
#[derive(Debug)]
pub(crate) struct Links {
    /// A longer silence counts as a disconnection.
    disconnect_after_ms: u64,
    /// A live leader sends a message within this time.
    max_silence_ms: u64,
    activity: BTreeMap<MemberId, LinkActivity>,
    /// When each member first refused a connection, if it has been silent since.
    refused_ms: BTreeMap<MemberId, u64>,
}

impl Links {
    pub(crate) fn new(heartbeat_ms: u64, election_ms: u64) -> Self {
        // Half an interval more, for a heartbeat that is late.
        let max_silence_ms = heartbeat_ms + heartbeat_ms / 2;
        Self {
            disconnect_after_ms: election_ms,
            max_silence_ms,
            activity: BTreeMap::new(),
            refused_ms: BTreeMap::new(),
        }
    }

    /// A connection to the member closed, or dropped messages.
    pub(crate) fn disconnected(&mut self, member: MemberId) {
        if let Some(activity) = self.activity.get_mut(&member) {
            activity.disconnected = true;
        }
    }

    /// Whether the member sent a message recently, and no connection to it has failed since.
    pub(crate) fn is_alive(&self, member: MemberId, now_ms: u64) -> bool {
        self.in_contact_since_ms(member, now_ms).is_some()
            && self.activity.get(&member).is_some_and(|activity| !activity.disconnected)
    }

    /// Records that nothing is listening at the member's address.
    pub(crate) fn connection_refused(&mut self, member: MemberId, now_ms: u64) {
        self.disconnected(member);
        self.refused_ms.entry(member).or_insert(now_ms);
    }

    /// Returns whether the leader refused a connection and has since been silent for longer than `max_silence_ms`. Returns
    /// `true` once per such event.
    pub(crate) fn take_down_event(&mut self, leader: MemberId, now_ms: u64) -> bool {
        let is_down = self.refused_ms.get(&leader).is_some_and(|at_ms| now_ms > at_ms + self.max_silence_ms);
        if is_down {
            self.refused_ms.remove(&leader);
        }
        is_down
    }

    pub(crate) fn record_contact(&mut self, from: MemberId, now_ms: u64) {
        self.refused_ms.remove(&from);
        let activity = self.activity.entry(from).or_insert(LinkActivity {
            since_ms: now_ms,
            last_ms: now_ms,
            disconnected: false,
        });
        if now_ms > activity.last_ms + self.disconnect_after_ms {
            activity.since_ms = now_ms;
        }
        activity.last_ms = now_ms;
        activity.disconnected = false;
    }

    /// Returns since when the member has been connected, or `None` if it has sent nothing recently.
    pub(crate) fn in_contact_since_ms(&self, member: MemberId, now_ms: u64) -> Option<u64> {
        let activity = self.activity.get(&member)?;
        (now_ms <= activity.last_ms + self.disconnect_after_ms).then_some(activity.since_ms)
    }

    /// Since when a quorum of the voters, this one included, has been connected. `others`: the other voters.
    pub(crate) fn quorum_since_ms(&self, others: impl Iterator<Item = MemberId>, now_ms: u64) -> Option<u64> {
        let mut voters = 1;
        let mut connected_since_ms = Vec::new();
        for member in others {
            voters += 1;
            connected_since_ms.extend(self.in_contact_since_ms(member, now_ms));
        }
        connected_since_ms.sort_unstable();

        // This member and the longest connected half of the voters make a quorum.
        match voters / 2 {
            // A sole voter has always been its own quorum.
            0 => Some(0),
            needed => connected_since_ms.get(needed - 1).copied(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inactive_link_counts_as_disconnected() {
        let mut links = Links::new(100, 1_000);
        let member = MemberId(2);
        assert_eq!(links.in_contact_since_ms(member, 0), None);
        for now_ms in (100..3_000).step_by(100) {
            links.record_contact(member, now_ms);
        }
        assert_eq!(links.in_contact_since_ms(member, 3_900), Some(100));
        assert_eq!(links.in_contact_since_ms(member, 3_901), None);
        links.record_contact(member, 3_901);
        assert_eq!(links.in_contact_since_ms(member, 3_901), Some(3_901));
    }

    #[test]
    fn a_quorum_dates_from_its_newest_required_link() {
        let mut links = Links::new(100, 1_000);
        let others = || [2, 3, 4, 5].map(MemberId).into_iter();
        links.record_contact(MemberId(3), 10);
        assert_eq!(links.quorum_since_ms(others(), 20), None);
        links.record_contact(MemberId(2), 30);
        assert_eq!(links.quorum_since_ms(others(), 40), Some(30));
        links.record_contact(MemberId(5), 50);
        assert_eq!(links.quorum_since_ms(others(), 60), Some(30));
        assert_eq!(links.quorum_since_ms(std::iter::empty(), 9_000), Some(0), "a sole voter is its own quorum");
    }

    #[test]
    fn another_dead_member_does_not_hide_a_dead_leader() {
        let mut links = Links::new(100, 1_000);
        let leader = MemberId(2);
        links.connection_refused(leader, 1_000);
        links.connection_refused(MemberId(3), 1_100);
        assert!(links.take_down_event(leader, 1_151));
    }

    #[test]
    fn a_peer_is_down_once_unreachable_and_silent() {
        let mut links = Links::new(100, 1_000);
        let (leader, other) = (MemberId(2), MemberId(3));
        links.record_contact(leader, 10);
        assert!(!links.take_down_event(leader, 900), "no connection was attempted");
        links.connection_refused(leader, 1_000);
        links.connection_refused(leader, 1_100);
        assert!(!links.take_down_event(leader, 1_150), "a heartbeat may be late");
        assert!(!links.take_down_event(other, 1_151), "a member that refused no connection is not reported as down");
        assert!(links.take_down_event(leader, 1_151));
        assert!(!links.take_down_event(leader, 1_152), "a member is reported as down only once");
        links.connection_refused(leader, 2_000);
        links.record_contact(leader, 2_100);
        assert!(!links.take_down_event(leader, 9_000), "a message arrived from it");
    }
}
