//! Steps the stages of a member's event loop, and reports each step to the checker.

use std::time::Duration;

use conclave_node::{maintenance::space::Space, stages::apply::decode};
use conclave_replica::log::LogEntry;
use conclave_state::{
    alarm::Alarm,
    error::Error,
    state::{Applied, Reply},
};
use conclave_storage::{failure::Failure, types::MemberId};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::{self as pb, request_op::Request},
};
use prost::Message as _;
use rand::RngExt;

use super::{
    member::slot,
    observation::Observation,
    oracle::{ORACLE, contents, outcome},
    probe::RaftStep,
    schedule::{Task, Thread},
    trace,
    world::World,
};

/// The size that a simulated disk reports.
const DISK_BYTES: u64 = 1 << 40;
/// One in this many committed entries is checked on all disks. Each check opens every log.
const CHECK_ONE_IN: u32 = 8;

impl World {
    /// A Raft timer expires, unless an earlier one has replaced it.
    pub(super) fn tick(&mut self, index: usize) {
        let Some(member) = &mut self.machines[index].member else { return };
        if member.timer_us.take_if(|at_us| *at_us <= self.schedule.now_us()).is_some() {
            self.wake_thread(index, Thread::Raft);
        }
    }

    pub(super) fn step_machine(&mut self, index: usize, thread: Thread) {
        self.machines[index].scheduled[thread as usize] = false;
        self.sync_clock(index);
        match self.step(index, thread) {
            // A stage ignores the failure of a write that is best effort.
            Ok(()) if self.machines[index].disk.is_off() => self.died(index),
            Ok(()) => {
                self.transmit(index);
                self.wake(index);
            }
            Err(Failure { cause, text, .. }) => {
                assert!(cause.starts_with("disk-"), "seed {}: m{} stops: {text}", self.seed, index + 1);
                self.counts.full_disk_exits += u64::from(cause == "disk-full");
                self.died(index);
            }
        }
    }

    fn step(&mut self, index: usize, thread: Thread) -> Result<(), Failure> {
        let machine = &mut self.machines[index];
        let Some(member) = &mut machine.member else { return Ok(()) };
        let node = &mut member.node;
        match thread {
            Thread::Raft => self.step_raft(index),
            Thread::Watermark if node.queued().log > 0 => {}
            Thread::Log | Thread::Watermark => {
                let (first, queued) = (node.log().first_index(), node.queued().log);
                // A disk that stays slow keeps up only by merging all waiting batches, as the server's log does.
                let fewest = if machine.lasting_write_us.is_some() { queued } else { queued.min(1) };
                node.step_log(self.rng.random_range(fewest..=queued))?;
                self.counts.log_cuts += u64::from(node.log().first_index() > first);
                if queued > 0 {
                    self.wake_thread(index, Thread::Watermark);
                }
            }
            Thread::Apply if machine.apply_stalled_until_us > self.schedule.now_us() => {}
            Thread::Apply => self.step_apply(index)?,
            Thread::CatchUp => {
                let delay = node.step_catch_up()?;
                self.throttle(index, thread, delay);
            }
            Thread::Watch => {
                if node.step_watch() {
                    self.wake_thread(index, Thread::Watch);
                }
            }
            Thread::Api => self.step_api(index),
            Thread::Reclaim => {
                node.step_reclaim();
                // RocksDB also flushes by itself, when its buffers are full.
                if self.rng.random_bool(0.3) {
                    machine.flush();
                }
                self.wake_thread(index, Thread::Reclaim);
                self.wake_thread(index, Thread::Watermark);
            }
        }
        Ok(())
    }

    /// Postpones a thread's next step by the throttle's delay.
    fn throttle(&mut self, index: usize, thread: Thread, delay: Duration) {
        if !delay.is_zero() {
            let machine = &mut self.machines[index];
            machine.scheduled[thread as usize] = true;
            let due_us = machine.after_us(self.schedule.now_us(), delay);
            self.schedule.at(due_us, Task::Step { member: index, boot: machine.boot, thread });
            self.counts.throttle_pauses += 1;
        }
    }

