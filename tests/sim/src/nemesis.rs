//! Chooses and injects faults.

use std::collections::BTreeSet;

use conclave_replica::log;
use conclave_storage::{engine::MemoryEngine, types::MemberId};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    disk::Fault,
    machine::{Before, Machine},
    member::FOLDER,
    network::Link,
    schedule::Task,
    volume::StoreHealth,
    world::World,
};

/// Time allowed for all members to receive entries and crash in a sync.
const LAST_BATCH_US: u64 = 2_000_000;

/// A fault that lasts until it is cleared.
pub(super) enum Trouble {
    Cut(BTreeSet<Link>),
    FullDisk(usize),
    /// All members lose power during their next sync, and restart together.
    LastBatch(LastBatch),
}

/// Per-member outcomes of a cluster-wide power loss during a sync.
#[derive(Default)]
pub(super) struct LastBatch {
    doomed: BTreeSet<usize>,
    lost: BTreeSet<usize>,
    kept_marks: bool,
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
    Scarce,
    Clock,
    /// A restart with a binary of another feature level.
    Level,
    ApplyStall,
    FullDisk,
    ForcedRecovery,
}

impl World {
    pub(super) fn misfortune(&mut self) {
        if self.healing {
            return;
        }
        // Each fault has its own RNG stream, so omitting others does not change it (`shrink`).
        self.misfortunes += 1;
        let others = std::mem::replace(&mut self.rng, ChaCha8Rng::seed_from_u64(self.seed));
        self.rng.set_stream(self.misfortunes);
        let delay = self.calm_us();
        self.schedule.after(delay, Task::Misfortune);
        if self.only.as_ref().is_none_or(|only| only.contains(&self.misfortunes)) {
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
            (Kind::Scarce, options.alarms),
            (Kind::Clock, options.drift && options.leaps),
            (Kind::Level, options.levels),
            (Kind::ApplyStall, options.apply_stalls),
            (Kind::FullDisk, options.full_disks),
            (Kind::ForcedRecovery, options.forced_recoveries),
        ];
        let on: Vec<_> = kinds.into_iter().filter(|(_, on)| *on).map(|(kind, _)| kind).collect();
        if !on.is_empty() {
            let kind = on[self.rng.random_range(0..on.len())];
            self.befall(kind);
        }
    }

    fn befall(&mut self, kind: Kind) {
        let (member, number) = (self.victim(), self.misfortunes);
        self.note(format_args!("misfortune {number}: {kind:?}"));
        match kind {
            Kind::ApplyStall => self.stall_apply(member),
            Kind::FullDisk => self.fill_disk(),
            Kind::ForcedRecovery => self.force_recovery(member),
            Kind::Clock => self.upset_clock(member),
            Kind::Level => self.exchange_program(member),
            Kind::Crash => self.crash(member, "crashes"),
            Kind::Blackout => {
                self.counts.blackouts += 1;
                (0..self.machines.len()).for_each(|member| self.crash(member, "loses power with all others"));
            }
            Kind::LastBatch => self.doom_all(),
            Kind::Wipe => self.wipe(member),
            Kind::TornCall => self.plan(member, Fault::Crash),
            Kind::DiskError => self.plan(member, Fault::Error),
            Kind::SlowDisk => {
                self.counts.slow_disks += 1;
                let until = self.schedule.now_us() + self.rng.random_range(500_000..10_000_000);
                self.note(format_args!("the disk of m{} is slow", member + 1));
                self.machines[member].slow_until_us = until;
            }
            Kind::Pause => {
                self.counts.pauses += 1;
                let long = if self.rng.random_ratio(1, 3) { 10_000_000 } else { 1_500_000 };
                let pause = self.rng.random_range(10_000..long);
                self.note(format_args!("m{} is paused for {} ms", member + 1, pause / 1_000));
                self.machines[member].paused_until_us = self.schedule.now_us() + pause;
            }
            Kind::Partition => self.partition(),
            Kind::OneWay => self.cut_one_way(member),
            Kind::Partial => self.cut_partially(member),
            Kind::Transfer => self.transfer(),
            Kind::Return => self.start_a_removed_one(),
            Kind::Scarce => {
                let until = self.schedule.now_us() + self.rng.random_range(500_000..5_000_000);
                self.note(format_args!("the disk of m{} is nearly full", member + 1));
                self.machines[member].place.scarce_until_us = until;
            }
        }
    }

