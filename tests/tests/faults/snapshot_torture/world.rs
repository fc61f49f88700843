//! Three members driven from one thread. One of them can crash in any disk call.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_node::{
    runtime::identity::Identity,
    snapshot::sessions::snapshot_message,
    stages::{apply::decode, reclaim::reclaim_history},
};
use conclave_replica::{
    log::{LogEntry, LogOptions, LogStore, OpenError},
    raft::{
        catch_up::SnapshotDecision,
        core::{FeedConfig, first_conf_state},
        driver::{Driver, DriverConfig, Effects, Elections, Input, Persist, Proposal, TICK_MS},
        message::{Message, MessageKind},
        request::RequestToken,
    },
    snapshot::{
        install::{Install, InstallFailed},
        staging::{Session, Staging},
    },
    startup::reconcile::{StatePosition, fit, install_due, may_bootstrap},
};
use conclave_sim::disk::{SimDir, SimDisk};
use conclave_state::{
    members::Member as Record,
    snapshot::{Sender, SnapshotMeta, SnapshotWriter, ToReceiver, ToSender, TransferState},
    state::{Point, State},
};
use conclave_storage::{
    engine::{Engine, Family, MemoryEngine, Read},
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb as pb,
};
use prost::Message as _;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::recovering::RecoveringMember;

pub(super) const CLUSTER: ClusterId = ClusterId(0xc0);
pub(super) const VICTIM: usize = 2;
/// Small, so that a few entries fill several segments.
pub(super) const SEGMENT_BYTES: u64 = 128 << 10;

/// The process died in a disk call.
pub(super) struct Died;

pub(super) enum Item {
    Entries(Vec<LogEntry>),
    Install(SnapshotMeta),
    Discard(SnapshotMeta),
}

pub(super) struct Running {
    pub(super) driver: Driver<SimDir>,
    pub(super) log: LogStore<SimDir>,
    pub(super) state: State,
    pub(super) staging: Staging<SimDir>,
    pub(super) inputs: Vec<Input>,
    pub(super) to_log: VecDeque<Persist>,
    pub(super) to_apply: VecDeque<Item>,
    pub(super) install: Option<Install>,
    pub(super) session: Option<Session>,
    pub(super) responses: VecDeque<ToSender>,
}

pub(super) struct Machine {
    pub(super) id: MemberId,
    pub(super) disk: SimDisk,
    pub(super) engine: MemoryEngine,
    pub(super) boots: u64,
    pub(super) initialised: bool,
    pub(super) running: Option<Running>,
    /// The commit index in HardState when synced log data was destroyed. If set, the member may report corruption.
    pub(super) corrupted_at: Option<LogIndex>,
    pub(super) recovering: Option<RecoveringMember>,
}

/// How much unsynced data survives a crash.
#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome {
    Killed,
    AllLost,
    SomeLost,
}

/// Event counts of a run.
#[derive(Default)]
pub(super) struct EventCounts {
    pub(super) snapshots: u32,
    pub(super) resumed: u32,
    pub(super) redone: u32,
    pub(super) installed: u32,
    pub(super) ignored: u32,
    pub(super) recoveries: u32,
    pub(super) renewed: u32,
}

pub(super) struct World {
    pub(super) machines: Vec<Machine>,
    pub(super) network: Vec<Message>,
    pub(super) now_ms: u64,
    /// The leader's transfer to the victim, with its term and sender.
    pub(super) transfer: Option<(Sender, Term, MemberId)>,
    pub(super) offered: Option<Sender>,
    pub(super) written: u64,
    pub(super) phase: u64,
    pub(super) outcome: Outcome,
    pub(super) counts: EventCounts,
    pub(super) rng: ChaCha8Rng,
}

pub(super) fn state_position(state: &State) -> StatePosition {
    StatePosition { applied: state.applied(), unfinished: state.unfinished(), conf_state: state.conf_state().to_vec() }
}

