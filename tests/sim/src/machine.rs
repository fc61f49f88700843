//! A simulated machine: its clock and the state that outlives its process.

use std::{cell::Cell, collections::BTreeSet, rc::Rc, sync::Arc, time::Duration};

use conclave_node::{
    datadir::saved_members,
    startup::{Opening, Prepared, recovery::RecoveryLoop},
};
use conclave_replica::{
    log::{LogOptions, LogStore},
    snapshot::staging::Staging,
};
use conclave_state::{
    members,
    state::{LEVEL, State},
};
use conclave_storage::{
    engine::{Engine, MemoryEngine},
    types::{ClusterId, LogIndex, MemberId, Term},
};

use super::{
    disk::{SimDir, SimDisk},
    member::{DIR, Member, SEGMENT_BYTES, SNAPSHOTS},
    peers::PeerLinks,
    probe::Probe,
    schedule::Thread,
    snapshots::LastChunk,
    volume::{ROOT, SimVolume, StoreHealth},
};

/// A machine's origin and lifecycle state.
#[derive(Clone, Debug, Default)]
pub(super) struct Lifecycle {
    /// Added to a running cluster, so an empty data directory must request its ID.
    pub(super) is_new_member: bool,
    /// The URLs that it listens on. The member table may differ.
    pub(super) listens: Vec<String>,
    /// The peer URLs in its flags.
    pub(super) seeds: Vec<String>,
    /// The newest entry that its guard knew of when it last saved its roster.
    pub(super) informed: LogIndex,
    /// Has learned of its removal and is about to exit.
    pub(super) leaves: bool,
    /// Exited after removal. Only an operator's mistake restarts it.
    pub(super) exited: bool,
    /// Decommissioned by the operator.
    pub(super) retired: bool,
    /// Disk space is low until this time.
    pub(super) low_space_until_us: u64,
}

pub(super) struct Machine {
    pub(super) id: MemberId,
    pub(super) lifecycle: Lifecycle,
    cluster: ClusterId,
    pub(super) disk: SimDisk,
    pub(super) engine: MemoryEngine,
    /// From the identity file: the data directory's ID, and whether its first start completed.
    pub(super) incarnation: u64,
    pub(super) initialised: bool,
    pub(super) store_health: Rc<Cell<StoreHealth>>,
    /// Of the current or the last process.
    pub(super) probe: Arc<Probe>,
    /// Boot counter, used to discard events for a dead process.
    pub(super) boot: u64,
    /// The process waits for the cluster to confirm its ID.
    pub(super) joining: Option<Opening<SimVolume>>,
    /// The process is waiting to be admitted by its peers.
    pub(super) prepared: Option<Prepared<SimVolume>>,
    pub(super) recovery: Option<RecoveryLoop<SimDir>>,
    pub(super) member: Option<Member>,
    /// Present while a process runs.
    pub(super) peer_links: Option<PeerLinks>,
    pub(super) scheduled: [bool; Thread::COUNT],
    /// Its clock's rate in thousandths.
    rate: u64,
    /// The virtual time at which the clock resumes, and its reading until then.
    clock_from_us: (u64, u64),
    /// The highest feature level that its binary reports.
    pub(super) level: u32,
    pub(super) paused_until_us: u64,
    pub(super) slow_until_us: u64,
    /// The duration of each write of the log, once the disk is slow for good.
    pub(super) lasting_write_us: Option<u64>,
    pub(super) apply_stalled_until_us: u64,
    /// When its process began to listen for peers: in virtual time, and by its own clock.
    pub(super) listening_since_us: (u64, u64),
    /// Refuses to start, for example because its log is corrupt.
    pub(super) disk_failing: bool,
    /// Its disk was wiped.
    pub(super) wiped: bool,
    /// The disk before it was corrupted or wiped. Earlier acknowledgements are checked against it.
    pub(super) before_loss: Option<Before>,
    /// Number of corruptions. After too many, the member does not recover.
    pub(super) corruptions: usize,
    pub(super) last_chunk: Option<LastChunk>,
    /// The highest index that it ever applied: its log matches every leader's up to there.
    pub(super) applied_to: LogIndex,
}

/// A copy of a disk before a loss.
pub(super) struct Before {
    pub(super) disk: SimDisk,
    pub(super) incarnation: u64,
    /// The store, if it was lost too.
    pub(super) engine: Option<MemoryEngine>,
}

