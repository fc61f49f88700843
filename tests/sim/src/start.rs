//! Starts a process on a machine: builds its configuration, and schedules the steps of the server's start-up.

use std::{sync::Arc, time::Duration};

use conclave_node::{
    maintenance::integrity::Care,
    stages::reclaim::KeepLog,
    startup::{InitialMember, Mode, NodeConfig, Opening, error::StartError},
};
use conclave_replica::{
    host::Host,
    log::{HardState, Recovered},
    raft::core::FeedConfig,
    throttle::ThrottleRates,
};
use conclave_state::state::State;
use conclave_storage::{engine::EngineOptions, types::MemberId};
use rand::RngExt;

use super::{
    member::{Member, SEGMENT_BYTES, slot},
    observation::{Seen, Started},
    options::Options,
    oracle::{contents, hashed},
    peers::{Doors, LONGEST_PAUSE_US},
    probe::Probe,
    schedule::{Task, Thread},
    volume::{ROOT, SimVolume, StoreHealth},
    world::World,
};

/// How often a start-up that waits for other members is stepped.
const POLL_INTERVAL_US: u64 = 50_000;
/// The earliest start of a late initial member.
const LATE_START_US: u64 = 10_000_000;
const LONG_REPLAY_ENTRIES: usize = 50;
/// So little log that a follower which is briefly away needs a snapshot.
const KEEP_LITTLE: KeepLog = KeepLog { entries: 10, follower_entries: 30, bytes: 16 << 10, flush_entries: u64::MAX };
/// Low enough to delay work on the simulator's small states.
const LOW_RATES: ThrottleRates =
    ThrottleRates { recovery_bytes: 128 << 10, background_bytes: 64 << 10, expired_leases: 40 };

/// The member at `http://mN:2380` has ID N, which keeps traces readable.
fn member_id(peer_urls: &[String], _token: &str) -> MemberId {
    let number = peer_urls[0].trim_start_matches("http://m").trim_end_matches(":2380");
    MemberId(number.parse().expect("the URL of an initial member"))
}

impl World {
    /// The flags of a machine's process. They are the same at every start.
    fn config(&self, place: usize) -> NodeConfig {
        let machine = &self.machines[place];
        let name = format!("m{}", machine.id);
        let client_url = format!("http://{name}:2379");
        let initial = self
            .first
            .iter()
            .map(|member| InitialMember { name: format!("m{}", member.id), peer_urls: member.peer_urls.clone() });
        let joins = machine.place.newcomer || (self.options.is_late(place) && self.seed.is_multiple_of(2));
        let forgetful = FeedConfig { keep_bytes: 0, piece_entries: 4 };
        NodeConfig {
            mode: if joins { Mode::Join } else { Mode::Found },
            initial: Ok(initial.collect()),
            log_segment_bytes: SEGMENT_BYTES,
            max_request_bytes: SEGMENT_BYTES as usize / 2,
            keep_log: match self.options {
                Options { log_cuts: false, .. } => KeepLog { entries: u64::MAX, ..KeepLog::DEFAULT },
                Options { archives: false, .. } => KeepLog { entries: 500, ..KeepLog::DEFAULT },
                _ => KEEP_LITTLE,
            },
            throttle: if self.seed % 4 == 3 { LOW_RATES } else { ThrottleRates::default() },
            care: Care { scrub: Duration::ZERO, heals: true },
            host: Host {
                simulator: Some(machine.probe.clone()),
                level: machine.level,
                member_id,
                feed: if self.options.forgetful { forgetful } else { FeedConfig::default() },
                snapshot_chunk_bytes: self.options.chunk_bytes,
                watch_buffer_bytes: 3_000,
            },
            ..NodeConfig::sole(ROOT.into(), &name, &machine.place.listens[0], &client_url, EngineOptions::default())
        }
    }