    fn step_raft(&mut self, index: usize) {
        let (machine, now_us) = (&mut self.machines[index], self.schedule.now_us());
        let node = &mut machine.member.as_mut().expect("the member is not running").node;
        let is_low = machine.lifecycle.low_space_until_us > now_us || machine.disk.is_full();
        node.set_space(Space { free: if is_low { 0 } else { DISK_BYTES }, total: DISK_BYTES, is_low });
        let (wait, snapshots) = (node.step_raft(), node.take_outgoing_snapshots());
        let due_us = if wait.is_zero() { now_us } else { machine.after_us(now_us, wait) };
        let timer_us = &mut machine.member.as_mut().expect("the member is not running").timer_us;
        if timer_us.is_none_or(|at_us| due_us < at_us) {
            *timer_us = Some(due_us);
            self.schedule.at(due_us, Task::Tick { member: index, boot: machine.boot });
        }
        let step = std::mem::take(&mut machine.probe.lock().raft);
        self.observe_raft_step(index, step);
        snapshots.into_iter().for_each(|outgoing| self.start_snapshot_transfer(index, outgoing));
    }

    fn observe_raft_step(
        &mut self,
        index: usize,
        RaftStep { raft_status, log_reset, logged, reads_confirmed, shortened }: RaftStep,
    ) {
        let machine = &mut self.machines[index];
        let before = std::mem::replace(
            &mut machine.member.as_mut().expect("the member is not running").raft_status,
            raft_status,
        );
        let id = machine.id;
        let submitted = std::mem::take(&mut machine.probe.lock().submitted);
        for (_, call) in submitted.into_iter().filter(|(proposer, _)| *proposer == id) {
            self.observe(&Observation::Submitted(id, call));
        }
        self.counts.read_rounds += reads_confirmed as u64;
        for (lease, remaining_ms) in shortened {
            self.counts.streams_broken += 1;
            self.trace(format_args!("m{id} may expire session {:x} in {remaining_ms} ms", lease.0));
            self.observe(&Observation::Shortened { lease, remaining_ms, called: self.clocks() });
        }
        if let Some(base) = log_reset {
            self.observe(&Observation::LogBegins(id, base));
        }
        if !logged.is_empty() {
            self.observe(&Observation::Logged(id, logged));
        }
        if raft_status != before {
            let leader_view = self.leader == Some(id);
            if raft_status.leading && !leader_view {
                let under_load = self.pending().any(|pending| pending.is_write());
                self.counts.elections += 1;
                let changed = self.last_leader.replace(id).is_some_and(|last| last != id);
                self.counts.leader_changes += u64::from(changed && under_load);
                self.leader = Some(id);
            } else if !raft_status.leading && leader_view {
                self.leader = None;
            }
            self.record_raft_status(id, before, raft_status);
            self.observe(&Observation::RaftStatus(id, raft_status));
            if raft_status.leading && raft_status.commit > before.commit {
                self.renew_revoked_lease(index);
            }
        }
    }

    fn step_apply(&mut self, index: usize) -> Result<(), Failure> {
        let machine = &mut self.machines[index];
        let node = &mut machine.member.as_mut().expect("the member is not running").node;
        let was_installing = node.is_installing();
        let result = node.step_apply(self.rng.random_range(1..=node.queued().apply));
        let (id, is_installing) = (machine.id, node.is_installing());
        let batch = std::mem::take(&mut machine.probe.lock().applied);
        for (entry, applied) in batch {
            let highest = &mut self.machines[index].applied_to;
            *highest = entry.index.max(*highest);
            self.decide(&entry, &applied);
            let outcome = outcome(&applied);
            self.counts.unwatched += u64::from(outcome.changes.is_none());
            self.observe(&Observation::Applied(id, slot(&entry), outcome));
            self.trace(format_args!("m{id} applies {}", entry.index));
            if applied.request.is_some_and(|request| request.member == id.0)
                && let Some(entry) = decode(entry).entry
            {
                self.link_entry(index, entry, &applied);
            }
        }
        result?;
        self.wake_thread(index, Thread::Watch);
        if is_installing {
            self.crash_in_installation(index);
        } else if was_installing {
            self.installed(index);
        }
        self.follow_member_list(index);
        Ok(())
    }

    fn installed(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let found = contents(machine.id, machine.member.as_ref().expect("it installed").state());
        machine.applied_to = found.applied.max(machine.applied_to);
        self.counts.snapshots_installed += 1;
        let watched = self.watchers.iter().filter(|watcher| watcher.member == Some(index)).count();
        self.counts.watch_installed += watched as u64;
        self.counts.joined_by_snapshot +=
            u64::from(machine.lifecycle.is_new_member && machine.applied_to == found.applied);
        self.trace(format_args!("m{} has the state at {}", found.member, found.applied));
        self.observe(&Observation::Installed(found.member, found.applied));
        self.observe(&Observation::Restored(found));
    }

