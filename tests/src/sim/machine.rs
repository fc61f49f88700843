//! One machine: what outlives the process that runs on it, and its clock.

use std::collections::BTreeSet;

use conclave_server::{
    engine::MemoryEngine,
    node::{
        LetIn, Staging,
        log::{LogOptions, LogStore},
    },
    state::{LEVEL, State},
    types::{ClusterId, LogIndex, MemberId, Term},
};

use super::{
    archives::LastChunk,
    disk::SimDisk,
    member::{ARCHIVES, FOLDER, Member},
    peers::Doors,
    schedule::Thread,
    start::Prepared,
};

/// Ticks of raft that are made up for after a pause, as the raft thread does.
const MAX_TICKS: u64 = 5;
const TICK_US: u64 = conclave_server::node::TICK_MS * 1_000;

/// How a machine came to be, and whether it is still one.
#[derive(Clone, Debug, Default)]
pub(super) struct Place {
    /// It was added while the cluster ran: an empty folder of it asks who it is.
    pub(super) newcomer: bool,
    /// Where it can be reached; what the table says of it may be older, or newer.
    pub(super) listens: Vec<String>,
    /// What its process was told when it was let in.
    pub(super) let_in: Option<LetIn>,
    /// Its process runs, and asks who it is.
    pub(super) asks: bool,
    /// It knows that it was removed, and is about to end.
    pub(super) leaves: bool,
    /// It ended because it was removed, and nothing starts it again but an operator's mistake.
    pub(super) left: bool,
    /// The operator took the machine away.
    pub(super) retired: bool,
    /// Its disk has little room.
    pub(super) scarce_until_us: u64,
}

pub(super) struct Machine {
    pub(super) id: MemberId,
    pub(super) place: Place,
    cluster: ClusterId,
    pub(super) disk: SimDisk,
    pub(super) engine: MemoryEngine,
    /// As its identity file says: which folder this is, and whether its first start was finished once.
    pub(super) incarnation: u64,
    pub(super) initialised: bool,
    pub(super) boots: u64,
    /// Counts processes, so that what was meant for a dead one is known.
    pub(super) life: u64,
    /// The process runs, and waits until the others let it in.
    pub(super) prepared: Option<Prepared>,
    pub(super) member: Option<Member>,
    /// As long as a process runs.
    pub(super) doors: Option<Doors>,
    pub(super) scheduled: [bool; Thread::COUNT],
    /// Its clock's rate in thousandths.
    rate: u64,
    /// From this virtual time on its clock runs, and what it shows until then.
    clock_from_us: (u64, u64),
    /// The highest feature level that its program says it understands.
    pub(super) level: u32,
    next_tick_us: u64,
    pub(super) paused_until_us: u64,
    pub(super) slow_until_us: u64,
    /// It refuses to start, because its log is rotten.
    pub(super) refuses: bool,
    /// See `Options::forgetful`.
    pub(super) forgetful: bool,
    /// Its disk was exchanged for an empty one.
    pub(super) wiped: bool,
    /// What it held before the log on it rotted, or before it was wiped: what it had promised till then it had kept.
    pub(super) before_loss: Option<Before>,
    /// How often its log rotted: too often, and it does not recover.
    pub(super) rots: usize,
    pub(super) last_chunk: Option<LastChunk>,
    /// The highest index that it ever applied: its log matches every leader's up to there.
    pub(super) applied_to: LogIndex,
}

/// A disk as it was.
pub(super) struct Before {
    pub(super) disk: SimDisk,
    pub(super) incarnation: u64,
    /// Of a disk that was lost with it.
    pub(super) engine: Option<MemoryEngine>,
}

