//! Three members driven from one thread. One of them can crash in any disk call.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_node::{
    runtime::shared::Identity,
    snapshot::sessions::snapshot_message,
    stages::{apply::decode, reclaim::give_back},
};
use conclave_proto::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb as pb,
};
use conclave_replica::{
    log::{LogEntry, LogOptions, LogStore, OpenError},
    raft::{
        catch_up::Verdict,
        core::{FeedConfig, first_conf_state},
        driver::{Driver, DriverConfig, Effects, Elections, Input, Persist, Proposal, TICK_MS},
        message::{Message, MessageKind},
        request::Ticket,
    },
    snapshot::{
        install::{Install, InstallFailed},
        staging::{Session, Staging},
    },
    startup::reconcile::{StateFacts, fit, install_due, may_bootstrap},
};
use conclave_sim::disk::{SimDisk, SimFolder};
use conclave_state::{
    members::Member as Record,
    snapshot::{Archive, ArchiveMeta, Sender, ToReceiver, ToSender, Verdict as Heard},
    state::{Point, State},
};
use conclave_storage::{
    engine::{Engine, Family, MemoryEngine, Read},
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};
use prost::Message as _;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::recovering::Ailing;

pub(super) const CLUSTER: ClusterId = ClusterId(0xc0);
pub(super) const VICTIM: usize = 2;
/// Small, so that a few entries fill several segments.
pub(super) const SEGMENT_BYTES: u64 = 128 << 10;

/// The process died in a disk call.
pub(super) struct Died;

pub(super) enum Item {
    Entries(Vec<LogEntry>),
    Install(ArchiveMeta),
    Discard(ArchiveMeta),
}

pub(super) struct Running {
    pub(super) driver: Driver<SimFolder>,
    pub(super) log: LogStore<SimFolder>,
    pub(super) state: State,
    pub(super) staging: Staging<SimFolder>,
    pub(super) inputs: Vec<Input>,
    pub(super) to_log: VecDeque<Persist>,
    pub(super) to_apply: VecDeque<Item>,
    pub(super) install: Option<Install>,
    pub(super) session: Option<Session>,
    pub(super) answers: VecDeque<ToSender>,
}

pub(super) struct Machine {
    pub(super) id: MemberId,
    pub(super) disk: SimDisk,
    pub(super) engine: MemoryEngine,
    pub(super) boots: u64,
    pub(super) initialised: bool,
    pub(super) running: Option<Running>,
    /// The commit index in HardState when synced log data was destroyed. If set, the member may report corruption.
    pub(super) rotten: Option<LogIndex>,
    pub(super) ailing: Option<Ailing>,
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
pub(super) struct Seen {
    pub(super) archives: u32,
    pub(super) resumed: u32,
    pub(super) redone: u32,
    pub(super) installed: u32,
    pub(super) ignored: u32,
    pub(super) fell_ill: u32,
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
    pub(super) seen: Seen,
    pub(super) rng: ChaCha8Rng,
}

pub(super) fn facts(state: &State) -> StateFacts {
    StateFacts { applied: state.applied(), unfinished: state.unfinished(), conf_state: state.conf_state().to_vec() }
}

impl Machine {
    pub(super) fn start(&mut self, all: &[MemberId], seen: &mut Seen) -> Result<(), Died> {
        self.boots += 1;
        let engine = Engine::from(self.engine.clone());
        let mut state = State::open(engine);
        let options = LogOptions { segment_bytes: SEGMENT_BYTES, log_id: 7, must_exist: self.initialised };
        let (log, recovered) = match LogStore::open(self.disk.folder("log"), options) {
            Ok(opened) => opened,
            Err(OpenError::Failed(_)) => return Err(Died),
            Err(OpenError::Rotten(_)) if self.rotten.is_some() => return self.fall_ill(state, all, seen),
            Err(other) => panic!("cannot open the log: {other}"),
        };
        let mut staging = Staging::open(self.disk.folder("archive"), CLUSTER).map_err(|_| Died)?;
        if install_due(&recovered, &facts(&state), staging.staged()) {
            seen.redone += 1;
            let archive = staging.staged().unwrap().clone();
            match Install::new(&mut staging, &archive).finish(&mut staging, &mut state) {
                Ok(()) => {}
                Err(InstallFailed::Failed(_)) => return Err(Died),
                Err(damaged) => panic!("{damaged}"),
            }
        }
        staging.discard_applied(state.applied().0).map_err(|_| Died)?;
        if may_bootstrap(self.initialised, &recovered, &facts(&state)).expect("nothing was lost") {
            let record = |id: &MemberId| Record::founder(*id, vec![format!("http://member{id}:2380")]);
            let records: Vec<_> = all.iter().map(record).collect();
            state.bootstrap(&records, first_conf_state(all));
        }
        self.initialised = true;
        let reader = log.reader();
        let start = fit(&recovered, |index| reader.term(index), facts(&state)).expect("log and state match");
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
            answers: VecDeque::new(),
        });
        Ok(())
    }
}

