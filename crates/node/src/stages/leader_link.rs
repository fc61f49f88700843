//! Notices that this member hears the leader but cannot answer it.
//!
//! A member sends only on connections that it has dialed. Slow DNS, a firewall or a rejected certificate can prevent
//! those, while the leader's connections work. Raft then sees a live leader, but no renewal, read or write reaches it.

/// Longer than the 5 s that a silent name server costs. etcd's client would need as long to dial again, so sending it
/// away sooner would lose its leases. Proxies avoid the member from the start.
const TOLERANCE_ELECTIONS: u64 = 8;

#[derive(Debug)]
pub(super) struct LeaderLink {
    tolerance_ms: u64,
    first_unanswered_ms: Option<u64>,
    is_one_way: bool,
}

impl LeaderLink {
    pub(super) fn new(election_ms: u64) -> Self {
        Self { tolerance_ms: TOLERANCE_ELECTIONS * election_ms, first_unanswered_ms: None, is_one_way: false }
    }

    /// Only heartbeats advance the judgement, so the closed connection to a dead leader counts for nothing.
    pub(super) fn record_unanswered_heartbeat(&mut self, now_ms: u64) {
        let first_ms = *self.first_unanswered_ms.get_or_insert(now_ms);
        self.is_one_way = now_ms >= first_ms + self.tolerance_ms;
    }

    /// Records that this member can answer the leader, or leads itself.
    pub(super) fn record_working(&mut self) {
        self.first_unanswered_ms = None;
        self.is_one_way = false;
    }

    pub(super) fn is_one_way(&self) -> bool {
        self.is_one_way
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_breaks_do_not_add_up() {
        let mut link = LeaderLink::new(1_000);
        link.record_unanswered_heartbeat(0);
        link.record_working();
        link.record_unanswered_heartbeat(600);
        link.record_unanswered_heartbeat(8_500);
        assert!(!link.is_one_way());

        link.record_unanswered_heartbeat(8_600);
        assert!(link.is_one_way());
        link.record_working();
        assert!(!link.is_one_way());
    }
}
