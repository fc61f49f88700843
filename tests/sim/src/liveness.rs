//! Checks liveness after all faults stop.
//!
//! R12: all members run, connect and catch up, requests complete, watchers get their events, leases expire, and all
//! stores are equal.
//!
//! X5: every lock client acquires the lock once more.
//!
//! X8: no live session keeps a lock key that its client does not want. A client ends its session only once it has none.
//!
//! L3: an unrenewed lease expires in time. No bound holds during faults, so timing starts when all members follow one
//! leader and all clients are done.

use std::collections::BTreeSet;

use conclave_state::{lease, mvcc};
use conclave_storage::types::{LogIndex, MemberId, Revision};
use rand::RngExt;

use super::{
    clients::Pending,
    holders::{Holder, TTL_MS},
    machine::Machine,
    member::Member,
    observation::{Observation, PastRead},
    options::Options,
    oracle::{ORACLE, all_keys, collect, contents},
    schedule::Task,
    world::World,
};

/// Virtual time for a healed cluster to settle. Covers the client timeout (7 s), elections, and a 2 s lease restarted
/// by a new leader, with slow disks and clocks. It restarts while members catch up, for at most `catch_up_us`.
const SETTLE_US: u64 = 60_000_000;
/// Deadline for leases to expire: a full 2 s TTL or the 3 s retry of a lost expiry, on the slowest clock, plus 1 s.
const LATE_US: u64 = 3_000_000 * 5 / 4 + 1_000_000;
/// Requests of each client that must be answered: a write and a read.
const REQUIRED_RESPONSES: u32 = 2;

impl World {
    pub(super) fn heal(&mut self) {
        self.trace(format_args!("heal"));
        self.healing = true;
        self.options = self.options.healed();
        let faults: Vec<_> = self.active_faults.keys().copied().collect();
        faults.into_iter().for_each(|fault| self.clear_fault(fault));
        for index in 0..self.machines.len() {
            let machine = &mut self.machines[index];
            machine.disk.forget_plan();
            machine.slow_until_us = 0;
            machine.apply_stalled_until_us = 0;
            machine.paused_until_us = 0;
            machine.lifecycle.low_space_until_us = 0;
            self.schedule.after(0, Task::Start(index));
        }
        if self.options.alarms {
            self.schedule.after(0, Task::Operate(0));
        }
        for client in 0..self.clients.len() {
            self.clients[client].required = REQUIRED_RESPONSES;
            let delay = self.rng.random_range(0..1_000_000);
            self.schedule.after(delay, Task::Client(client));
        }
        self.holders.iter_mut().for_each(Holder::require_progress);

        self.await_space();
        let committed = self.checker.committed().applied();
        let earliest_end_us = self.schedule.now_us() + SETTLE_US;
        let mut end_us = earliest_end_us;
        let mut previous_backlog = 0;
        // The backlog can still grow, if a pending request adds a member.
        let mut largest_backlog = 0;
        let mut calm = None;
        while !self.is_quiet() {
            let now_us = self.schedule.now_us();
            let backlog = self.backlog(committed);
            largest_backlog = largest_backlog.max(backlog);
            if backlog < previous_backlog {
                end_us = (now_us + SETTLE_US).min(earliest_end_us + self.catch_up_us(largest_backlog));
            }
            previous_backlog = backlog;

            if now_us >= end_us
                && let Some(key) = (0..self.holders.len()).find_map(|at| self.unwanted_key(at))
            {
                panic!("seed {}: X8 (unwanted keys are deleted) is broken: {key:?} blocks the queue", self.seed);
            }
            assert!(now_us < end_us, "seed {}: R12 (liveness) is broken: {}", self.seed, self.describe_unsettled());
            calm = self
                .agreed_leader()
                .filter(|_| self.quorum_has_committed_log())
                .map(|leader| calm.filter(|(before, _)| *before == leader).unwrap_or((leader, now_us)));
            let late = calm.map_or(0, |(_, since_us)| self.late_leases(now_us - since_us));
            assert!(late == 0, "seed {}: L3 (never late) is broken: {late} leases should have ended", self.seed);
            let task = self.schedule.next().expect("clock ticks never end");
            self.execute(task);
        }
        self.settle();
    }

    /// Returns how many of the entries up to `index` are not applied yet, summed over all machines.
    fn backlog(&self, index: LogIndex) -> u64 {
        let missing_entries = |machine: &Machine| {
            let applied = machine.member.as_ref().map_or(LogIndex(0), |member| member.state().applied().0);
            index.0.saturating_sub(applied.0)
        };
        self.machines.iter().filter(|machine| !machine.is_out()).map(missing_entries).sum()
    }

    /// Returns the time that the leader may need to send this many entries.
    ///
    /// No constant covers this, because a new member may need the whole log, which grows with the length of the run.
    /// One thread reads the batches for all followers. With four entries per batch and the slowest simulated disk, it
    /// reads only 160 entries per second.
    fn catch_up_us(&self, entries: u64) -> u64 {
        let batches = entries.div_ceil(self.feed_config().batch_entries);

        // A batch takes a read and a sync, a message each way, and a Raft step on each side. Each delay is at most
        // twice its option, and at least two batches are in flight.
        let Options { sync_us, network_us, step_delay_us, .. } = self.options;
        batches * 2 * (sync_us + network_us + step_delay_us)
    }