impl Machine {
    pub(super) fn start(&mut self, all: &[MemberId], seen: &mut EventCounts) -> Result<(), Died> {
        self.boots += 1;
        let engine = Engine::from(self.engine.clone());
        let mut state = State::open(engine.clone());
        let options = LogOptions { segment_bytes: SEGMENT_BYTES, log_id: 7, must_exist: self.initialised };
        let (log, recovered) = match LogStore::open(self.disk.dir("log"), options) {
            Ok(opened) => opened,
            Err(OpenError::Failed(_)) => return Err(Died),
            Err(OpenError::Corrupt(_)) if self.corrupted_at.is_some() => return self.start_recovery(state, all, seen),
            Err(other) => panic!("cannot open the log: {other}"),
        };
        let mut staging = Staging::open(self.disk.dir("archive"), CLUSTER, engine).map_err(|_| Died)?;
        if install_due(&recovered, &state_position(&state), staging.staged()) {
            seen.redone += 1;
            let snapshot = staging.staged().unwrap().clone();
            match Install::new(&mut staging, &snapshot).finish(&mut staging, &mut state) {
                Ok(()) => {}
                Err(InstallFailed::Failed(_)) => return Err(Died),
                Err(damaged) => panic!("{damaged}"),
            }
        }
        staging.discard_applied(state.applied().0).map_err(|_| Died)?;
        if may_bootstrap(self.initialised, &recovered, &state_position(&state)).expect("nothing was lost") {
            let record = |id: &MemberId| Record::initial(*id, vec![format!("http://member{id}:2380")]);
            let records: Vec<_> = all.iter().map(record).collect();
            state.bootstrap(&records, first_conf_state(all));
        }
        self.initialised = true;
        let reader = log.reader();
        let start = fit(&recovered, |index| reader.term(index), state_position(&state)).expect("log and state match");
        let config = DriverConfig {
            member: self.id,
            boot: self.boots,
            heartbeat_ms: 100,
            election_ms: 1_000,
            proposal_timeout_ms: 7_000,
            feed: FeedConfig::default(),
            elections: Elections { early: false, pre_vote: true },
            seed: self.id.0 * 100 + self.boots,
        };
        let driver = Driver::new(config, &start, log.reader()).expect("Raft starts from the stored state");
        self.running = Some(Running {
            driver,
            log,
            state,
            staging,
            inputs: Vec::new(),
            to_log: VecDeque::new(),
            to_apply: VecDeque::new(),
            install: None,
            session: None,
            responses: VecDeque::new(),
        });
        Ok(())
    }
}

impl Running {
    fn raft(&mut self, now_ms: u64) -> Effects {
        let inputs = std::mem::take(&mut self.inputs);
        let mut effects = self.driver.drive(now_ms, inputs);
        if let Some(SnapshotDecision::Ignored(snapshot)) = effects.snapshot.take() {
            self.to_apply.push_back(Item::Discard(snapshot));
        }
        if let Some(snapshot) = effects.install.take() {
            self.to_apply.push_back(Item::Install(snapshot));
        }
        self.to_log.extend(effects.persist.take());
        if !effects.committed.is_empty() {
            self.to_apply.push_back(Item::Entries(std::mem::take(&mut effects.committed)));
        }
        effects
    }

    fn log(&mut self, send: &mut Vec<Message>) -> Result<(), Died> {
        let mut batches = self.to_log.drain(..);
        let Some(mut all) = batches.next() else { return Ok(()) };
        for later in batches {
            all.batch.merge(later.batch);
            all.held.merge(later.held);
        }
        let persisted = self.log.persist(&all.batch).map_err(|_| Died)?;
        send.extend(all.held.release(&persisted));
        self.inputs.push(Input::Persisted(persisted));
        self.log.prepare().map_err(|_| Died)
    }

