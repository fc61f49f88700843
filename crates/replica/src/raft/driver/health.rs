//! Judges by time whether members keep up with the cluster.
//!
//! An entry is *due* once it has been committed for three election timeouts. A member that lacks a due entry is behind,
//! however few entries that is. Quorum checks, transfers, promotions and the diagnosis all use this one rule.
//!
//! A member also judges whether it can serve its own clients. Sending them away helps only if another member does
//! better, so neither an election nor a stall of all disks counts against it.

use std::collections::VecDeque;

use conclave_storage::{fs::LogIo, types::LogIndex};

use super::{Driver, TICK_MS};
use crate::raft::{message::MessageKind, request::RequestToken};

const LAG_LIMIT_ELECTIONS: u64 = 3;
/// A short election timeout does not make disks faster.
const MIN_LAG_LIMIT_MS: u64 = 3_000;
/// How often the commit index is recorded within that time.
const SAMPLES: u64 = 30;
/// Every voter campaigns within two election timeouts of losing its leader.
const VOTER_SILENCE_ELECTIONS: u64 = 2;
/// A member without a vote hears nothing of an election, which may take a second round.
const NON_VOTER_SILENCE_ELECTIONS: u64 = 4;
/// A follower judges itself more leniently than the leader does, so that one near the limit keeps its verdict.
const OWN_LAG_LIMITS: u64 = 2;

/// Returns how long after its commit an entry is due.
#[must_use]
pub fn lag_limit_ms(election_ms: u64) -> u64 {
    MIN_LAG_LIMIT_MS.max(LAG_LIMIT_ELECTIONS * election_ms)
}

/// A member's judgement, as of its last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The last entry that every healthy member has.
    pub due: LogIndex,
    /// This member hears from no leader and of no election. As leader, it hears from no quorum.
    pub is_cut_off: bool,
    /// This member's log has stopped syncing, and the cluster has committed entries without it.
    pub is_disk_stalled: bool,
    /// This member is transferring leadership to a live voter, or is syncing its term or vote.
    pub is_changing_leader: bool,
    /// This member has long known of a committed entry that has still not reached it.
    pub lacks_entries: bool,
}

#[derive(Debug)]
pub(super) struct HealthMonitor {
    pub(super) current: Health,
    election_ms: u64,
    lag_limit_ms: u64,
    /// Times and the commit index at each, oldest first. The first is due.
    commits: VecDeque<(u64, LogIndex)>,
    /// The highest commit index that a ReadIndex round has returned.
    confirmed_commit: LogIndex,
    /// The highest commit index that a leader has sent with entries. A heartbeat names only what the follower has.
    leader_commit: LogIndex,
    /// A time, and the value of `leader_commit` then. It is replaced once this member has reached that index.
    awaited_commit: (u64, LogIndex),
    /// This and the next field count ticks, so that a pause of the process adds next to nothing.
    silence_ms: u64,
    syncing_ms: u64,
}

impl HealthMonitor {
    pub(super) fn new(election_ms: u64) -> Self {
        Self {
            current: Health::default(),
            election_ms,
            lag_limit_ms: lag_limit_ms(election_ms),
            commits: VecDeque::new(),
            confirmed_commit: LogIndex(0),
            leader_commit: LogIndex(0),
            awaited_commit: (0, LogIndex(0)),
            silence_ms: 0,
            syncing_ms: 0,
        }
    }

    pub(super) fn record_sync(&mut self) {
        self.syncing_ms = 0;
    }

    pub(super) fn record_read_index(&mut self, index: LogIndex) {
        self.confirmed_commit = self.confirmed_commit.max(index);
    }

    pub(super) fn record_leader_commit(&mut self, index: LogIndex) {
        self.leader_commit = self.leader_commit.max(index);
    }

    fn judge_own_lag(&mut self, now_ms: u64, commit: LogIndex) {
        let (_, awaited) = self.awaited_commit;
        if commit >= awaited {
            self.awaited_commit = (now_ms, self.leader_commit);
        }
        let (since_ms, _) = self.awaited_commit;
        self.current.lacks_entries = now_ms >= since_ms + OWN_LAG_LIMITS * self.lag_limit_ms;
    }