    fn upset_clock(&mut self, member: usize) {
        let (now_us, by_us) = (self.schedule.now_us(), self.rng.random_range(10_000..10_000_000));
        if self.rng.random() {
            self.counts.clock_jumps += 1;
            self.note(format_args!("the clock of m{} jumps by {} ms", member + 1, by_us / 1_000));
            self.machines[member].set_clock(now_us, by_us, 0);
        } else {
            self.counts.clock_freezes += 1;
            self.note(format_args!("the clock of m{} freezes for {} ms", member + 1, by_us / 1_000));
            self.machines[member].set_clock(now_us, 0, by_us);
        }
    }

    /// Upgrades by one level, or rolls back to the agreed level.
    fn exchange_program(&mut self, member: usize) {
        let agreed = self.judge.truth().table().agreed.level;
        let level = &mut self.machines[member].level;
        let is_back = *level > agreed && self.rng.random();
        *level = agreed + u32::from(!is_back);
        *(if is_back { &mut self.counts.rollbacks } else { &mut self.counts.upgrades }) += 1;
        let why = format!("stops, to restart at level {level}");
        self.crash(member, &why);
    }

    /// Any member, the leader more often than others.
    fn victim(&mut self) -> usize {
        match self.leader {
            Some(leader) if self.rng.random_bool(0.4) => Self::place(leader),
            _ => {
                let here = self.here();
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

    pub(super) fn crash(&mut self, member: usize, why: &str) {
        let healing = self.healing;
        if self.machines[member].is_gone() {
            return;
        }
        let leads = self.leader == Some(self.machines[member].id);
        self.counts.changes_cut += u64::from(leads && self.changes_are_under_way());
        let machine = &mut self.machines[member];
        let ran = machine.stop();
        let id = machine.id;
        if let Some((number, mut last)) = self.is_doomed(member) {
            let (kept, lost) = self.machines[member].disk.power_off_but(FOLDER, super::corruption::is_mark);
            last.kept_marks |= kept;
            last.lost.extend(lost.then_some(member));
            self.troubles.insert(number, Trouble::LastBatch(last));
        } else if self.rng.random_bool(0.7) {
            let machine = &mut self.machines[member];
            let rng = &mut self.rng;
            machine.disk.power_off(&mut |below| rng.random_range(0..below));
            self.rot(member);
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
            self.see(&super::observation::Seen::Died(id));
        }
        self.note(format_args!("m{id} {why}"));
        if self.leader == Some(id) {
            self.leader = None;
        }
        self.cut_off(member);
        let long = if self.rng.random_ratio(1, 10) { 30_000_000 } else { 3_000_000 };
        let down = if healing { 0 } else { self.rng.random_range(0..long) };
        self.schedule.after(down, Task::Start(member));
    }

    /// May corrupt the log or store after a power loss. Limited to a minority, so that acknowledged data survives.
    fn rot(&mut self, member: usize) {
        let spent = self.machines[member].rots >= log::MAX_ASIDE;
        if !self.options.rot || spent || !self.may_lose_a_disk(member) || !self.rng.random_ratio(1, 3) {
            return;
        }
        let machine = &mut self.machines[member];
        let disk = machine.disk.fork();
        let (engine, part) = if machine.initialised && self.rng.random_ratio(1, 4) {
            self.counts.stores_corrupted += 1;
            machine.store_health.set(StoreHealth::Corrupt);
            (Some(std::mem::replace(&mut machine.engine, MemoryEngine::new(self.rng.random()))), "store")
        } else if super::corruption::damage(&machine.disk, &mut self.rng) {
            self.counts.rotten += 1;
            (None, "log")
        } else {
            return;
        };
        machine.before_loss = Some(Before { disk, incarnation: machine.incarnation, engine });
        machine.rots += 1;
        let id = machine.id;
        self.note(format_args!("the {part} of m{id} is corrupted"));
        self.see(&super::observation::Seen::Damaged(id));
    }

    /// Only a minority may lose disks, and only after all initial members have completed their first start. Before
    /// that, an emptied member and a late one could create a second cluster (`docs/peer-protocol.md`).
    fn may_lose_a_disk(&mut self, member: usize) -> bool {
        let spare = self.spare(None).unwrap_or_default();
        self.initial_members_have_run() && self.lost(None) < spare && self.machines[member].before_loss.is_none()
    }

    pub(super) fn initial_members_have_run(&self) -> bool {
        let mut initial = self.machines.iter().filter(|machine| !machine.place.newcomer);
        initial.all(|machine| machine.initialised || machine.wiped || machine.is_gone())
    }

    /// The machine comes back with an empty disk, and is started as it always is.
    fn wipe(&mut self, member: usize) {
        // A new member that never ran has nothing to lose, and would just join normally.
        let ran = self.machines[member].initialised || !self.machines[member].place.newcomer;
        if !ran || !self.may_lose_a_disk(member) {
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
        self.see(&super::observation::Seen::Damaged(id));
    }

    /// Cuts all members' power mid-batch, keeping sync watermarks but losing records.
    fn doom_all(&mut self) {
        let on = |trouble: &Trouble| matches!(trouble, Trouble::LastBatch(_));
        if self.troubles.values().any(on) {
            return;
        }
        let number = self.number();
        let has_a_log = |machine: &Machine| machine.is_up() && machine.joining.is_none();
        let up = (0..self.machines.len()).filter(|place| has_a_log(&self.machines[*place]));
        let doomed: BTreeSet<_> = up.collect();
        doomed.iter().for_each(|place| self.machines[*place].disk.die_in_next_sync(FOLDER));
        self.note(format_args!("all are about to lose power in the middle of a batch"));
        self.troubles.insert(number, Trouble::LastBatch(LastBatch { doomed, ..LastBatch::default() }));
        self.schedule.after(LAST_BATCH_US, Task::Relief(number));
    }

    /// Removes and returns the `LastBatch` fault that targets this member. The caller must reinsert it.
    fn is_doomed(&mut self, member: usize) -> Option<(u64, LastBatch)> {
        let doomed = |trouble: &Trouble| matches!(trouble, Trouble::LastBatch(last) if last.doomed.contains(&member));
        let number = self.troubles.iter().find(|(_, trouble)| doomed(trouble)).map(|(number, _)| *number)?;
        match self.troubles.remove(&number) {
            Some(Trouble::LastBatch(mut last)) => {
                last.doomed.remove(&member);
                Some((number, last))
            }
            _ => unreachable!("just found"),
        }
    }

    /// Crashes the members that have not yet died in a sync.
    fn all_are_dark(&mut self, last: LastBatch) {
        last.doomed.iter().for_each(|place| self.crash(*place, "loses power with all others"));
        let everybody = last.lost.len() == self.here().len();
        self.counts.last_batches_lost += u64::from(everybody && last.kept_marks);
        self.note(format_args!("{} members lost their last batch", last.lost.len()));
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
        self.here().into_iter().map(|place| self.machines[place].id).collect()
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

    fn cut(&mut self, what: &str, links: BTreeSet<Link>) {
        let long = if self.rng.random_ratio(1, 5) { 200_000 } else { 10_000_000 };
        let lasts = self.rng.random_range(10_000..long);
        let number = self.number();
        let named: Vec<_> = links.iter().map(|(from, to)| format!("m{from}→m{to}")).collect();
        self.note(format_args!("{what} {number} for {} ms: {}", lasts / 1_000, named.join(" ")));
        self.network.cut(&links);
        self.troubles.insert(number, Trouble::Cut(links));
        self.schedule.after(lasts, Task::Relief(number));
    }

    pub(super) fn relieve(&mut self, number: u64) {
        match self.troubles.remove(&number) {
            Some(Trouble::Cut(links)) => {
                self.note(format_args!("partition {number} ends"));
                self.network.mend(&links);
            }
            Some(Trouble::FullDisk(place)) => self.machines[place].disk.set_full(false),
            Some(Trouble::LastBatch(last)) => self.all_are_dark(last),
            None => {}
        }
    }

    fn transfer(&mut self) {
        let Some(leader) = self.leader else { return };
        let ids = self.ids();
        let to = ids[self.rng.random_range(0..ids.len())];
        let place = Self::place(leader);
        if to != leader
            && let Some(member) = &mut self.machines[place].member
        {
            self.counts.transfers += 1;
            member.node.transfer_leadership(self.rng.random::<bool>().then_some(to));
            self.note(format_args!("m{leader} transfers leadership, possibly to m{to}"));
            self.wake(place);
        }
    }
}

impl World {
    fn changes_are_under_way(&self) -> bool {
        let waits = |pending: &super::clients::Pending| pending.is_change();
        self.pending().any(waits)
    }
}