    /// Starts a process, unless one is running.
    pub(super) fn start(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        if machine.is_up() || machine.refuses || machine.is_gone() {
            return;
        }
        if self.options.is_late(place) && self.schedule.now_us() < LATE_START_US {
            return self.schedule.at(LATE_START_US + self.rng.random_range(0..LATE_START_US), Task::Start(place));
        }
        machine.life += 1;
        machine.scheduled = Default::default();
        machine.probe = Arc::new(Probe::new(self.rng.random()));
        let mounted = SimVolume::mount(machine).map_err(StartError::from);
        self.opened(place, mounted.and_then(|mounted| Opening::new(self.config(place), mounted)));
    }

    /// Continues with a locked directory. A new member must join the cluster first.
    pub(super) fn opened(&mut self, place: usize, opening: Result<Opening<SimVolume>, StartError>) {
        match opening {
            Ok(opening) if opening.claim().is_some() => {
                self.machines[place].joining = Some(opening);
                self.join(place);
            }
            Ok(opening) => self.prepare(place, opening),
            Err(error) => self.start_failed(place, &error),
        }
    }

    /// Opens the log and the store, and starts to dial the other members.
    pub(super) fn prepare(&mut self, place: usize, opening: Opening<SimVolume>) {
        self.sync_clock(place);
        let machine = &mut self.machines[place];
        let (flushed, _) = State::persisted(&machine.engine.clone().into());
        let opened = opening.prepare().and_then(|prepared| Ok((Doors::new(&prepared, machine.level)?, prepared)));
        let (doors, prepared) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.start_failed(place, &error),
        };
        self.counts.archives_redone += u64::from(prepared.opened_log().is_some_and(|log| log.base.0 > flushed));
        (machine.incarnation, machine.initialised) = (prepared.identity().incarnation, prepared.identity().initialised);
        let (id, life, recovery) = (machine.id, machine.life, prepared.recovery());
        machine.listening_since_us = (self.schedule.now_us(), machine.local_us(self.schedule.now_us()));
        if recovery.is_none() && machine.store_health.get() == StoreHealth::Quarantined && !machine.has_begun_anew() {
            // A staged snapshot has rebuilt the store, so the intact log is not replaced.
            machine.rots -= 1;
        }
        machine.recovery = prepared.begin_recovery();
        (machine.doors, machine.prepared) = (Some(doors), Some(prepared));
        if let Some(why) = recovery.as_ref().map(|recovery| recovery.why()) {
            assert!(machine.before_loss.is_some(), "m{id} lost data although its disk is intact: {why}");
            self.counts.recovering += 1;
            self.note(format_args!("m{id} has lost synced data and starts a recovery"));
        }
        self.schedule.after(0, Task::Dial { member: place, life });
        self.continue_start(place);
    }

    /// Steps a start-up that may have to wait for the other members.
    pub(super) fn continue_start(&mut self, place: usize) {
        self.sync_clock(place);
        let machine = &mut self.machines[place];
        let listened = Duration::from_micros(machine.local_us(self.schedule.now_us()) - machine.listening_since_us.1);
        let (Some(prepared), Some(doors)) = (&mut machine.prepared, &machine.doors) else { return };
        if let Some(begin) = machine.recovery.as_mut().and_then(|recovery| recovery.step(Duration::ZERO))
            && let Err(error) = prepared.finish_recovery(machine.recovery.take().expect("it just stepped"), begin)
        {
            return self.start_failed(place, &error);
        }
        let greets = match prepared.must_greet().then(|| doors.gate().try_start(listened)) {
            None | Some(Ok(true)) => false,
            Some(Ok(false)) => true,
            Some(Err(_)) => return self.died(place),
        };
        let delay = prepared.bootstrap_delay();
        if machine.recovery.is_some() || greets || delay.is_some_and(|delay| listened < delay) {
            self.schedule.after(POLL_INTERVAL_US, Task::ContinueStart { member: place, life: machine.life });
            return self.transmit(place);
        }
        if let Some(peer) = delay.and_then(|_| prepared.former_peer()) {
            return self.ends_emptied(place, peer);
        }
        // A documented limit: no wait protects against former peers that are unreachable. The start is excused only if
        // it gave them time to dial, unless its clock may have jumped.
        let waited = self.schedule.now_us() - machine.listening_since_us.0 > LONGEST_PAUSE_US;
        if machine.wiped && doors.gate().addresses().len() == 1 && (waited || self.counts.clock_jumps > 0) {
            self.counts.emptied_founders_unreached += 1;
            machine.refuses = self.healing;
            return self.crash(place, "is stopped before it creates its cluster again");
        }
        self.run_raft(place);
    }

    fn run_raft(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        let prepared = machine.prepared.take().expect("start-up is in progress");
        let log = prepared.opened_log().expect("recovery is complete").clone();
        // The member counts whole milliseconds from this instant. Align them with those that the judge reads.
        machine.probe.lock().clock_us = machine.local_ms(self.schedule.now_us()) * 1_000;
        let member = match prepared.assemble() {
            Ok((replica, _)) => Member::new(replica),
            Err(error) => return self.start_failed(place, &error),
        };
        let is_late = self.options.is_late(place) && !machine.initialised && self.counts.acknowledged > 0;
        self.counts.late_starts += u64::from(is_late);
        self.counts.first_starts += u64::from(!std::mem::replace(&mut machine.initialised, true));
        self.see_start(place, &member, &log);
        let machine = &mut self.machines[place];
        machine.member = Some(member);
        // An earlier process may have completed the recovery and died before it started Raft.
        if machine.before_loss.is_some() && machine.has_begun_anew() {
            self.counts.recovered += 1;
            machine.before_loss = None;
            let id = machine.id;
            self.see(&Seen::Recovered(id));
        }
        self.wake_thread(place, Thread::Raft);
        self.wake_thread(place, Thread::Reclaim);
        self.read_during_start(place);
        self.follow_roster(place);
    }

    /// Shows the judge what the member found on its disk.
    fn see_start(&mut self, place: usize, member: &Member, opened: &Recovered) {
        let (id, incarnation, state) = (self.machines[place].id, self.machines[place].incarnation, member.state());
        let Recovered { hard_state: HardState { term, vote, .. }, base, first, last, .. } = *opened;
        let read = || member.node.log().read(first, last.next(), u64::MAX).expect("the log was just opened");
        let log: Vec<_> = if first <= last { read().iter().map(slot).collect() } else { Vec::new() };
        let applied = state.applied().0;
        let unapplied = || log.iter().filter(|slot| slot.index > applied);
        self.counts.long_replays += u64::from(unapplied().count() >= LONG_REPLAY_ENTRIES);
        self.counts.replays_with_changes += u64::from(unapplied().filter(|slot| slot.change).count() > 1);
        self.counts.torn_tails += u64::from(opened.torn.is_some());
        let torn = if opened.torn.is_some() { ", incomplete write truncated" } else { "" };
        self.note(format_args!(
            "m{id} starts: term {term}, log after {} up to {last}, applied {applied}{torn}",
            base.0
        ));
        self.see(&Seen::Started(Started { member: id, incarnation, term, vote, base, log, applied }));
        if state.unfinished().is_none() {
            self.see(&Seen::Restored(contents(id, state)));
            self.see(&hashed(id, state));
        }
    }

    /// Only an outdated binary, an injected disk fault, or data loss with no known peer to recover from may prevent a start.
    fn start_failed(&mut self, place: usize, error: &StartError) {
        let machine = &mut self.machines[place];
        if let StartError::Level { agreed, .. } = *error {
            machine.level = agreed;
            self.counts.old_binaries_rejected += 1;
            return self.crash(place, "exits because its feature level is too low, and is upgraded");
        }
        let is_data_loss = machine.before_loss.is_some() && error.exit().1.starts_with("data-");
        if is_data_loss && machine.prepared.is_none() && !machine.disk.is_off() && !machine.knows_a_peer() {
            machine.refuses = true;
            return self.crash(place, "exits because it knows no member to recover from");
        }
        let is_injected = machine.disk.is_off() || error.exit().1.starts_with("disk-");
        assert!(is_injected, "seed {}: m{} cannot start: {error}", self.seed, machine.id);
        self.counts.full_disk_exits += u64::from(error.exit().1 == "disk-full");
        self.died(place);
    }
}
