//! Chooses and injects faults.

use std::collections::BTreeSet;

use conclave_replica::log;
use conclave_storage::{engine::MemoryEngine, types::MemberId};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    disk::Fault,
    machine::{Before, Machine},
    member::DIR,
    network::Link,
    schedule::Task,
    volume::StoreHealth,
    world::World,
};

/// Time allowed for all members to receive entries and crash in a sync.
const LAST_BATCH_US: u64 = 2_000_000;

/// A fault that lasts until it is cleared.
pub(super) enum ActiveFault {
    Cut(BTreeSet<Link>),
    FullDisk(usize),
    /// All members lose power during their next sync, and restart together.
    LastBatch(LastBatch),
}

/// Per-member outcomes of a cluster-wide power loss during a sync.
#[derive(Default)]
pub(super) struct LastBatch {
    victims: BTreeSet<usize>,
    lost: BTreeSet<usize>,
    keeps_watermarks: bool,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Crash,
    Blackout,
    LastBatch,
    Wipe,
    TornCall,
    DiskError,
    SlowDisk,
    Pause,
    Partition,
    OneWay,
    Partial,
    Transfer,
    /// A member that was removed is started again.
    Return,
    /// Low disk space.
    LowSpace,
    Clock,
    /// A restart with a binary of another feature level.
    Level,
    ApplyStall,
    FullDisk,
    ForcedRecovery,
}

impl World {
    pub(super) fn inject_fault(&mut self) {
        if self.healing {
            return;
        }
        // Each fault has its own RNG stream, so omitting others does not change it (`shrink`).
        self.faults_due += 1;
        let others = std::mem::replace(&mut self.rng, ChaCha8Rng::seed_from_u64(self.seed));
        self.rng.set_stream(self.faults_due);
        let delay = self.fault_interval_us();
        self.schedule.after(delay, Task::Fault);
        if self.only.as_ref().is_none_or(|only| only.contains(&self.faults_due)) {
            self.choose();
        }
        self.rng = others;
    }

    fn choose(&mut self) {
        let options = self.options;
        let several = options.members > 1;
        let kinds = [
            (Kind::Crash, options.crashes),
            (Kind::Blackout, options.blackouts && self.rng.random_ratio(1, 4)),
            (Kind::LastBatch, options.last_batches && self.rng.random_ratio(1, 4)),
            (Kind::Wipe, options.wipes && self.rng.random_ratio(1, 4)),
            (Kind::TornCall, options.torn_calls),
            (Kind::DiskError, options.disk_errors),
            (Kind::SlowDisk, options.slow_disks),
            (Kind::Pause, options.pauses),
            (Kind::Partition, options.partitions && several),
            (Kind::OneWay, options.one_way && several),
            (Kind::Partial, options.partial && options.members > 2),
            (Kind::Transfer, options.transfers && several),
            (Kind::Return, options.changes),
            (Kind::LowSpace, options.alarms),
            (Kind::Clock, options.drift && options.clock_jumps),
            (Kind::Level, options.levels),
            (Kind::ApplyStall, options.apply_stalls),
            (Kind::FullDisk, options.full_disks),
            (Kind::ForcedRecovery, options.forced_recoveries),
        ];
        let on: Vec<_> = kinds.into_iter().filter(|(_, on)| *on).map(|(kind, _)| kind).collect();
        if !on.is_empty() {
            let kind = on[self.rng.random_range(0..on.len())];
            self.inject(kind);
        }
    }

    fn inject(&mut self, kind: Kind) {
        let (member, number) = (self.victim(), self.faults_due);
        self.trace(format_args!("misfortune {number}: {kind:?}"));
        match kind {
            Kind::ApplyStall => self.stall_apply(member),
            Kind::FullDisk => self.fill_disk(),
            Kind::ForcedRecovery => self.force_recovery(member),
            Kind::Clock => self.skew_clock(member),
            Kind::Level => self.exchange_program(member),
            Kind::Crash => self.crash(member, "crashes"),
            Kind::Blackout => {
                self.counts.blackouts += 1;
                (0..self.machines.len()).for_each(|member| self.crash(member, "loses power with all others"));
            }
            Kind::LastBatch => self.cut_all_power(),
            Kind::Wipe => self.wipe(member),
            Kind::TornCall => self.plan(member, Fault::Crash),
            Kind::DiskError => self.plan(member, Fault::Error),
            Kind::SlowDisk => {
                self.counts.slow_disks += 1;
                let until = self.schedule.now_us() + self.rng.random_range(500_000..10_000_000);
                self.trace(format_args!("the disk of m{} is slow", member + 1));
                self.machines[member].slow_until_us = until;
            }
            Kind::Pause => {
                self.counts.pauses += 1;
                let long = if self.rng.random_ratio(1, 3) { 10_000_000 } else { 1_500_000 };
                let pause = self.rng.random_range(10_000..long);
                self.trace(format_args!("m{} is paused for {} ms", member + 1, pause / 1_000));
                self.machines[member].paused_until_us = self.schedule.now_us() + pause;
            }
            Kind::Partition => self.partition(),
            Kind::OneWay => self.cut_one_way(member),
            Kind::Partial => self.cut_partially(member),
            Kind::Transfer => self.transfer(),
            Kind::Return => self.start_removed_member(),
            Kind::LowSpace => {
                let until = self.schedule.now_us() + self.rng.random_range(500_000..5_000_000);
                self.trace(format_args!("the disk of m{} is nearly full", member + 1));
                self.machines[member].lifecycle.low_space_until_us = until;
            }
        }
    }