    fn apply(&mut self, seen: &mut EventCounts) -> Result<(), Died> {
        if let Some(install) = self.install.take() {
            match install.finish(&mut self.staging, &mut self.state) {
                Ok(()) => {}
                Err(InstallFailed::Failed(_)) => return Err(Died),
                Err(damaged) => panic!("{damaged}"),
            }
            seen.installed += 1;
            self.inputs.push(Input::Applied(self.state.applied().0));
            return Ok(());
        }
        match self.to_apply.pop_front() {
            None => {}
            Some(Item::Entries(entries)) => {
                let entries = entries.into_iter().map(decode).collect();
                self.state.apply(entries).expect("the entries may be applied");
                self.inputs.push(Input::Applied(self.state.applied().0));
            }
            Some(Item::Install(snapshot)) => self.install = Some(Install::new(&mut self.staging, &snapshot)),
            Some(Item::Discard(snapshot)) => {
                seen.ignored += 1;
                self.staging.discard(&snapshot).map_err(|_| Died)?;
            }
        }
        Ok(())
    }
}

impl World {
    pub(super) fn new(outcome: Outcome) -> Self {
        let machine = |id| Machine {
            id: MemberId(id),
            disk: SimDisk::new(),
            engine: MemoryEngine::new(id),
            boots: 0,
            initialised: false,
            running: None,
            corrupted_at: None,
            recovering: None,
        };
        Self {
            machines: (1..=3).map(machine).collect(),
            network: Vec::new(),
            now_ms: 0,
            transfer: None,
            offered: None,
            written: 0,
            phase: 0,
            outcome,
            counts: EventCounts::default(),
            rng: ChaCha8Rng::seed_from_u64(0),
        }
    }

    pub(super) fn start(&mut self, index: usize) {
        let all: Vec<_> = self.machines.iter().map(|machine| machine.id).collect();
        if self.machines[index].start(&all, &mut self.counts).is_err() {
            self.crash(index);
        }
    }

    /// Simulates a process crash or a power loss. Both may lose unflushed engine data; a power loss also loses unsynced
    /// writes.
    pub(super) fn crash(&mut self, index: usize) {
        let Self { machines, rng, .. } = self;
        let machine = &mut machines[index];
        machine.running = None;
        machine.recovering = None;
        machine.engine = machine.engine.crash(rng);
        match self.outcome {
            // Its writes remain visible but are not durable.
            Outcome::Killed => machine.disk.kill(),
            Outcome::AllLost => machine.disk.power_off(&mut |_| 0),
            Outcome::SomeLost => machine.disk.power_off(&mut |below| rng.random_range(0..below)),
        }
        if let Some((sender, term, _)) = &mut self.transfer {
            sender.begin(*term);
        }
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let is_leader = |machine: &Machine| machine.running.as_ref().is_some_and(|r| r.driver.raft_status().leading);
        self.machines.iter().position(is_leader)
    }

    pub(super) fn put(&mut self, bytes: usize) {
        let Some(index) = self.leader() else { return };
        self.written += 1;
        let key = format!("key{:03}", self.written % 37);
        let kind = if self.written.is_multiple_of(41) {
            let revision = self.machines[index].running.as_ref().unwrap().state.read_view().position.revision;
            Kind::Compact(entry::Compact { revision: revision.0 - 10, automatic: false })
        } else {
            let value = vec![u8::try_from(self.written % 251).unwrap(); bytes];
            Kind::Put(pb::PutRequest { key: key.into(), value: value.into(), ..pb::PutRequest::default() })
        };
        let running = self.machines[index].running.as_mut().unwrap();
        let identity = Identity { cluster: CLUSTER, member: MemberId(index as u64 + 1), boot: 1 };
        let term = running.driver.raft_status().term;
        let mut entry = conclave_node::handle::encode::entry(identity, RequestToken(0), term, Bytes::new(), kind);
        entry.header.as_mut().unwrap().required_level = conclave_state::mvcc::LARGE_VALUE_LEVEL;
        let data = entry.encode_to_vec().into();
        running.inputs.push(Input::Propose(vec![Proposal::new(RequestToken(0), data)]));
    }