    fn record_commit(&mut self, now_ms: u64, commit: LogIndex) {
        if self.commits.back().is_none_or(|(at_ms, _)| now_ms >= at_ms + self.lag_limit_ms / SAMPLES) {
            self.commits.push_back((now_ms, commit));
        }
        while self.commits.get(1).is_some_and(|(at_ms, _)| now_ms >= at_ms + self.lag_limit_ms) {
            self.commits.pop_front();
        }
        (_, self.current.due) = self.commits[0];
    }
}

impl<Io: LogIo> Driver<Io> {
    #[must_use]
    pub fn health(&self) -> Health {
        self.health.current
    }

    /// Ends a silence if the message, which is not of an earlier term, shows a leader or an election that can succeed.
    pub(super) fn record_sign_of_quorum(&mut self, now_ms: u64, kind: MessageKind) {
        use MessageKind::*;

        let is_sign = match kind {
            Append | Heartbeat | RequestVote => true,
            RequestPreVote | RequestPreVoteResponse | RequestVoteResponse => {
                self.links.quorum_since_ms(self.other_voters(), now_ms).is_some()
            }
            _ => false,
        };
        if is_sign {
            self.health.silence_ms = 0;
            self.health.current.is_cut_off = false;
        }
    }

    /// Called on every tick.
    pub(super) fn update_health(&mut self, now_ms: u64) {
        let status = self.raft_status;
        let health = &mut self.health;
        health.record_commit(now_ms, status.commit);
        health.judge_own_lag(now_ms, status.commit);

        let is_syncing_vote = self.core.is_syncing_vote();
        let has_live_successor = self.core.transfer_target().is_some_and(|target| self.links.is_alive(target, now_ms));
        health.current.is_changing_leader = is_syncing_vote || has_live_successor;

        // A quorum counts as connected for an election timeout after its last message.
        let leads_quorum = status.sole || (status.leading && self.connected_since_ms.is_some());
        // The peers are silent while they wait for this member's vote.
        let delays_election = is_syncing_vote && health.syncing_ms < health.lag_limit_ms;
        if leads_quorum {
            health.silence_ms = health.election_ms;
        } else if !delays_election {
            health.silence_ms += TICK_MS;
        }
        let elections = if status.voter { VOTER_SILENCE_ELECTIONS } else { NON_VOTER_SILENCE_ELECTIONS };
        health.current.is_cut_off = health.silence_ms > elections * health.election_ms;

        if self.steps.is_syncing() {
            health.syncing_ms += TICK_MS;
        }
        let is_overdue = health.syncing_ms >= health.lag_limit_ms;
        let is_left_behind = status.commit.max(health.confirmed_commit) > self.core.persisted_index();
        health.current.is_disk_stalled = is_overdue && is_left_behind;

        // Heartbeats reveal no commit beyond what this member has synced. A read does, and needs no disk.
        let is_time_to_ask = is_overdue && (health.syncing_ms - health.lag_limit_ms) % health.election_ms < TICK_MS;
        if is_time_to_ask && !is_left_behind && !status.leading {
            self.reads.add(now_ms, vec![RequestToken::NONE]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_due_after_three_election_timeouts_at_any_write_rate() {
        for entries_per_second in [1, 100_000] {
            let mut health = HealthMonitor::new(2_000);
            for now_ms in (0..=20_000).step_by(10) {
                health.record_commit(now_ms, LogIndex(now_ms * entries_per_second / 1_000));
            }
            assert_eq!(health.current.due, LogIndex(14 * entries_per_second));
            assert_eq!(health.commits.len() as u64, SAMPLES + 1);
        }
    }

    #[test]
    fn a_follower_lacks_entries_only_if_it_is_far_behind() {
        for (lag_ms, expected) in [(0, false), (5_000, false), (7_000, true)] {
            let mut health = HealthMonitor::new(1_000);
            let mut has_lacked_entries = false;
            for now_ms in (0..=60_000).step_by(10) {
                health.record_leader_commit(LogIndex(now_ms));
                health.judge_own_lag(now_ms, LogIndex(now_ms.saturating_sub(lag_ms)));
                has_lacked_entries |= health.current.lacks_entries;
            }
            assert_eq!(has_lacked_entries, expected, "{lag_ms}");

            health.judge_own_lag(60_010, LogIndex(60_000));
            assert!(!health.current.lacks_entries);
        }
    }
}