    fn skew_clock(&mut self, member: usize) {
        let (now_us, by_us) = (self.schedule.now_us(), self.rng.random_range(10_000..10_000_000));
        if self.rng.random() {
            self.counts.clock_jumps += 1;
            self.trace(format_args!("the clock of m{} jumps by {} ms", member + 1, by_us / 1_000));
            self.machines[member].set_clock(now_us, by_us, 0);
        } else {
            self.counts.clock_freezes += 1;
            self.trace(format_args!("the clock of m{} freezes for {} ms", member + 1, by_us / 1_000));
            self.machines[member].set_clock(now_us, 0, by_us);
        }
    }

    /// Upgrades by one level, or rolls back to the agreed level.
    fn exchange_program(&mut self, member: usize) {
        let agreed = self.checker.committed().table().agreed.level;
        let level = &mut self.machines[member].level;
        let is_back = *level > agreed && self.rng.random();
        *level = agreed + u32::from(!is_back);
        *(if is_back { &mut self.counts.rollbacks } else { &mut self.counts.upgrades }) += 1;
        let reason = format!("stops, to restart at level {level}");
        self.crash(member, &reason);
    }

    /// Any member, the one under test more often than others.
    fn victim(&mut self) -> usize {
        match self.member_under_test() {
            Some(member) if self.rng.random_bool(0.4) => Self::index_of(member),
            _ => {
                let here = self.active_machines();
                here[self.rng.random_range(0..here.len())]
            }
        }
    }

    fn plan(&mut self, member: usize, fault: Fault) {
        if self.machines[member].is_up() {
            let call = self.machines[member].disk.calls() + self.rng.random_range(1..40);
            self.machines[member].disk.plan(call, fault);
        }
    }

    pub(super) fn died(&mut self, member: usize) {
        self.counts.crashes_in_calls += 1;
        self.crash(member, "dies in a disk call");
    }

    pub(super) fn crash(&mut self, member: usize, reason: &str) {
        let healing = self.healing;
        if self.machines[member].has_left() {
            return;
        }
        let is_leader = self.leader == Some(self.machines[member].id);
        self.counts.changes_cut += u64::from(is_leader && self.changes_are_in_progress());
        let machine = &mut self.machines[member];
        let ran = machine.stop();
        let id = machine.id;
        if let Some((number, mut last)) = self.take_last_batch_fault(member) {
            let (kept, lost) = self.machines[member].disk.power_off_except(DIR, super::corruption::is_watermark);
            last.keeps_watermarks |= kept;
            last.lost.extend(lost.then_some(member));
            self.active_faults.insert(number, ActiveFault::LastBatch(last));
        } else if self.rng.random_bool(0.7) {
            let machine = &mut self.machines[member];
            let rng = &mut self.rng;
            machine.disk.power_off(&mut |below| rng.random_range(0..below));
            self.corrupt(member);
        } else {
            self.machines[member].disk.kill();
            let noticed = self.rng.random_range(10_000..100_000);
            self.schedule.after(noticed, Task::Missed(id));
        }
        let machine = &mut self.machines[member];
        machine.engine = machine.engine.crash(&mut self.rng);
        machine.paused_until_us = 0;
        if ran {
            self.counts.crashes += 1;
            self.observe(&super::observation::Observation::Died(id));
        }
        self.trace(format_args!("m{id} {reason}"));
        if self.leader == Some(id) {
            self.leader = None;
        }
        self.disconnect_clients(member);
        let long = if self.rng.random_ratio(1, 10) { 30_000_000 } else { 3_000_000 };
        let down = if healing { 0 } else { self.rng.random_range(0..long) };
        self.schedule.after(down, Task::Start(member));
    }

