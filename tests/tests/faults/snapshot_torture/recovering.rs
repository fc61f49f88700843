//! Crashes a member that lost synced log data at every disk call of its recovery: staging, quarantining the old log,
//! creating the new one and installing the state. It must always recover and keep its vote.

use std::collections::BTreeMap;

use conclave_replica::{
    log::{self, DamagedLog, HardState, LogOptions, OpenError},
    raft::{
        driver::Input,
        message::{Message, MessageKind},
    },
    snapshot::staging::{Session, Staging},
    startup::recovery::{Recovering, SurvivingState},
};
use conclave_sim::{
    corruption,
    disk::{Fault, SimDir},
};
use conclave_state::{
    snapshot::{Rejection, ToReceiver, ToSender, TransferState},
    state::State,
};
use conclave_storage::types::{LogIndex, MemberId, Term};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::world::{CLUSTER, Died, EventCounts, Machine, Outcome, SEGMENT_BYTES, VICTIM, World};

const LOG: LogOptions = LogOptions { segment_bytes: SEGMENT_BYTES, log_id: 7, must_exist: true };

/// A recovering member, which does not run Raft.
pub(super) struct RecoveringMember {
    pub(super) recovering: Recovering,
    staging: Staging<SimDir>,
    session: Option<Session>,
    applied: LogIndex,
}

impl Machine {
    /// Starts recovery in the same way as `node::startup::recovery`.
    pub(super) fn start_recovery(
        &mut self,
        state: State,
        all: &[MemberId],
        seen: &mut EventCounts,
    ) -> Result<(), Died> {
        let damaged_log = match DamagedLog::inspect(self.disk.dir("log"), LOG.log_id) {
            Ok(damaged_log) => damaged_log,
            Err(OpenError::Failed(_)) => return Err(Died),
            Err(other) => panic!("HardState must be intact: {other}"),
        };
        // A later commit index would belong to the replacement log.
        assert_eq!(Some(damaged_log.hard_state.commit), self.corrupted_at, "the log that HardState names must exist");
        let staging = Staging::open(self.disk.dir("archive"), CLUSTER, self.engine.clone().into()).map_err(|_| Died)?;
        let whole = state.unfinished().is_none();
        assert!(state.applied().1 <= damaged_log.hard_state.term);
        let surviving = SurvivingState {
            member: self.id,
            others: all.iter().copied().filter(|id| *id != self.id).collect(),
            hard_state: damaged_log.hard_state,
            applied: whole.then(|| state.applied()),
        };
        let applied = surviving.applied.map_or(LogIndex(0), |(index, _)| index);
        let recovering = Recovering::new(surviving, self.boots);
        self.recovering = Some(RecoveringMember { recovering, staging, session: None, applied });
        seen.recoveries += 1;
        Ok(())
    }
}

impl World {
    /// Sends recovery requests, and resets the log once the state is available.
    pub(super) fn recover(&mut self) -> Result<(), Died> {
        let machine = &mut self.machines[VICTIM];
        let Some(faulty) = &mut machine.recovering else { return Ok(()) };
        self.network.extend(faulty.recovering.due(self.now_ms));
        let Some(begin) = faulty.recovering.begin(faulty.staging.staged()) else { return Ok(()) };
        machine.recovering = None;
        match log::renew(machine.disk.dir("log"), LOG, begin.base, begin.term) {
            Ok(_) => {}
            Err(OpenError::Failed(_)) => return Err(Died),
            Err(other) => panic!("cannot reset the log: {other}"),
        }
        self.counts.renewed += 1;
        let all: Vec<_> = self.machines.iter().map(|machine| machine.id).collect();
        self.machines[VICTIM].start(&all, &mut self.counts)?;
        let running = self.machines[VICTIM].running.as_ref().expect("it has recovered");
        let (local, last) = (self.machines[VICTIM].id, running.log.reader().last_index());
        let notify =
            |to: &MemberId| Message { index: last, ..Message::new(MessageKind::Recovered, local, *to, begin.term) };
        self.network.extend(all.iter().filter(|id| **id != local).map(notify));
        Ok(())
    }

    /// Moves one frame each way. The victim accepts only the snapshot that it needs.
    pub(super) fn exchange_recovery_frames(&mut self) -> Result<(), Died> {
        let Some((sender, term, from)) = &mut self.transfer else { return Ok(()) };
        let Some(faulty) = &mut self.machines[VICTIM].recovering else { return Ok(()) };
        let response = match &faulty.session {
            None => {
                let ToReceiver::Begin { meta, term } = sender.begin(*term) else { panic!("expected Begin") };
                if faulty.recovering.wants(&meta) {
                    let (session, response) = faulty.staging.begin(&meta, term, faulty.applied).map_err(|_| Died)?;
                    faulty.session = Some(session);
                    response
                } else {
                    ToSender::Rejected(Rejection::Busy)
                }
            }
            Some(session) => match sender.next_chunk() {
                Some(chunk) => faulty.staging.chunk(session, &chunk).map_err(|_| Died)?,
                None => return Ok(()),
            },
        };
        let ok = match sender.handle_response(response) {
            TransferState::InProgress => return Ok(()),
            TransferState::Done => true,
            TransferState::Failed => false,
        };
        let leader = usize::try_from(from.0 - 1).unwrap();
        faulty.session = None;
        self.transfer = None;
        if let Some(running) = &mut self.machines[leader].running {
            running.inputs.push(Input::SnapshotSent { to: MemberId(3), ok });
        }
        Ok(())
    }