impl Machine {
    pub(super) fn new(id: MemberId, cluster: ClusterId, engine: MemoryEngine, rate: u64) -> Self {
        Self {
            id,
            lifecycle: Lifecycle { listens: vec![format!("http://m{id}:2380")], ..Lifecycle::default() },
            cluster,
            disk: SimDisk::new(),
            engine,
            incarnation: 0,
            initialised: false,
            store_health: Rc::default(),
            probe: Arc::new(Probe::new(0)),
            boot: 0,
            joining: None,
            prepared: None,
            recovery: None,
            member: None,
            peer_links: None,
            scheduled: [false; Thread::COUNT],
            rate,
            clock_from_us: (0, 0),
            level: LEVEL,
            paused_until_us: 0,
            slow_until_us: 0,
            lasting_write_us: None,
            apply_stalled_until_us: 0,
            listening_since_us: (0, 0),
            disk_failing: false,
            wiped: false,
            before_loss: None,
            corruptions: 0,
            last_chunk: None,
            applied_to: LogIndex(0),
        }
    }

    pub(super) fn flush(&self) {
        Engine::from(self.engine.clone()).flush();
    }

    /// Whether its store names another voter, or its member file does if the store is empty.
    pub(super) fn knows_a_peer(&self) -> bool {
        let mut known = members::all(&Engine::from(self.engine.clone()).view());
        if known.is_empty() {
            known = saved_members(&self.disk.dir(ROOT), self.cluster).unwrap_or_default().into();
        }
        known.voters().has_other_than(self.id)
    }

    pub(super) fn is_up(&self) -> bool {
        self.member.is_some() || self.prepared.is_some() || self.joining.is_some()
    }

    /// Returns the index that the running member serves from, or 0 if there is none.
    pub(super) fn applied(&self) -> LogIndex {
        self.member.as_ref().map_or(LogIndex(0), |member| member.handle.read_view().applied)
    }

    /// It will not take part any more.
    pub(super) fn is_out(&self) -> bool {
        self.disk_failing || self.wiped || self.has_left()
    }

    /// Returns whether the machine has left the cluster.
    pub(super) fn has_left(&self) -> bool {
        self.lifecycle.exited || self.lifecycle.retired
    }

    /// Ends the process. Returns whether Raft was running.
    pub(super) fn stop(&mut self) -> bool {
        (self.joining, self.prepared, self.recovery) = (None, None, None);
        self.lifecycle.leaves = false;
        self.peer_links = None;
        self.boot += 1;
        self.member.take().is_some()
    }

    pub(super) fn local_us(&self, now_us: u64) -> u64 {
        let (from_us, shown_us) = self.clock_from_us;
        shown_us + now_us.saturating_sub(from_us) * self.rate / 1_000
    }

    /// Advances the clock, then freezes it. The clock stays monotonic.
    pub(super) fn set_clock(&mut self, now_us: u64, leap_us: u64, still_us: u64) {
        self.clock_from_us = (self.clock_from_us.0.max(now_us + still_us), self.local_us(now_us) + leap_us);
    }

    pub(super) fn clock_runs(&self, now_us: u64) -> bool {
        now_us >= self.clock_from_us.0
    }

    /// Returns the local clock reading.
    pub(super) fn local_ms(&self, now_us: u64) -> u64 {
        self.local_us(now_us) / 1_000
    }

    /// The virtual time at which its clock will have advanced by `wait`.
    pub(super) fn after_us(&self, now_us: u64, wait: Duration) -> u64 {
        let wait_us = u64::try_from(wait.as_micros()).expect("a short wait");
        now_us.max(self.clock_from_us.0) + (wait_us * 1_000).div_ceil(self.rate)
    }

    /// Returns whether a log was quarantined for every corruption.
    pub(super) fn has_reset_log(&self) -> bool {
        let files = self.disk.files(DIR);
        let epochs = files.keys().filter_map(|name| name.split_once(".aside-").map(|(_, epoch)| epoch));
        epochs.collect::<BTreeSet<_>>().len() == self.corruptions && !self.wiped
    }

    /// Returns whether the entry would survive losing all unsynced data, in the log or, if truncated, in the store. For
    /// a corrupted disk, checks its earlier contents, since corruption is not a protocol error.
    pub(super) fn holds(&self, index: LogIndex, term: Term) -> bool {
        let before = self.before_loss.as_ref();
        let disk = before.map_or(&self.disk, |before| &before.disk).fork();
        let log_id = before.map_or(self.incarnation, |before| before.incarnation);
        let engine = before.and_then(|before| before.engine.as_ref()).unwrap_or(&self.engine);
        disk.forget_plan();
        disk.set_full(false);
        disk.power_off(&mut |_| 0);
        let options = LogOptions { log_id, segment_bytes: SEGMENT_BYTES, must_exist: self.initialised };
        let Ok((log, recovered)) = LogStore::open(disk.dir(DIR), options) else { return false };
        if index <= recovered.base.0 {
            // The entry is in the store, or in an accepted snapshot that awaits installation.
            let staging = Staging::open(disk.dir(SNAPSHOTS), self.cluster, Engine::memory());
            let staged = staging.ok().and_then(|staging| staging.staged().map(|meta| meta.index));
            return State::persisted(&engine.clone().into()).0 >= index || staged >= Some(index);
        }
        log.reader().term(index) == Some(term)
    }
}