    /// May corrupt the log or store after a power loss. Limited to a minority, so that acknowledged data survives.
    fn corrupt(&mut self, member: usize) {
        let spent = self.machines[member].corruptions >= log::MAX_QUARANTINED;
        if !self.options.corruption || spent || !self.may_lose_a_disk(member) || !self.rng.random_ratio(1, 3) {
            return;
        }
        let machine = &mut self.machines[member];
        let disk = machine.disk.fork();
        let (engine, part) = if machine.initialised && self.rng.random_ratio(1, 4) {
            self.counts.stores_corrupted += 1;
            machine.store_health.set(StoreHealth::Corrupt);
            (Some(std::mem::replace(&mut machine.engine, MemoryEngine::new(self.rng.random()))), "store")
        } else if super::corruption::damage(&machine.disk, &mut self.rng) {
            self.counts.logs_corrupted += 1;
            (None, "log")
        } else {
            return;
        };
        machine.before_loss = Some(Before { disk, incarnation: machine.incarnation, engine });
        machine.corruptions += 1;
        let id = machine.id;
        self.trace(format_args!("the {part} of m{id} is corrupted"));
        self.observe(&super::observation::Observation::Damaged(id));
    }

    /// Only a minority may lose disks, and only after all initial members have completed their first start. Before
    /// that, an emptied member and a late one could create a second cluster (`docs/internals/peer-protocol.md`).
    fn may_lose_a_disk(&mut self, member: usize) -> bool {
        let spare = self.spare(None).unwrap_or_default();
        self.initial_members_have_run() && self.lost(None) < spare && self.machines[member].before_loss.is_none()
    }

    pub(super) fn initial_members_have_run(&self) -> bool {
        let mut initial = self.machines.iter().filter(|machine| !machine.lifecycle.is_new_member);
        initial.all(|machine| machine.initialised || machine.wiped || machine.has_left())
    }

    /// The machine comes back with an empty disk, or one that is restored again, and is started as it always is.
    pub(super) fn wipe(&mut self, member: usize) {
        // A new member that never ran has nothing to lose, and would just join normally.
        let ran = self.machines[member].initialised || !self.machines[member].lifecycle.is_new_member;
        if !ran || !self.may_lose_a_disk(member) || self.could_complete_a_majority_again(member) {
            return;
        }
        self.counts.wiped += 1;
        self.crash(member, "loses its disk");
        let engine = MemoryEngine::new(self.rng.random());
        let machine = &mut self.machines[member];
        let (id, incarnation) = (machine.id, machine.incarnation);
        let disk = std::mem::take(&mut machine.disk);
        let engine = std::mem::replace(&mut machine.engine, engine);
        machine.before_loss.get_or_insert(Before { disk, incarnation, engine: None }).engine.get_or_insert(engine);
        machine.store_health.set(StoreHealth::Intact);
        machine.wiped = true;
        machine.initialised = false;
        machine.incarnation = 0;
        self.restore_again(member);
        self.observe(&super::observation::Observation::Damaged(id));
    }

    /// Cuts all members' power mid-batch, keeping sync watermarks but losing records.
    fn cut_all_power(&mut self) {
        let on = |fault: &ActiveFault| matches!(fault, ActiveFault::LastBatch(_));
        if self.active_faults.values().any(on) {
            return;
        }
        let number = self.number();
        let has_a_log = |machine: &Machine| machine.is_up() && machine.joining.is_none();
        let up = (0..self.machines.len()).filter(|index| has_a_log(&self.machines[*index]));
        let victims: BTreeSet<_> = up.collect();
        victims.iter().for_each(|index| self.machines[*index].disk.die_in_next_sync(DIR));
        self.trace(format_args!("all are about to lose power in the middle of a batch"));
        self.active_faults.insert(number, ActiveFault::LastBatch(LastBatch { victims, ..LastBatch::default() }));
        self.schedule.after(LAST_BATCH_US, Task::ClearFault(number));
    }

    /// Removes and returns the `LastBatch` fault that targets this member. The caller must reinsert it.
    fn take_last_batch_fault(&mut self, member: usize) -> Option<(u64, LastBatch)> {
        let victims =
            |fault: &ActiveFault| matches!(fault, ActiveFault::LastBatch(last) if last.victims.contains(&member));
        let number = self.active_faults.iter().find(|(_, fault)| victims(fault)).map(|(number, _)| *number)?;
        match self.active_faults.remove(&number) {
            Some(ActiveFault::LastBatch(mut last)) => {
                last.victims.remove(&member);
                Some((number, last))
            }
            _ => unreachable!("just found"),
        }
    }