    fn is_quiet(&self) -> bool {
        let committed = self.checker.committed();
        let (applied, table) = (committed.applied(), committed.table());
        let existing = self.available_voters();
        // A member that was never added keeps trying to join. A removed member must have learned of its removal.
        self.pending().all(Pending::is_join)
            && committed.last().is_none_or(|last| last.alarms.is_empty())
            && table.config.outgoing.is_empty()
            && !self
                .machines
                .iter()
                .any(|machine| table.removed.contains(&machine.id) && self.can_learn(machine, &existing))
            && self.clients.iter().all(super::clients::Client::is_done)
            && self.holders_are_done()
            && self.tenants.are_done()
            && self.zookeeper_is_settled()
            && self.members().all(|machine| {
                machine.member.as_ref().is_some_and(|member| {
                    member.raft_status.leader.is_some()
                        && member.serves()
                        && member.node.queued().log == 0
                        && member.node.queued().apply == 0
                        && member.state().applied().0 == applied
                        && member.leases() == 0
                })
            })
            && self.watchers.iter().all(|watcher| {
                watcher.member.is_some()
                    && watcher.next > Revision(0)
                    && self.checker.committed().expected_events(&watcher.options, watcher.next).next().is_none()
            })
    }

    /// Returns the leader that all members follow, once all clients are done.
    fn agreed_leader(&self) -> Option<MemberId> {
        if !self.clients.iter().all(super::clients::Client::is_done) || !self.holders_are_done() {
            return None;
        }
        let mut leaders = self.members().map(|machine| machine.member.as_ref()?.raft_status.leader);
        let first = leaders.next()??;
        let tells_time = self.machines[Self::index_of(first)].clock_runs(self.schedule.now_us());
        (tells_time && leaders.all(|leader| leader == Some(first))).then_some(first)
    }

    /// Returns whether a majority of the voters has every committed entry. If that majority needs a new voter, nothing
    /// can commit until it has caught up, not even a lease's expiry.
    fn quorum_has_committed_log(&self) -> bool {
        let committed = self.checker.committed();
        let voters = &committed.table().config.voters;
        let caught_up = self
            .members()
            .filter(|machine| voters.contains(&machine.id))
            .filter_map(|machine| machine.member.as_ref())
            .filter(|member| member.node.log().last_index() >= committed.applied());
        caught_up.count() > voters.len() / 2
    }

    /// Returns how many leases should have expired after `calm_us`, on the member that has the fewest.
    fn late_leases(&self, calm_us: u64) -> usize {
        let Some(overdue_us) = calm_us.checked_sub(LATE_US + 1) else { return 0 };
        // Long sessions get the rest of their TTL too. They exist only while all clocks run at the true rate.
        let max_ttl_ms = TTL_MS + (overdue_us / 1_000).cast_signed();
        let count_late = |member: &Member| {
            let leases = lease::all(&member.state().read_view().view);
            leases.iter().filter(|(_, grant)| grant.ttl_ms <= max_ttl_ms).count()
        };
        self.members().filter_map(|machine| machine.member.as_ref()).map(count_late).min().unwrap_or(0)
    }

    /// The machines that belong to the cluster and can take part.
    pub(super) fn members(&self) -> impl Iterator<Item = &Machine> {
        let table = self.checker.committed().table();
        self.machines.iter().filter(move |machine| !machine.is_out() && table.members.contains_key(&machine.id))
    }

    /// Returns the voters that can take part.
    pub(super) fn available_voters(&self) -> BTreeSet<MemberId> {
        let voters = &self.checker.committed().table().config.voters;
        self.members().map(|machine| machine.id).filter(|member| voters.contains(member)).collect()
    }

    fn describe_unsettled(&self) -> String {
        let behind = self.watchers.iter().filter(|watcher| {
            self.checker.committed().expected_events(&watcher.options, watcher.next).next().is_some()
                || watcher.member.is_none()
        });
        format!("not settled: {} requests pending, {} watchers behind", self.requests.len(), behind.count())
    }

    /// Checks that all stores are equal, including uncompacted history.
    fn settle(&mut self) {
        self.trace(format_args!("settled"));
        self.administrator.is_done = true;
        let hashed = |state: &conclave_state::state::State| {
            mvcc::hash_published(&state.published(), Revision(0)).expect("the current revision").0
        };
        let mut all = vec![(ORACLE, contents(ORACLE, &self.oracle.state), hashed(&self.oracle.state))];
        for machine in self.members() {
            let state = machine.member.as_ref().expect("a quiet member runs").state();
            all.push((machine.id, contents(machine.id, state), hashed(state)));
        }
        for (member, contents, hash) in all {
            self.observe(&Observation::Restored(contents.clone()));
            self.observe(&Observation::Settled(contents));
            let mvcc::HashKv { hash, compacted, revision } = hash;
            self.observe(&Observation::Hashed { member, revision, compacted, hash });
        }
        let members: Vec<_> = self.members().map(|machine| Self::index_of(machine.id)).collect();
        for index in members {
            let view = self.machines[index].member.as_ref().expect("the member is not running").state().read_view();
            let compacted = view.position.compacted;
            for revision in compacted.max(Revision::FIRST).0..=view.position.revision.0 {
                let revision = Revision(revision);
                let found = collect(&view.view, view.position, all_keys(), revision);
                self.observe(&Observation::Past(PastRead { range: all_keys(), revision, compacted, found }));
            }
        }
    }
}
