//! The simulation's main loop. It runs scheduled events and reports every observation to the checker.

use std::collections::BTreeMap;

use conclave_replica::raft::core::first_conf_state;
use conclave_state::members::{self, Member as MemberRecord};
use conclave_storage::{
    engine::MemoryEngine,
    types::{ClusterId, MemberId},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    absences::Absences,
    administrator::Administrator,
    clients::{Client, SlowReader},
    commands::Leases,
    counts::Counts,
    holders::{HOLDERS, Handovers, Holder, Streams},
    invariants::Checker,
    machine::Machine,
    nemesis::ActiveFault,
    network::Network,
    observation::Observation,
    operator::{OPERATORS, Operators},
    options::Options,
    oracle::Oracle,
    origin::Backup,
    requests::Request,
    schedule::{Schedule, Task, Thread},
    situation::Origin,
    snapshots::Transfer,
    tenants::Tenants,
    timeline::Timeline,
    trace::Trace,
    watcher::Watcher,
    zookeeper::ZooKeeperClients,
};

const WATCHERS: usize = 4;

/// A simulated cluster with its machines and clients, determined by one seed.
pub struct World {
    pub(super) seed: u64,
    pub(super) options: Options,
    pub(super) rng: ChaCha8Rng,
    pub(super) schedule: Schedule,
    pub(super) network: Network,
    pub(super) first: Vec<MemberRecord>,
    pub(super) cluster: ClusterId,
    pub(super) machines: Vec<Machine>,
    pub(super) oracle: Oracle,
    pub(super) checker: Checker,
    pub(super) clients: Vec<Client>,
    pub(super) requests: BTreeMap<u64, Request>,
    pub(super) watchers: Vec<Watcher>,
    pub(super) leases: Leases,
    pub(super) holders: Vec<Holder>,
    pub(super) handovers: Handovers,
    pub(super) tenants: Tenants,
    pub(super) zookeeper: ZooKeeperClients,
    /// The session streams that have not ended at their members.
    pub(super) streams: Streams,
    pub(super) slow: Option<SlowReader>,
    pub(super) active_faults: BTreeMap<u64, ActiveFault>,
    pub(super) transfers: BTreeMap<u64, Transfer>,
    pub(super) operators: Operators,
    pub(super) administrator: Administrator,
    pub(super) absences: Absences,
    /// What the initial members were restored from, if they were.
    pub(super) backup: Option<Backup>,
    /// ID counter for operations, attempts and faults.
    pub(super) sequence: u64,
    pub(super) leader: Option<MemberId>,
    pub(super) last_leader: Option<MemberId>,
    pub(super) healing: bool,
    pub(super) counts: Counts,
    pub(super) trace: Trace,
    pub(super) timeline: Timeline,
    /// Number of faults due so far. `only` optionally selects those to inject.
    pub(super) faults_due: u64,
    pub(super) only: Option<Vec<u64>>,
    recorded: Option<Vec<Observation>>,
}