    /// Steps every member and advances time by 10 ms.
    pub(super) fn round(&mut self) {
        self.now_ms += TICK_MS;
        for message in std::mem::take(&mut self.network) {
            let index = usize::try_from(message.to.0 - 1).unwrap();
            if let Some(running) = &mut self.machines[index].running {
                running.inputs.push(Input::Message(message));
            } else if let Some(faulty) = &mut self.machines[index].recovering {
                let response = faulty.recovering.handle_message(self.now_ms, &message);
                self.network.extend(response);
            }
        }
        for index in 0..self.machines.len() {
            if self.machines[index].running.is_none() {
                continue;
            }
            if self.step_machine(index).is_err() {
                self.crash(index);
            }
        }
        if self.exchange().is_err() || self.recover().is_err() {
            self.crash(VICTIM);
        }
    }

    pub(super) fn step_machine(&mut self, position: usize) -> Result<(), Died> {
        let Self { machines, network, counts, .. } = self;
        let running_id = machines[position].id;
        let running = machines[position].running.as_mut().unwrap();
        running.inputs.push(Input::Tick);
        let mut effects = running.raft(self.now_ms);
        let mut send = std::mem::take(&mut effects.send);
        // A slow disk exposes work that fails to wait for the log thread.
        if (self.now_ms / TICK_MS + self.phase).is_multiple_of(4) {
            running.log(&mut send)?;
        }
        running.apply(counts)?;
        for to in effects.wants_snapshot {
            let view = running.state.read_view();
            if self.transfer.is_none() && self.offered.is_none() {
                let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view.view).unwrap();
                let meta = SnapshotMeta { cluster: CLUSTER, index, term, revision, conf_state };
                self.offered = Some(Sender::new(SnapshotWriter::new(view.view.clone(), meta.clone(), compacted)));
                running.inputs.push(Input::SnapshotOffered { to, snapshot: meta });
                counts.snapshots += 1;
            }
        }
        for recovery in effects.recoveries {
            let view = running.state.read_view();
            if self.transfer.is_none() && self.offered.is_none() && view.applied >= recovery.min_index {
                let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view.view).unwrap();
                let meta = SnapshotMeta { cluster: CLUSTER, index, term, revision, conf_state };
                let is_leader = effects.raft_status.term;
                self.transfer =
                    Some((Sender::new(SnapshotWriter::new(view.view.clone(), meta, compacted)), is_leader, running_id));
                counts.snapshots += 1;
            }
        }
        for message in send {
            if message.kind == MessageKind::Snapshot {
                let mut sender = self.offered.take().expect("Raft sends the offered snapshot");
                sender.begin(message.term);
                self.transfer = Some((sender, message.term, message.from));
            } else {
                network.push(message);
            }
        }
        Ok(())
    }

    /// Moves one frame each way on the snapshot connection, which is recreated when the victim restarts.
    pub(super) fn exchange(&mut self) -> Result<(), Died> {
        let Some((sender, term, from)) = &mut self.transfer else { return Ok(()) };
        if self.machines[VICTIM].recovering.is_some() {
            return self.exchange_recovery_frames();
        }
        let Some(victim) = &mut self.machines[VICTIM].running else { return Ok(()) };
        let mut staged = None;
        let response = match &victim.session {
            None => {
                let ToReceiver::Begin { meta, term } = sender.begin(*term) else { panic!("expected Begin") };
                let applied = victim.state.applied().0;
                let (session, response) = victim.staging.begin(&meta, term, applied).map_err(|_| Died)?;
                self.counts.resumed += u32::from(matches!(response, ToSender::Have(chunks) if chunks > 0));
                victim.session = Some(session);
                Some(response)
            }
            Some(session) => match sender.next_chunk() {
                Some(chunk) => Some(victim.staging.chunk(session, &chunk).map_err(|_| Died)?),
                None => None,
            },
        };
        victim.responses.extend(response);
        let mut over = None;
        if let Some(response) = victim.responses.pop_front() {
            if response == ToSender::Staged {
                staged = Some(snapshot_message(*from, MemberId(3), *term, sender.meta()));
            }
            match sender.handle_response(response) {
                TransferState::InProgress => {}
                TransferState::Done => over = Some(true),
                TransferState::Failed => over = Some(false),
            }
        }
        victim.inputs.extend(staged.map(Input::SnapshotStaged));
        if let Some(ok) = over {
            victim.session = None;
            let leader = usize::try_from(from.0 - 1).unwrap();
            self.transfer = None;
            if let Some(running) = &mut self.machines[leader].running {
                running.inputs.push(Input::SnapshotSent { to: MemberId(3), ok });
            }
        }
        Ok(())
    }

    pub(super) fn rounds_until(&mut self, description: &str, done: impl Fn(&Self) -> bool) {
        for round in 0..3_000_u32 {
            if done(self) {
                return;
            }
            // Keep writing.
            if round.is_multiple_of(20) {
                self.put(300);
            }
            self.round();
            for index in 0..3 {
                let down = self.machines[index].running.is_none() && self.machines[index].recovering.is_none();
                if down && index == VICTIM && description != "cut" {
                    self.start(index);
                }
            }
        }
        panic!("{description}: not within 30 simulated seconds");
    }

    pub(super) fn applied(&self, index: usize) -> LogIndex {
        self.machines[index].running.as_ref().map_or(LogIndex(0), |running| running.state.applied().0)
    }

    /// Creates a stopped victim and two members that have truncated their logs past it.
    pub(super) fn prepared(outcome: Outcome) -> Self {
        let mut world = Self::new(outcome);
        (0..3).for_each(|index| world.start(index));
        world.rounds_until("a leader", |world| {
            world.leader().is_some() && (0..3).all(|index| world.applied(index) > LogIndex(3))
        });
        assert_ne!(world.leader(), Some(VICTIM), "choose other election seeds");
        world.machines[VICTIM].running = None;
        world.machines[VICTIM].disk.kill();
        for _ in 0..120 {
            world.put(50_000);
            for _ in 0..4 {
                world.round();
            }
        }
        for machine in &mut world.machines[..VICTIM] {
            let engine = Engine::from(machine.engine.clone());
            let running = machine.running.as_mut().unwrap();
            let mut dropped = Revision::NEVER;
            let cut = reclaim_history(&engine, 5, &mut dropped);
            engine.flush();
            let cut = cut.max(reclaim_history(&engine, 5, &mut dropped));
            running.log.truncate_below(cut).ok().unwrap();
            assert!(running.log.reader().first_index() > LogIndex(60), "the log must be truncated");
        }
        world
    }

    pub(super) fn caught_up(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let commit = self.machines[leader].running.as_ref().unwrap().driver.raft_status().commit;
        self.applied(VICTIM) == commit && self.applied(leader) == commit && self.network.is_empty()
            || self.applied(VICTIM) == self.applied(leader) && self.applied(leader) >= commit
    }

    pub(super) fn dump(&self, index: usize) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
        let point = Point::of_view(&self.machines[index].running.as_ref().unwrap().state.read_view().view).unwrap();
        let view = Engine::from(self.machines[index].engine.clone()).view();
        conclave_state::mvcc::check_large_values(&view, point.compacted).unwrap();
        let mut all = Vec::new();
        for family in Family::ALL {
            let mut cursor = view.scan(family, b"", None);
            while cursor.valid() {
                if !conclave_storage::engine::droppable(family, cursor.key(), cursor.value(), point.compacted) {
                    all.push((family, cursor.key().to_vec(), cursor.value().to_vec()));
                }
                cursor.next();
            }
        }
        all
    }
}