    /// Crashes the members that have not yet died in a sync.
    fn crash_remaining(&mut self, last: LastBatch) {
        last.victims.iter().for_each(|index| self.crash(*index, "loses power with all others"));
        let all_clients = last.lost.len() == self.active_machines().len();
        self.counts.last_batches_lost += u64::from(all_clients && last.keeps_watermarks);
        self.trace(format_args!("{} members lost their last batch", last.lost.len()));
    }

    /// May crash the member while it installs a snapshot.
    pub(super) fn crash_in_installation(&mut self, member: usize) {
        if self.options.crashes && self.rng.random_ratio(1, 4) {
            // The store flushes by itself too, when its buffers are full.
            if self.rng.random() {
                self.machines[member].flush();
            }
            self.crash(member, "crashes while it installs");
        }
    }

    pub(super) fn ids(&self) -> Vec<MemberId> {
        self.active_machines().into_iter().map(|index| self.machines[index].id).collect()
    }

    /// Splits the cluster in two.
    fn partition(&mut self) {
        self.counts.partitions += 1;
        let ids = self.ids();
        let side: BTreeSet<_> = if self.rng.random() {
            {
                let alone = self.victim();
                BTreeSet::from([self.machines[alone].id])
            }
        } else {
            ids.iter().copied().filter(|_| self.rng.random()).collect()
        };
        let links = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
        let links = links.filter(|(from, to)| side.contains(from) != side.contains(to)).collect();
        self.cut("partition", links);
    }

    /// Cuts a member's inbound or outbound traffic, or one direction of one link.
    fn cut_one_way(&mut self, member: usize) {
        self.counts.one_way += 1;
        let ids = self.ids();
        let one = self.machines[member].id;
        let others = ids.iter().copied().filter(|other| *other != one);
        let links: BTreeSet<_> = match self.rng.random_range(0..3) {
            0 => others.map(|other| (one, other)).collect(),
            1 => others.map(|other| (other, one)).collect(),
            _ => others.take(1).map(|other| (one, other)).collect(),
        };
        self.cut("one-way partition", links);
    }

    /// Cuts the link between two members that the others still reach.
    fn cut_partially(&mut self, member: usize) {
        self.counts.partial += 1;
        let ids = self.ids();
        let one = self.machines[member].id;
        let other = ids[(member + 1) % ids.len()];
        if one == other {
            return;
        }
        self.cut("partial partition", BTreeSet::from([(one, other), (other, one)]));
    }

    fn cut(&mut self, description: &str, links: BTreeSet<Link>) {
        let long = if self.rng.random_ratio(1, 5) { 200_000 } else { 10_000_000 };
        let duration = self.rng.random_range(10_000..long);
        let number = self.number();
        let named: Vec<_> = links.iter().map(|(from, to)| format!("m{from}→m{to}")).collect();
        self.trace(format_args!("{description} {number} for {} ms: {}", duration / 1_000, named.join(" ")));
        self.network.cut(&links);
        self.active_faults.insert(number, ActiveFault::Cut(links));
        self.schedule.after(duration, Task::ClearFault(number));
    }

    pub(super) fn clear_fault(&mut self, number: u64) {
        match self.active_faults.remove(&number) {
            Some(ActiveFault::Cut(links)) => {
                self.trace(format_args!("partition {number} ends"));
                self.network.heal(&links);
            }
            Some(ActiveFault::FullDisk(index)) => self.machines[index].disk.set_full(false),
            Some(ActiveFault::LastBatch(last)) => self.crash_remaining(last),
            None => {}
        }
    }

    fn transfer(&mut self) {
        let Some(leader) = self.leader else { return };
        let ids = self.ids();
        let to = ids[self.rng.random_range(0..ids.len())];
        let index = Self::index_of(leader);
        if to != leader
            && let Some(member) = &mut self.machines[index].member
        {
            self.counts.transfers += 1;
            member.node.transfer_leadership(self.rng.random::<bool>().then_some(to));
            self.trace(format_args!("m{leader} transfers leadership, possibly to m{to}"));
            self.wake(index);
        }
    }
}

impl World {
    fn changes_are_in_progress(&self) -> bool {
        let waits = |pending: &super::clients::Pending| pending.is_change();
        self.pending().any(waits)
    }
}