    /// Adds an entry to the committed history on its first application.
    fn decide(&mut self, entry: &LogEntry, applied: &Applied) {
        if entry.index != self.checker.committed().applied().next() {
            return;
        }
        let memory = self.oracle.apply(entry);
        let decided = self.oracle.decided(entry, applied, &memory, self.clocks());
        let (slot, data) = (decided.slot, &decided.data);
        self.count_change(data, applied);
        let failed = applied.reply.as_ref().err().map(|error| format!(": {error}")).unwrap_or_default();
        self.trace(format_args!(
            "entry {} of term {} is committed: {}, revision {}{failed}",
            entry.index,
            entry.term,
            if slot.change && data.is_empty() {
                "leave the joint configuration".to_owned()
            } else {
                trace::command(data)
            },
            applied.revision
        ));
        self.counts.compactions += u64::from(matches!(applied.reply, Ok(Reply::Compact(_))));
        if let Ok(Reply::Expired(ids)) = &applied.reply {
            self.counts.leases_expired += ids.len() as u64;
        }
        self.observe(&Observation::Decided(Box::new(decided)));
        self.observe(&Observation::Applied(ORACLE, slot, outcome(&memory)));
        if self.rng.random_ratio(1, CHECK_ONE_IN) {
            self.counts.on_disk_checks += 1;
            let kept = self.machines.iter().filter(|machine| !machine.lifecycle.retired);
            let holders = kept.filter(|machine| machine.holds(slot.index, slot.term)).map(|machine| machine.id);
            let holders = holders.collect();
            self.observe(&Observation::Stored { slot, holders });
        }
    }
}

impl World {
    fn count_change(&mut self, data: &[u8], applied: &Applied) {
        let kind = entry::Entry::decode(data).ok().and_then(|entry| entry.command?.kind);
        let has_quota = self.quota_bytes().is_some();
        let counts = &mut self.counts;
        let Some(kind) = kind else { return };
        if let Err(error) = &applied.reply {
            let rejected = conclave_state::state::changes_membership(&kind);
            counts.changes_rejected += u64::from(rejected);
            counts.rejected_by_alarms += u64::from(matches!(error, Error::NoSpace | Error::Corrupt));
            counts.past_txns_rejected += u64::from(matches!((&kind, error), (Kind::Txn(_), Error::Compacted)));
            return;
        }
        match kind {
            Kind::MemberAdd(add) if add.read_replica => counts.read_replicas_added += 1,
            Kind::MemberAdd(_) => counts.members_added += 1,
            Kind::MemberPromote(_) => counts.members_promoted += 1,
            Kind::MemberRemove(r) => {
                counts.members_removed += 1;
                counts.leaders_removed += u64::from(self.operators.leaving_leader == Some(MemberId(r.id)));
            }
            Kind::MemberReplace(_) => counts.members_replaced += 1,
            Kind::MemberUpdate(_) => counts.members_moved += 1,
            Kind::Compact(r) if r.automatic => counts.quota_compactions += u64::from(applied.reply != Ok(Reply::Done)),
            Kind::Alarm(r) if r.raised => counts.alarms_raised += 1,
            Kind::Alarm(r) => {
                counts.alarms_cleared += 1;
                counts.quota_alarms_cleared += u64::from(has_quota && r.member != Alarm::DISKS_FULL.member.0);
            }
            Kind::UserGrantRole(_)
            | Kind::UserRevokeRole(_)
            | Kind::UserPassword(_)
            | Kind::RoleGrantPermission(_)
            | Kind::RoleRevokePermission(_) => counts.permissions_changed += 1,
            Kind::ClusterVersion(_) => counts.versions_agreed += 1,
            Kind::Downgrade(r) => counts.downgrades += u64::from(r.enabled),
            Kind::EssentialTxn(_) | Kind::EssentialLeaseGrant(_) => counts.essential_writes += 1,
            Kind::Txn(r) => counts.past_txns += u64::from(is_historical_read(&r)),
            Kind::LeaseCheckpoint(_) if applied.effects.leases.is_empty() => counts.checkpoints_late += 1,
            Kind::LeaseCheckpoint(_) => counts.leases_checkpointed += 1,
            _ => {}
        }
    }
}

fn is_historical_read(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().any(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.revision > 0))
}
