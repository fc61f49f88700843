//! The administrator of a cluster with authentication. It follows the manual. `operator` sends the requests, and this
//! module restarts the processes:
//!
//! - A member that was given a new peer URL is restarted there, and no longer answers at the old one.
//! - A member that reaches no leader is restarted with the current member list in its flags.
//!
//! R14: once the faults have ended, a member with intact data and the current member list reaches a leader. In
//! particular, an intact majority serves.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;

use super::{machine::Machine, schedule::Task, world::World};

const MAX_PAUSE_US: u64 = 2_000_000;
/// How long a member is stranded before it is restarted.
const RESTART_AFTER_US: u64 = 5_000_000;
/// Covers a clock that is still frozen, the other members' restarts, the wait before seeds are asked, and elections.
const REUNION_US: u64 = 35_000_000;

#[derive(Default)]
pub(super) struct Administrator {
    /// Every peer URL that it has seen in the member list.
    listed: BTreeSet<String>,
    /// By machine.
    stranded: BTreeMap<usize, Stranded>,
    /// The cluster has settled.
    pub(super) is_done: bool,
}

/// A process that reaches no leader.
struct Stranded {
    boot: u64,
    is_healing: bool,
    since_us: u64,
}

impl World {
    /// Returns the peer URLs of all current members.
    pub(super) fn current_urls(&self) -> Vec<String> {
        self.checker.committed().table().members.values().flat_map(|member| member.peer_urls.clone()).collect()
    }

    pub(super) fn administer(&mut self) {
        if self.administrator.is_done {
            return;
        }
        self.schedule.after(self.rng.random_range(0..MAX_PAUSE_US), Task::Administer);
        let current = self.current_urls();
        self.administrator.listed.extend(current.iter().cloned());
        let committed = self.checker.committed();
        if !committed.is_guarded(committed.applied()) {
            return;
        }

        let members: Vec<_> = self.members().map(|machine| Self::index_of(machine.id)).collect();
        for index in members {
            if !self.healing {
                self.leave_former_addresses(index, &current);
            }
            let stranded_us = self.time_stranded_us(index);
            if stranded_us >= RESTART_AFTER_US {
                self.help_stranded(index, &current, stranded_us);
            }
        }
    }

    /// The member keeps the addresses of updates that are still under way.
    fn leave_former_addresses(&mut self, index: usize, current: &[String]) {
        let is_former = |url: &String| self.administrator.listed.contains(url) && !current.contains(url);
        let listens = &mut self.machines[index].lifecycle.listens;
        if listens.iter().any(is_former) && listens.iter().any(|url| current.contains(url)) {
            listens.retain(|url| !is_former(url));
            self.counts.addresses_left += 1;
            self.crash(index, "is stopped, and will listen only at its new address");
        }
    }

    /// Returns for how long a process that runs Raft or a recovery has reached no leader. The count begins again when
    /// the faults end.
    fn time_stranded_us(&mut self, index: usize) -> u64 {
        let (Machine { id, boot, member, recovery, .. }, now_us) = (&self.machines[index], self.schedule.now_us());
        let leader = member.as_ref().and_then(|member| member.raft_status.leader);
        let reaches_leader = leader.is_some_and(|leader| leader == *id || self.is_connected((*id, leader)));
        let is_stranded = (member.is_some() || recovery.is_some()) && !reaches_leader;

        let earlier = self.administrator.stranded.remove(&index);
        if !is_stranded {
            return 0;
        }
        let earlier = earlier.filter(|earlier| earlier.boot == *boot && earlier.is_healing == self.healing);
        let since_us = earlier.map_or(now_us, |earlier| earlier.since_us);
        self.administrator.stranded.insert(index, Stranded { boot: *boot, is_healing: self.healing, since_us });
        now_us - since_us
    }

    fn help_stranded(&mut self, index: usize, current: &[String], stranded_us: u64) {
        let machine = &self.machines[index];
        if machine.recovery.is_some() {
            // A documented limit: a member asks its seeds only once it runs Raft.
            if self.healing && !self.trusts_a_live_address(index) {
                self.machines[index].disk_failing = true;
                self.crash(index, "is given up, because it lost data and knows no address of a member");
            }
        } else if machine.lifecycle.seeds == current {
            assert!(
                !self.healing || stranded_us < REUNION_US,
                "seed {}: R14 (an intact majority serves) is broken: m{} has the current member list, and reaches no \
                 leader",
                self.seed,
                machine.id
            );
        } else if self.healing || self.rng.random_ratio(1, 8) {
            self.counts.restarts_with_list += 1;
            self.counts.restarts_without_quorum += u64::from(self.healing && self.leader.is_none());
            self.machines[index].lifecycle.seeds = current.to_vec();
            self.crash(index, "is stopped, and gets the current member list");
        }
    }

    fn trusts_a_live_address(&self, index: usize) -> bool {
        let guard = &self.guarding(index).expect("the process runs").guard;
        let mut others = self.members().filter(|other| other.id != guard.member());
        others.any(|other| other.lifecycle.listens.iter().any(|url| guard.trusts(other.id, url)))
    }
}