impl World {
    /// Creates a world from a seed. `members` overrides the cluster size; `trace` prints each event.
    #[must_use]
    pub fn new(seed: u64, members: Option<usize>, trace: bool) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let options = Options::draw(&mut rng, members);
        let options = Options { recipes: !options.drift && seed.is_multiple_of(8), ..options };
        let options = Options { late_members: seed.is_multiple_of(5), zookeeper: seed.is_multiple_of(11), ..options };
        let options = Options { handovers: seed.is_multiple_of(3), ..options };
        Self::with(seed, options.with_theme(seed, members).with_situation(seed), rng, trace)
    }

    /// Creates a world with explicit options.
    #[must_use]
    pub fn of(seed: u64, options: Options, trace: bool) -> Self {
        Self::with(seed, options, ChaCha8Rng::seed_from_u64(seed), trace)
    }

    fn with(seed: u64, options: Options, mut rng: ChaCha8Rng, trace: bool) -> Self {
        super::api_runtime::require_seeded_tokio();
        let ids: Vec<_> = (1..=options.members as u64).map(MemberId).collect();
        let record = |id: &MemberId| MemberRecord::initial(*id, vec![format!("http://m{id}:2380")]);
        let first: Vec<_> = ids.iter().map(record).collect();
        let machines = ids.iter().map(|id| {
            let rate = if options.drift { rng.random_range(800..=1_200) } else { 1_000 };
            let mut machine = Machine::new(*id, members::cluster_id(&ids), MemoryEngine::new(rng.random()), rate);
            machine.level -= u32::from(options.has_origin(Origin::Upgraded));
            machine
        });
        let machines = machines.collect();
        let watchers = (1..WATCHERS).map(|_| Watcher::random(&mut rng)).chain([Watcher::for_lock()]).collect();
        let clients = (0..options.clients).map(|_| Client::new(rng.random_range(0..options.members))).collect();
        let mut world = Self {
            seed,
            options,
            oracle: Oracle::new(&first, first_conf_state(&ids)),
            cluster: members::cluster_id(&ids),
            rng,
            schedule: Schedule::default(),
            network: Network::default(),
            first,
            machines,
            checker: Checker::new(),
            clients,
            requests: BTreeMap::new(),
            watchers,
            leases: Leases::new(options.reused_leases),
            holders: (0..if options.drift { 0 } else { HOLDERS }).map(|_| Holder::default()).collect(),
            handovers: Handovers::default(),
            tenants: Tenants::default(),
            zookeeper: ZooKeeperClients::default(),
            streams: BTreeMap::new(),
            slow: None,
            active_faults: BTreeMap::new(),
            transfers: BTreeMap::new(),
            operators: Operators::default(),
            administrator: Administrator::default(),
            absences: Absences::default(),
            backup: None,
            sequence: 0,
            leader: None,
            last_leader: None,
            healing: false,
            counts: Counts::default(),
            trace: Trace::new(trace),
            timeline: Timeline::default(),
            faults_due: 0,
            only: None,
            recorded: None,
        };
        world.trace(format_args!("seed {seed}: {options:?}"));
        world
    }

    /// Returns the run's options.
    #[must_use]
    pub fn options(&self) -> Options {
        self.options
    }

    /// Runs with faults for `run_ms`, then heals and checks recovery. Returns the counters and a trace hash, which is
    /// equal for equal seeds.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn run(mut self, run_ms: u64) -> (Counts, u32) {
        self.run_for(run_ms);
        (self.counts, self.trace.hash())
    }

    pub(super) fn run_for(&mut self, run_ms: u64) {
        self.run_until_settled(run_ms);
        self.elect_on_slow_disks();
    }

    fn run_until_settled(&mut self, run_ms: u64) {
        self.begin();
        let end_us = run_ms * 1_000;
        while self.schedule.now_us() < end_us {
            let task = self.schedule.next().expect("clients and clocks always schedule more work");
            self.execute(task);
        }
        self.heal();
        self.run_final_checks();
        self.summarize();
    }

    /// Like [`World::run`], but ends once the cluster has settled, and returns all observations.
    ///
    /// # Panics
    /// If an invariant is violated.
    #[must_use]
    pub fn record(mut self, run_ms: u64) -> Vec<Observation> {
        self.recorded = Some(Vec::new());
        self.run_until_settled(run_ms);
        self.recorded.take().expect("it was just begun")
    }

    fn begin(&mut self) {
        self.create_cluster();
        for member in 0..self.machines.len() {
            let delay = self.rng.random_range(0..200_000);
            self.schedule.after(delay, Task::Start(member));
        }
        for client in 0..self.clients.len() {
            let delay = self.think_us();
            self.schedule.after(delay, Task::Client(client));
        }
        for watcher in 0..self.watchers.len() {
            self.schedule.after(1_000, Task::Watcher(watcher));
        }
        self.start_holders();
        if self.options.recipes {
            self.schedule.after(2_000_000, Task::Tenants);
        }
        if self.options.zookeeper {
            self.start_zookeeper_clients();
        }
        self.schedule.after(1_000, Task::PastRead);
        if self.options.changes || self.options.alarms || self.options.users || self.options.levels {
            for operator in 0..OPERATORS {
                self.schedule.after(5_000_000, Task::Operate(operator));
            }
        }
        if self.options.users {
            self.schedule.after(1_000_000, Task::Administer);
            self.schedule.after(1_000_000, Task::Outsider);
        }
        let delay = self.fault_interval_us();
        self.schedule.after(delay, Task::Fault);
    }

    pub(super) fn execute(&mut self, task: Task) {
        self.counts.events += 1;
        self.draw();
        match task {
            Task::Start(member) => self.start(member),
            Task::Crash(_) if self.healing => {}
            Task::Crash(member) => self.crash(member, "crashes"),
            Task::Tick { member, boot }
            | Task::Step { member, boot, .. }
            | Task::ContinueStart { member, boot }
            | Task::Join { member, boot }
            | Task::Dial { member, boot }
            | Task::Leave { member, boot }
                if self.machines[member].boot != boot => {}
            Task::Tick { member, .. }
            | Task::Step { member, .. }
            | Task::ContinueStart { member, .. }
            | Task::Join { member, .. }
            | Task::Dial { member, .. }
            | Task::Leave { member, .. }
                if self.is_paused(member) =>
            {
                self.postpone(member, task)
            }
            Task::ContinueStart { member, .. } => self.continue_start(member),
            Task::Redial(from, to) => drop(self.reaches(from, to)),
            Task::Join { member, .. } => self.join(member),
            Task::Dial { member, .. } => self.dial(member),
            Task::Leave { member, .. } => self.leave(member),
            Task::Operate(operator) => self.operate(operator),
            Task::Administer => self.administer(),
            Task::Outsider => self.intrude(),
            Task::Tick { member, .. } => self.tick(member),
            Task::Step { member, thread, .. } => self.step_machine(member, thread),
            Task::Deliver(message, incarnation) => self.deliver(message, incarnation),
            Task::Missed(gone) => self.missed(gone),
            Task::Client(client) => self.client(client),
            Task::Poll(request) => self.poll(request),
            Task::TimeOut(token) => self.time_out(token),
            Task::Snapshot(transfer) => self.step_snapshot_transfer(transfer),
            Task::Watcher(watcher) => self.watcher(watcher),
            Task::Holder(holder) => self.holder(holder),
            Task::Handover(caller) => self.call_handover(caller),
            Task::PeerQuery(query) => self.peer_query_arrives(query),
            Task::Tenants => self.tenants(),
            Task::ZooKeeper => self.step_zookeeper(),
            Task::Frame(stream, frame) => self.session_frame_arrives(stream, *frame),
            Task::ApiTimers => self.check_api_timers(),
            Task::PastRead => self.past_read(),
            Task::Fault => self.inject_fault(),
            Task::ClearFault(fault) => self.clear_fault(fault),
        }
    }

    /// Defers a paused process's task until it resumes.
    pub(super) fn postpone(&mut self, member: usize, task: Task) {
        let until = self.machines[member].paused_until_us;
        self.schedule.at(until, task);
    }

    pub(super) fn is_paused(&self, member: usize) -> bool {
        self.machines[member].paused_until_us > self.schedule.now_us()
    }

    /// Converts a member ID (from 1) to a machine index.
    pub(super) fn index_of(id: MemberId) -> usize {
        usize::try_from(id.0 - 1).expect("a small id")
    }

    pub(super) fn local_ms(&self, member: usize) -> u64 {
        self.machines[member].local_ms(self.schedule.now_us())
    }

    /// Advances the clock that the member's code reads. Call this before running that code.
    pub(super) fn sync_clock(&self, member: usize) {
        let machine = &self.machines[member];
        machine.probe.lock().clock_us = machine.local_us(self.schedule.now_us());
    }

    /// Returns every machine's clock reading.
    pub(super) fn clocks(&self) -> Vec<(MemberId, u64)> {
        let now_us = self.schedule.now_us();
        self.machines.iter().map(|machine| (machine.id, machine.local_ms(now_us))).collect()
    }

    pub(super) fn number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    pub(super) fn think_us(&mut self) -> u64 {
        self.rng.random_range(0..=self.options.think_ms * 2_000)
    }

    pub(super) fn fault_interval_us(&mut self) -> u64 {
        self.rng.random_range(0..=self.options.fault_interval_ms * 2_000)
    }

    /// Returns the members that accept client requests.
    pub(super) fn serving(&self) -> Vec<usize> {
        let serves = |machine: &Machine| machine.member.as_ref().is_some_and(|member| member.serves());
        (0..self.machines.len()).filter(|index| serves(&self.machines[*index])).collect()
    }

    /// Schedules each thread that has work.
    pub(super) fn wake(&mut self, member: usize) {
        let Some(running) = &mut self.machines[member].member else { return };
        let (woken, queued) = (running.dispatch(), running.node.queued());
        let has_api_work = running.api.as_ref().is_some_and(|api| api.has_work());
        woken.into_iter().for_each(|request| self.schedule_poll(request));
        let due = [
            (Thread::Raft, queued.raft > 0),
            (Thread::Log, queued.log > 0),
            (Thread::Apply, queued.apply > 0),
            (Thread::CatchUp, queued.catch_up_reader > 0),
            (Thread::Api, has_api_work),
        ];
        for (thread, _) in due.into_iter().filter(|(_, due)| *due) {
            self.wake_thread(member, thread);
        }
    }

    pub(super) fn wake_thread(&mut self, member: usize, thread: Thread) {
        let machine = &mut self.machines[member];
        if machine.member.is_none() || std::mem::replace(&mut machine.scheduled[thread as usize], true) {
            return;
        }
        let boot = machine.boot;
        let delay = self.delay_us(member, thread);
        self.schedule.after(delay, Task::Step { member, boot, thread });
    }

    /// Returns the delay until a thread's next step.
    fn delay_us(&mut self, member: usize, thread: Thread) -> u64 {
        if let (Thread::Log, Some(write_us)) = (thread, self.machines[member].lasting_write_us) {
            return write_us;
        }

        let Options { step_delay_us, sync_us, stalls, .. } = self.options;
        let slow = self.machines[member].slow_until_us > self.schedule.now_us();
        let stalled = self.machines[member].apply_stalled_until_us > self.schedule.now_us();
        let rng = &mut self.rng;
        let default = match thread {
            Thread::Apply if stalled => return 100_000,
            Thread::Raft | Thread::Apply | Thread::Watch | Thread::Api => step_delay_us,
            Thread::Log if slow => return rng.random_range(50_000..600_000),
            Thread::Log | Thread::CatchUp => sync_us,
            Thread::Watermark => return 100_000,
            Thread::Reclaim => return rng.random_range(100_000..1_000_000),
        };
        if stalls && rng.random_ratio(1, 100) {
            return rng.random_range(default..=default * 100);
        }
        rng.random_range(default / 2..=default * 2)
    }

    /// Reports an observation to the checker.
    ///
    /// # Panics
    /// If an invariant is violated.
    #[track_caller]
    pub(super) fn observe(&mut self, observation: &Observation) {
        self.tenants.observe(observation);
        if let Some(recorded) = &mut self.recorded {
            recorded.push(observation.clone());
        }
        if let Err(reason) = self.checker.observe(observation) {
            self.trace(format_args!("{reason}"));
            panic!("seed {}: {reason}", self.seed);
        }
    }

    fn summarize(&mut self) {
        self.counts.runs = 1;
        self.counts.founders_replaced = u64::from(self.first.len() > 1 && self.remaining_founder().is_none());
        self.counts.levels_agreed =
            u64::from(self.checker.committed().table().agreed.level.saturating_sub(conclave_state::state::LEVEL));
        self.counts.virtual_ms = self.schedule.now_us() / 1_000;
        self.counts.decided = self.checker.committed().applied().0;
        for machine in &self.machines {
            let (disk, engine) = (machine.disk.counts(), machine.engine.counts());
            self.counts.unsynced_lost += disk.lossy;
            self.counts.disk_errors += disk.errors;
            self.counts.flush_rollbacks += engine.rollbacks;
            self.counts.history_dropped += engine.dropped;
        }
    }
}