    fn hard_state(&self) -> HardState {
        let disk = self.machines[VICTIM].disk.fork();
        // Remove quarantined files, because their limit applies only to a real recovery.
        disk.files("log").keys().filter(|name| name.contains(".aside-")).for_each(|name| disk.lose_file("log", name));
        DamagedLog::inspect(disk.dir("log"), LOG.log_id).expect("HardState is intact").hard_state
    }
}

fn quarantined_files(files: &BTreeMap<String, Vec<u8>>) -> BTreeMap<String, &Vec<u8>> {
    files.iter().filter_map(|(name, bytes)| Some((name.split_once(".aside-")?.0.to_owned(), bytes))).collect()
}

/// Runs once with a crash at this call. Returns false if the victim caught up first.
fn dies_at(call: u64, outcome: Outcome, total: &mut EventCounts) -> bool {
    let mut world = World::prepared(outcome);
    world.rng = ChaCha8Rng::seed_from_u64(call);
    world.phase = call / 2;
    let victim = &mut world.machines[VICTIM];
    victim.disk.power_off(&mut |below| below - 1);
    assert!(corruption::damage(&victim.disk, &mut world.rng), "no data to damage");
    let found = victim.disk.files("log");
    let before = world.hard_state();
    world.machines[VICTIM].corrupted_at = Some(before.commit);
    let first = world.machines[VICTIM].disk.calls();
    world.machines[VICTIM].disk.plan(first + call, Fault::Crash);
    let boots = world.machines[VICTIM].boots + 1;
    world.start(VICTIM);
    world.rounds_until("the first boot", |world| world.machines[VICTIM].boots > boots + 1 || world.caught_up());
    let died = world.counts.recoveries > 1 || !world.caught_up();
    if died && call.is_multiple_of(3) {
        // Crash again during startup recovery.
        let now = world.machines[VICTIM].disk.calls();
        world.machines[VICTIM].disk.plan(now + 1 + call % 7, Fault::Crash);
    }
    world.rounds_until("catching up", World::caught_up);
    let leader = world.leader().unwrap();
    assert!(world.dump(leader) == world.dump(VICTIM), "call {call}, {outcome:?}: the states differ");
    let running = world.machines[VICTIM].running.as_ref().unwrap();
    assert!(running.log.reader().first_index() > LogIndex(60), "call {call}: the log must start after the snapshot");
    let now = world.hard_state();
    let kept = now.term > before.term || (now.term, now.vote) == (before.term, before.vote);
    assert!(before.term > Term(0) && kept, "call {call}, {outcome:?}: {before:?} became {now:?}");
    let files = world.machines[VICTIM].disk.files("log");
    let quarantined = quarantined_files(&files);
    for (name, bytes) in found.iter().filter(|(_, bytes)| bytes.starts_with(b"CNCLVLOG")) {
        assert!(quarantined.get(name) == Some(&bytes), "call {call}, {outcome:?}: {name} was not kept");
    }
    assert!(quarantined.contains_key("hard-state"), "call {call}: {:?}", quarantined.keys());
    total.snapshots += world.counts.snapshots;
    total.recoveries += world.counts.recoveries;
    total.renewed += world.counts.renewed;
    total.redone += world.counts.redone;
    died
}

#[test]
fn recovery_survives_a_crash_at_any_disk_call() {
    let (mut runs, mut total) = (0, EventCounts::default());
    for outcome in [Outcome::Killed, Outcome::AllLost, Outcome::SomeLost] {
        let mut quiet = 0;
        for call in 1.. {
            runs += 1;
            // The last calls of a run belong to normal operation.
            quiet = if dies_at(call, outcome, &mut total) { 0 } else { quiet + 1 };
            if quiet == 2 {
                break;
            }
        }
    }
    let EventCounts { snapshots, recoveries, renewed, redone, .. } = total;
    println!("{runs} runs: {snapshots} snapshots, {recoveries} recoveries, {renewed} logs reset, {redone} installed");
    assert!(runs > 60 && recoveries > runs && redone >= runs, "too few cases were covered");
}

#[test]
fn repeated_corruption_stops_self_repair() {
    let mut world = World::prepared(Outcome::Killed);
    for round in 0.. {
        let victim = &mut world.machines[VICTIM];
        victim.running = None;
        victim.disk.kill();
        assert!(corruption::damage(&victim.disk, &mut world.rng), "no data to damage");
        let commit = world.hard_state().commit;
        world.machines[VICTIM].corrupted_at = Some(commit);
        if round == log::MAX_QUARANTINED {
            break;
        }
        world.start(VICTIM);
        world.rounds_until("catching up", World::caught_up);
        // Write several records below the watermark.
        for _ in 0..8 {
            world.put(300);
            (0..8).for_each(|_| world.round());
        }
    }
    let check = DamagedLog::inspect(world.machines[VICTIM].disk.dir("log"), LOG.log_id);
    assert!(matches!(check, Err(OpenError::TooManyQuarantined(log::MAX_QUARANTINED))), "{check:?}");
    // Repair resumes once the quarantined files are removed.
    let disk = &world.machines[VICTIM].disk;
    for name in disk.files("log").keys().filter(|name| name.contains(".aside-")) {
        disk.lose_file("log", name);
    }
    world.start(VICTIM);
    world.rounds_until("catching up", World::caught_up);
}
