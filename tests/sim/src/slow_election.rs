//! Checks that a majority that can commit can also elect, which is part of R12.
//!
//! Once the cluster has settled, most disks become slow and stay so. The leader then resigns or crashes, and a leader
//! of a later term must commit an entry.

use conclave_storage::types::Term;
use rand::RngExt;

use super::world::World;

/// The longest sync that the default timeouts must tolerate.
const MAX_SYNC_US: u64 = 1_000_000;
/// Saving a vote takes this many syncs. Every write of the log is charged as much here.
const SYNCS_PER_WRITE: u64 = 2;
/// Covers an election timeout, a few split votes and the first commit, with the slowest disks and clocks.
const ELECTION_US: u64 = 25_000_000;

impl World {
    pub(super) fn elect_on_slow_disks(&mut self) {
        let available_voters = self.available_voters().len();
        if available_voters < 2 {
            return;
        }
        // The coverage counters describe the phase with faults, so the crash and election below must not add to them.
        let counts = self.counts;
        let (leader, term) = self.await_leader_after(Term(0));

        for index in 0..self.machines.len() {
            if self.rng.random_ratio(3, 4) {
                let sync_us = self.rng.random_range(MAX_SYNC_US / 10..=MAX_SYNC_US);
                self.machines[index].lasting_write_us = Some(SYNCS_PER_WRITE * sync_us);
                self.trace(format_args!("each sync of m{} now takes {} ms", index + 1, sync_us / 1_000));
            }
        }

        if self.rng.random() {
            self.trace(format_args!("m{} resigns", leader + 1));
            self.machines[leader].member.as_ref().expect("the leader runs").node.transfer_leadership(None);
            self.wake(leader);
        } else {
            self.crash(leader, "crashes");
            // The member restarts at once. It stays out of the election unless the others need its vote.
            let quorum = self.checker.committed().table().config.voters.len() / 2 + 1;
            if available_voters > quorum {
                self.machines[leader].paused_until_us = self.schedule.now_us() + ELECTION_US;
            }
        }

        self.await_leader_after(term);
        self.counts = counts;
        self.counts.slow_elections += 1;
    }

    /// Runs until the leader of a term after `term` has committed an entry. Returns its machine and its term.
    fn await_leader_after(&mut self, term: Term) -> (usize, Term) {
        let end_us = self.schedule.now_us() + ELECTION_US;
        loop {
            let leader = self.machines.iter().enumerate().find_map(|(index, machine)| {
                let status = machine.member.as_ref()?.raft_status;
                (status.leading && status.term_committed && status.term > term).then_some((index, status.term))
            });
            if let Some(leader) = leader {
                return leader;
            }

            let is_in_time = self.schedule.now_us() < end_us;
            assert!(is_in_time, "seed {}: R12 (liveness) is broken: slow disks elect no leader", self.seed);
            let task = self.schedule.next().expect("clock ticks never end");
            self.execute(task);
        }
    }
}