impl Machine {
    pub(super) fn new(id: MemberId, cluster: ClusterId, engine: MemoryEngine, rate: u64) -> Self {
        Self {
            id,
            place: Place { listens: vec![format!("http://m{id}:2380")], ..Place::default() },
            cluster,
            disk: SimDisk::new(),
            engine,
            incarnation: 0,
            initialised: false,
            boots: 0,
            life: 0,
            prepared: None,
            member: None,
            doors: None,
            scheduled: [false; Thread::COUNT],
            rate,
            clock_from_us: (0, 0),
            level: LEVEL,
            next_tick_us: 0,
            paused_until_us: 0,
            slow_until_us: 0,
            refuses: false,
            forgetful: false,
            wiped: false,
            before_loss: None,
            rots: 0,
            last_chunk: None,
            applied_to: LogIndex(0),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.member.is_some() || self.prepared.is_some() || self.place.asks
    }

    /// It will not take part any more.
    pub(super) fn is_out(&self) -> bool {
        self.refuses || self.wiped || self.is_gone()
    }

    /// It is no machine of the cluster any more.
    pub(super) fn is_gone(&self) -> bool {
        self.place.left || self.place.retired
    }

    /// The process ends. True: raft ran.
    pub(super) fn stop(&mut self) -> bool {
        self.prepared = None;
        (self.place.asks, self.place.leaves, self.place.let_in) = (false, false, None);
        self.doors = None;
        self.life += 1;
        self.member.take().is_some()
    }

    fn local_us(&self, now_us: u64) -> u64 {
        let (from_us, shown_us) = self.clock_from_us;
        shown_us + now_us.saturating_sub(from_us) * self.rate / 1_000
    }

    /// Its clock leaps ahead, and then stands still. It is a monotonic one: it never goes back.
    pub(super) fn set_clock(&mut self, now_us: u64, leap_us: u64, still_us: u64) {
        self.clock_from_us = (self.clock_from_us.0.max(now_us + still_us), self.local_us(now_us) + leap_us);
    }

    pub(super) fn clock_runs(&self, now_us: u64) -> bool {
        now_us >= self.clock_from_us.0
    }

    /// What its clock says.
    pub(super) fn local_ms(&self, now_us: u64) -> u64 {
        self.local_us(now_us) / 1_000
    }

    pub(super) fn begin_ticking(&mut self, now_us: u64) {
        self.next_tick_us = self.local_us(now_us) + TICK_US;
    }

    /// Ticks that are due, as `Clock::ticks` of the raft thread counts them.
    pub(super) fn ticks(&mut self, now_us: u64) -> u64 {
        let now = self.local_us(now_us);
        let mut ticks = 0;
        while self.next_tick_us <= now && ticks < MAX_TICKS {
            self.next_tick_us += TICK_US;
            ticks += 1;
        }
        if self.next_tick_us <= now {
            self.next_tick_us = now + TICK_US;
        }
        ticks
    }

    /// When the next tick comes, in virtual time.
    pub(super) fn next_tick_at_us(&self) -> u64 {
        let (from_us, shown_us) = self.clock_from_us;
        from_us + (self.next_tick_us.saturating_sub(shown_us) * 1_000).div_ceil(self.rate)
    }

    /// For each time that its log rotted it put one aside.
    pub(super) fn has_begun_anew(&self) -> bool {
        let files = self.disk.files(FOLDER);
        let epochs = files.keys().filter_map(|name| name.split_once(".aside-").map(|(_, epoch)| epoch));
        epochs.collect::<BTreeSet<_>>().len() == self.rots && !self.wiped
    }

    /// Whether the entry would be there if the power failed now and everything that was not synced were lost: in the
    /// log, or in the store if the log was cut above it. Of a rotten log, what it held before: rot is no fault of those
    /// who counted on it.
    pub(super) fn holds(&self, index: LogIndex, term: Term) -> bool {
        let before = self.before_loss.as_ref();
        let disk = before.map_or(&self.disk, |before| &before.disk).fork();
        let log_id = before.map_or(self.incarnation, |before| before.incarnation);
        let engine = before.and_then(|before| before.engine.as_ref()).unwrap_or(&self.engine);
        disk.forget_plan();
        disk.power_off(&mut |_| 0);
        let options = LogOptions { log_id, ..self.log_options() };
        let Ok((log, recovered)) = LogStore::open(disk.folder(FOLDER), options) else { return false };
        if index <= recovered.base.0 {
            // In the store, or in an archive that raft took and that is still to become the store.
            let staging = Staging::open(disk.folder(ARCHIVES), self.cluster);
            let staged = staging.ok().and_then(|staging| staging.staged().map(|meta| meta.index));
            return State::persisted(&engine.clone().into()).0 >= index || staged >= Some(index);
        }
        log.reader().term(index) == Some(term)
    }
}
