//! Starts a process on a machine: builds its configuration, and schedules the steps of the server's start-up.

use std::{sync::Arc, time::Duration};

use conclave_node::{
    maintenance::integrity::IntegrityOptions,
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
    observation::{Observation, Started},
    options::Options,
    oracle::{contents, hashed},
    peers::{MAX_PAUSE_US, PeerLinks},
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
const SHORT_RETENTION: KeepLog =
    KeepLog { entries: 10, follower_entries: 30, bytes: 16 << 10, flush_entries: u64::MAX };
/// Low enough to delay work on the simulator's small states.
const LOW_RATES: ThrottleRates = ThrottleRates {
    recovery_bytes: 128 << 10,
    background_bytes: 64 << 10,
    expired_leases: 40,
    exempt_idle_backups: false,
};

/// The member at `http://mN:2380` has ID N, which keeps traces readable.
fn member_id(peer_urls: &[String], _token: &str) -> MemberId {
    let number = peer_urls[0].trim_start_matches("http://m").trim_end_matches(":2380");
    MemberId(number.parse().expect("the URL of an initial member"))
}

impl World {
    /// With `evict_applied`, even a short absence makes a follower catch up from disk, in several batches.
    pub(super) fn feed_config(&self) -> FeedConfig {
        if self.options.evict_applied { FeedConfig { keep_bytes: 0, batch_entries: 4 } } else { FeedConfig::default() }
    }

    /// The flags of a machine's process, apart from its seeds. They are the same at every start.
    fn config(&self, index: usize) -> NodeConfig {
        let machine = &self.machines[index];
        let name = format!("m{}", machine.id);
        let client_url = format!("http://{name}:2379");
        let initial = self
            .first
            .iter()
            .map(|member| InitialMember { name: format!("m{}", member.id), peer_urls: member.peer_urls.clone() });
        let joins = machine.lifecycle.is_new_member || (self.options.is_late(index) && self.seed.is_multiple_of(2));
        let is_replica = self.checker.committed().table().members.get(&machine.id).is_some_and(|own| own.read_replica);
        NodeConfig {
            mode: if joins { Mode::Join } else { Mode::New },
            initial: Ok(initial.collect()),
            log_segment_bytes: SEGMENT_BYTES,
            max_request_bytes: SEGMENT_BYTES as usize / 2,
            keep_log: match self.options {
                Options { log_cuts: false, .. } => KeepLog { entries: u64::MAX, ..KeepLog::DEFAULT },
                Options { snapshots: false, .. } => KeepLog { entries: 500, ..KeepLog::DEFAULT },
                _ => SHORT_RETENTION,
            },
            throttle: if self.seed % 4 == 3 { LOW_RATES } else { ThrottleRates::default() },
            // Such a replica refuses every write that adds data, which must not affect the voters.
            quota_bytes: (is_replica && (self.seed + machine.id.0).is_multiple_of(2))
                .then_some(1)
                .or(self.quota_bytes()),
            compacts_near_quota: self.quota_bytes().is_some(),
            auto_disarm_nospace: self.quota_bytes().is_some(),
            integrity: IntegrityOptions { scrub: Duration::ZERO, heals: true },
            host: Host {
                simulator: Some(machine.probe.clone()),
                level: machine.level,
                member_id,
                feed: self.feed_config(),
                snapshot_chunk_bytes: self.options.chunk_bytes,
                watch_buffer_bytes: 3_000,
            },
            ..NodeConfig::sole(ROOT.into(), &name, &machine.lifecycle.listens[0], &client_url, EngineOptions::default())
        }
    }

    /// Starts a process, unless one is running.
    pub(super) fn start(&mut self, index: usize) {
        let (is_absent, current_urls) = (self.is_absent(index), self.current_urls());
        let machine = &mut self.machines[index];
        if machine.is_up() || machine.disk_failing || machine.has_left() || is_absent {
            return;
        }
        if machine.lifecycle.seeds.is_empty() {
            machine.lifecycle.seeds = current_urls;
        }
        if self.options.is_late(index) && self.schedule.now_us() < LATE_START_US {
            return self.schedule.at(LATE_START_US + self.rng.random_range(0..LATE_START_US), Task::Start(index));
        }
        machine.boot += 1;
        machine.scheduled = Default::default();
        machine.probe = Arc::new(Probe::new(self.rng.random()));
        let mounted = SimVolume::mount(machine).map_err(StartError::from);
        self.opened(index, mounted.and_then(|mounted| Opening::new(self.config(index), mounted)));
    }

    /// Continues with a locked directory. A new member must join the cluster first.
    pub(super) fn opened(&mut self, index: usize, opening: Result<Opening<SimVolume>, StartError>) {
        match opening {
            Ok(opening) if opening.claim().is_some() => {
                self.machines[index].joining = Some(opening);
                self.join(index);
            }
            Ok(opening) => self.prepare(index, opening),
            Err(error) => self.start_failed(index, &error),
        }
    }

    /// Opens the log and the store, and starts to dial the other members.
    pub(super) fn prepare(&mut self, index: usize, opening: Opening<SimVolume>) {
        self.sync_clock(index);
        let machine = &mut self.machines[index];
        let (flushed, _) = State::persisted(&machine.engine.clone().into());
        let opened = opening.prepare().and_then(|prepared| Ok((PeerLinks::new(&prepared, machine)?, prepared)));
        let (links, prepared) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.start_failed(index, &error),
        };
        self.counts.snapshots_redone += u64::from(prepared.opened_log().is_some_and(|log| log.base.0 > flushed));
        (machine.incarnation, machine.initialised) = (prepared.identity().incarnation, prepared.identity().initialised);
        let (id, boot, recovery) = (machine.id, machine.boot, prepared.recovery());
        machine.listening_since_us = (self.schedule.now_us(), machine.local_us(self.schedule.now_us()));
        if recovery.is_none() && machine.store_health.get() == StoreHealth::Quarantined && !machine.has_reset_log() {
            // A staged snapshot has rebuilt the store, so the intact log is not replaced.
            machine.corruptions -= 1;
        }
        machine.recovery = prepared.begin_recovery();
        (machine.peer_links, machine.prepared) = (Some(links), Some(prepared));
        if let Some(reason) = recovery.as_ref().map(|recovery| recovery.reason()) {
            assert!(machine.before_loss.is_some(), "m{id} lost data although its disk is intact: {reason}");
            self.counts.recovering += 1;
            self.trace(format_args!("m{id} has lost synced data and starts a recovery"));
        }
        self.schedule.after(0, Task::Dial { member: index, boot });
        self.continue_start(index);
    }

    /// Steps a start-up that may have to wait for the other members.
    pub(super) fn continue_start(&mut self, index: usize) {
        self.sync_clock(index);
        let machine = &mut self.machines[index];
        let listened = Duration::from_micros(machine.local_us(self.schedule.now_us()) - machine.listening_since_us.1);
        let (Some(prepared), Some(links)) = (&mut machine.prepared, &machine.peer_links) else { return };
        if let Some(begin) = machine.recovery.as_mut().and_then(|recovery| recovery.step(Duration::ZERO))
            && let Err(error) = prepared.finish_recovery(machine.recovery.take().expect("it just stepped"), begin)
        {
            return self.start_failed(index, &error);
        }
        let greets = match prepared.needs_handshake().then(|| links.gate.try_start(listened)) {
            None | Some(Ok(true)) => false,
            Some(Ok(false)) => true,
            Some(Err(_)) => return self.died(index),
        };
        let delay = prepared.bootstrap_delay();
        if machine.recovery.is_some() || greets || delay.is_some_and(|delay| listened < delay) {
            self.schedule.after(POLL_INTERVAL_US, Task::ContinueStart { member: index, boot: machine.boot });
            return self.transmit(index);
        }
        if let Some(peer) = delay.and_then(|_| links.gate.former_peer()) {
            return self.ends_emptied(index, peer);
        }
        // A documented limit: no wait protects against former peers that are unreachable. The start is excused only if
        // none has called, and it gave them time to dial, unless its clock may have jumped.
        let waited = self.schedule.now_us() - machine.listening_since_us.0 > MAX_PAUSE_US;
        let is_unreached = !links.was_called && (waited || self.counts.clock_jumps > 0);
        if machine.wiped && links.gate.addresses().len() == 1 && is_unreached {
            self.counts.emptied_initial_members_unreached += 1;
            machine.disk_failing = self.healing;
            return self.crash(index, "is stopped before it creates its cluster again");
        }
        self.run_raft(index);
    }

    fn run_raft(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let prepared = machine.prepared.take().expect("start-up is in progress");
        let log = prepared.opened_log().expect("recovery is complete").clone();
        // The member counts whole milliseconds from this instant. Align them with those that the checker reads.
        machine.probe.lock().clock_us = machine.local_ms(self.schedule.now_us()) * 1_000;
        let member = match prepared.assemble() {
            Ok((replica, _)) => Member::new(replica),
            Err(error) => return self.start_failed(index, &error),
        };
        let is_late = self.options.is_late(index) && !machine.initialised && self.counts.acknowledged > 0;
        self.counts.late_starts += u64::from(is_late);
        self.counts.first_starts += u64::from(!std::mem::replace(&mut machine.initialised, true));
        self.observe_start(index, &member, &log);
        let machine = &mut self.machines[index];
        machine.member = Some(member);
        // An earlier process may have completed the recovery and died before it started Raft.
        if machine.before_loss.is_some() && machine.has_reset_log() {
            self.counts.recovered += 1;
            machine.before_loss = None;
            let id = machine.id;
            self.observe(&Observation::Recovered(id));
        }
        self.wake_thread(index, Thread::Raft);
        self.wake_thread(index, Thread::Reclaim);
        self.read_during_start(index);
        self.follow_member_list(index);
    }

    /// Reports the member's on-disk state to the checker.
    fn observe_start(&mut self, index: usize, member: &Member, opened: &Recovered) {
        let (id, incarnation, state) = (self.machines[index].id, self.machines[index].incarnation, member.state());
        let Recovered { hard_state: HardState { term, vote, .. }, base, first, last, .. } = *opened;
        let read = || member.node.log().read(first, last.next(), u64::MAX).expect("the log was just opened");
        let log: Vec<_> = if first <= last { read().iter().map(slot).collect() } else { Vec::new() };
        let applied = state.applied().0;
        let unapplied = || log.iter().filter(|slot| slot.index > applied);
        self.counts.long_replays += u64::from(unapplied().count() >= LONG_REPLAY_ENTRIES);
        self.counts.replays_with_changes += u64::from(unapplied().filter(|slot| slot.change).count() > 1);
        self.counts.torn_tails += u64::from(opened.torn.is_some());
        let torn = if opened.torn.is_some() { ", incomplete write truncated" } else { "" };
        self.trace(format_args!(
            "m{id} starts: term {term}, log after {} up to {last}, applied {applied}{torn}",
            base.0
        ));
        self.observe(&Observation::Started(Started { member: id, incarnation, term, vote, base, log, applied }));
        if state.unfinished().is_none() {
            self.observe(&Observation::Restored(contents(id, state)));
            self.observe(&hashed(id, state));
        }
    }

    /// Only an outdated binary, an injected disk fault, or data loss with no known peer to recover from may prevent a start.
    fn start_failed(&mut self, index: usize, error: &StartError) {
        let machine = &mut self.machines[index];
        if let StartError::Level { agreed, .. } = *error {
            machine.level = agreed;
            self.counts.old_binaries_rejected += 1;
            return self.crash(index, "exits because its feature level is too low, and is upgraded");
        }
        let is_data_loss = machine.before_loss.is_some() && error.exit().1.starts_with("data-");
        if is_data_loss && machine.prepared.is_none() && !machine.disk.is_off() && !machine.knows_a_peer() {
            machine.disk_failing = true;
            return self.crash(index, "exits because it knows no member to recover from");
        }
        let is_injected = machine.disk.is_off() || error.exit().1.starts_with("disk-");
        assert!(is_injected, "seed {}: m{} cannot start: {error}", self.seed, machine.id);
        self.counts.full_disk_exits += u64::from(error.exit().1 == "disk-full");
        self.died(index);
    }
}