impl Running {
    fn raft(&mut self, now_ms: u64) -> Effects {
        let inputs = std::mem::take(&mut self.inputs);
        let mut effects = self.driver.drive(now_ms, inputs);
        if let Some(Verdict::Ignored(archive)) = effects.archive.take() {
            self.to_apply.push_back(Item::Discard(archive));
        }
        if let Some(archive) = effects.install.take() {
            self.to_apply.push_back(Item::Install(archive));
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

    fn apply(&mut self, seen: &mut Seen) -> Result<(), Died> {
        if let Some(install) = &mut self.install {
            match install.step(&mut self.staging, &mut self.state) {
                Ok(true) => self.install = None,
                Ok(false) => return Ok(()),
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
            Some(Item::Install(archive)) => self.install = Some(Install::new(&mut self.staging, &archive)),
            Some(Item::Discard(archive)) => {
                seen.ignored += 1;
                self.staging.discard(&archive).map_err(|_| Died)?;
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
            rotten: None,
            ailing: None,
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
            seen: Seen::default(),
            rng: ChaCha8Rng::seed_from_u64(0),
        }
    }

    pub(super) fn start(&mut self, place: usize) {
        let all: Vec<_> = self.machines.iter().map(|machine| machine.id).collect();
        if self.machines[place].start(&all, &mut self.seen).is_err() {
            self.crash(place);
        }
    }

    /// Simulates a process crash or a power loss. Both may lose unflushed engine data; a power loss also loses unsynced
    /// writes.
    pub(super) fn crash(&mut self, place: usize) {
        let Self { machines, rng, .. } = self;
        let machine = &mut machines[place];
        machine.running = None;
        machine.ailing = None;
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
        let leads = |machine: &Machine| machine.running.as_ref().is_some_and(|r| r.driver.standing().leading);
        self.machines.iter().position(leads)
    }

    pub(super) fn put(&mut self, bytes: usize) {
        let Some(place) = self.leader() else { return };
        self.written += 1;
        let key = format!("key{:03}", self.written % 37);
        let kind = if self.written.is_multiple_of(41) {
            let revision = self.machines[place].running.as_ref().unwrap().state.read_view().position.revision;
            Kind::Compact(entry::Compact { revision: revision.0 - 10, automatic: false })
        } else {
            let value = vec![u8::try_from(self.written % 251).unwrap(); bytes];
            Kind::Put(pb::PutRequest { key: key.into(), value: value.into(), ..pb::PutRequest::default() })
        };
        let running = self.machines[place].running.as_mut().unwrap();
        let identity = Identity { cluster: CLUSTER, member: MemberId(place as u64 + 1), boot: 1 };
        let term = running.driver.standing().term;
        let data =
            conclave_node::handle::encode::entry(identity, Ticket(0), term, Bytes::new(), kind).encode_to_vec().into();
        running.inputs.push(Input::Propose(vec![Proposal { ticket: Ticket(0), data }]));
    }

    /// Steps every member and advances time by 10 ms.
    pub(super) fn round(&mut self) {
        self.now_ms += TICK_MS;
        for message in std::mem::take(&mut self.network) {
            let place = usize::try_from(message.to.0 - 1).unwrap();
            if let Some(running) = &mut self.machines[place].running {
                running.inputs.push(Input::Message(message));
            } else if let Some(ailing) = &mut self.machines[place].ailing {
                let answer = ailing.recovering.hear(self.now_ms, &message);
                self.network.extend(answer);
            }
        }
        for place in 0..self.machines.len() {
            if self.machines[place].running.is_none() {
                continue;
            }
            if self.turn(place).is_err() {
                self.crash(place);
            }
        }
        if self.exchange().is_err() || self.recover().is_err() {
            self.crash(VICTIM);
        }
    }

    pub(super) fn turn(&mut self, place: usize) -> Result<(), Died> {
        let Self { machines, network, seen, .. } = self;
        let running_id = machines[place].id;
        let running = machines[place].running.as_mut().unwrap();
        running.inputs.push(Input::Tick);
        let mut effects = running.raft(self.now_ms);
        let mut send = std::mem::take(&mut effects.send);
        // A slow disk exposes work that fails to wait for the log thread.
        if (self.now_ms / TICK_MS + self.phase).is_multiple_of(4) {
            running.log(&mut send)?;
        }
        running.apply(seen)?;
        for to in effects.wants_archive {
            let view = running.state.read_view();
            if self.transfer.is_none() && self.offered.is_none() {
                let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view.view).unwrap();
                let meta = ArchiveMeta { cluster: CLUSTER, index, term, revision, conf_state };
                self.offered = Some(Sender::new(Archive::new(view.view.clone(), meta.clone(), compacted)));
                running.inputs.push(Input::ArchiveOffered { to, archive: meta });
                seen.archives += 1;
            }
        }
        for rescue in effects.rescues {
            let view = running.state.read_view();
            if self.transfer.is_none() && self.offered.is_none() && view.applied >= rescue.least {
                let Point { index, term, revision, compacted, conf_state } = Point::of_view(&view.view).unwrap();
                let meta = ArchiveMeta { cluster: CLUSTER, index, term, revision, conf_state };
                let leads = effects.standing.term;
                self.transfer =
                    Some((Sender::new(Archive::new(view.view.clone(), meta, compacted)), leads, running_id));
                seen.archives += 1;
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
        if self.machines[VICTIM].ailing.is_some() {
            return self.give_to_ailing();
        }
        let Some(victim) = &mut self.machines[VICTIM].running else { return Ok(()) };
        let mut staged = None;
        let answer = match victim.session {
            None => {
                let ToReceiver::Begin { meta, term } = sender.begin(*term) else { panic!("expected Begin") };
                let applied = victim.state.applied().0;
                let (session, answer) = victim.staging.begin(&meta, term, applied).map_err(|_| Died)?;
                self.seen.resumed += u32::from(matches!(answer, ToSender::Have(chunks) if chunks > 0));
                victim.session = Some(session);
                Some(answer)
            }
            Some(session) => match sender.next_chunk() {
                Some(chunk) => Some(victim.staging.chunk(session, &chunk).map_err(|_| Died)?),
                None => None,
            },
        };
        victim.answers.extend(answer);
        let mut over = None;
        if let Some(answer) = victim.answers.pop_front() {
            if answer == ToSender::Staged {
                staged = Some(snapshot_message(*from, MemberId(3), *term, sender.meta()));
            }
            match sender.hear(answer) {
                Heard::GoesOn => {}
                Heard::Done => over = Some(true),
                Heard::Over => over = Some(false),
            }
        }
        victim.inputs.extend(staged.map(Input::ArchiveStaged));
        if let Some(ok) = over {
            victim.session = None;
            let leader = usize::try_from(from.0 - 1).unwrap();
            self.transfer = None;
            if let Some(running) = &mut self.machines[leader].running {
                running.inputs.push(Input::ArchiveSent { to: MemberId(3), ok });
            }
        }
        Ok(())
    }

    pub(super) fn rounds_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for round in 0..3_000_u32 {
            if done(self) {
                return;
            }
            // Keep writing.
            if round.is_multiple_of(20) {
                self.put(300);
            }
            self.round();
            for place in 0..3 {
                let down = self.machines[place].running.is_none() && self.machines[place].ailing.is_none();
                if down && place == VICTIM && what != "cut" {
                    self.start(place);
                }
            }
        }
        panic!("{what}: not within 30 simulated seconds");
    }

    pub(super) fn applied(&self, place: usize) -> LogIndex {
        self.machines[place].running.as_ref().map_or(LogIndex(0), |running| running.state.applied().0)
    }

    /// Creates a stopped victim and two members that have truncated their logs past it.
    pub(super) fn prepared(outcome: Outcome) -> Self {
        let mut world = Self::new(outcome);
        (0..3).for_each(|place| world.start(place));
        world.rounds_until("a leader", |world| {
            world.leader().is_some() && (0..3).all(|place| world.applied(place) > LogIndex(3))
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
        for place in 0..VICTIM {
            let engine = Engine::from(world.machines[place].engine.clone());
            let running = world.machines[place].running.as_mut().unwrap();
            let mut dropped = Revision::NEVER;
            let cut = give_back(&engine, 5, &mut dropped);
            engine.flush();
            let cut = cut.max(give_back(&engine, 5, &mut dropped));
            running.log.cut_below(cut).ok().unwrap();
            assert!(running.log.reader().first_index() > LogIndex(60), "the log must be truncated");
        }
        world
    }

    pub(super) fn caught_up(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let commit = self.machines[leader].running.as_ref().unwrap().driver.standing().commit;
        self.applied(VICTIM) == commit && self.applied(leader) == commit && self.network.is_empty()
            || self.applied(VICTIM) == self.applied(leader) && self.applied(leader) >= commit
    }

    pub(super) fn dump(&self, place: usize) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
        let point = Point::of_view(&self.machines[place].running.as_ref().unwrap().state.read_view().view).unwrap();
        let view = Engine::from(self.machines[place].engine.clone()).view();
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
