//! The scrub thread, which periodically reads the whole log and store. It finds corruption before a client does, while
//! the peers' copies are still intact. `integrity` acts on the result.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use conclave_replica::{
    log::{LogReader, ReadError},
    throttle::{QUANTUM_BYTES, WorkClass},
};
use conclave_storage::{engine::backend::Scrub, fs::LogIo, types::LogIndex};

use crate::runtime::{shared::Shared, stats::Stats, thread::spawn_background};

/// Maximum delay before the first scrub, so that members restarted daily still run one.
const MAX_FIRST_DELAY: Duration = Duration::from_secs(3_600);
/// Consecutive identical errors, with pauses between, needed to report damage. This rules out races with files being
/// created or deleted.
const CONFIRMATIONS: usize = 3;
const PAUSE: Duration = Duration::from_millis(200);

struct Scrubber<Io: LogIo> {
    shared: Arc<Shared>,
    store: Box<dyn Scrub>,
    log: LogReader<Io>,
    /// Carries no messages. It disconnects when the member stops.
    stop: mpsc::Receiver<Infallible>,
}

/// The member is stopping, so the scrub ends early.
struct Stopping;

/// A running scrub thread.
pub(crate) struct ScrubThread {
    /// Dropping this ends the thread's current pause.
    alive: mpsc::SyncSender<Infallible>,
    thread: JoinHandle<()>,
}

impl ScrubThread {
    /// Stops the thread and waits until it has released the store.
    pub(crate) fn stop(self) {
        drop(self.alive);
        self.thread.join().expect("a thread that panics stops the process");
    }
}

/// Starts the thread, unless scrubbing is disabled. `seed` keeps members that start together from scrubbing together.
pub(crate) fn start<Io: LogIo>(
    shared: Arc<Shared>,
    store: Option<Box<dyn Scrub>>,
    log: LogReader<Io>,
    interval: Duration,
    seed: u64,
) -> std::io::Result<Option<ScrubThread>> {
    let Some(store) = store else { return Ok(None) };
    if interval.is_zero() {
        return Ok(None);
    }

    let (alive, stop) = mpsc::sync_channel(0);
    // From 0.5 to 1.
    let jitter = 0.5 + f32::from(seed as u8) / 512.0;
    let first_delay = interval.min(MAX_FIRST_DELAY).mul_f32(jitter);
    let scrubber = Scrubber { shared, store, log, stop };
    let thread = spawn_background("scrub", move || {
        let Err(Stopping) = scrubber.run(first_delay, interval);
    })?;
    Ok(Some(ScrubThread { alive, thread }))
}

impl<Io: LogIo> Scrubber<Io> {
    fn run(self, first_delay: Duration, interval: Duration) -> Result<Infallible, Stopping> {
        self.pause(first_delay)?;
        loop {
            let started = Instant::now();
            let damage = match self.find_log_damage()? {
                Some(damage) => Some(damage),
                None => self.find_store_damage()?,
            };
            match &damage {
                None => {
                    tracing::info!(target: "conclave", took = ?started.elapsed(), "scrub found no corruption")
                }
                Some(damage) => tracing::error!(
                    target: "conclave",
                    damage,
                    "scrub found a corrupt file. Unless --self-heal is off, this member repairs itself once the \
                     other members form a healthy quorum; until then it serves the readable data. In a cluster of \
                     one or two members, restore a backup"
                ),
            }
            *self.shared.findings.damage() = damage;
            Stats::add(&self.shared.stats.scrubs, 1);
            self.pause(interval.saturating_sub(started.elapsed()))?;
        }
    }

    fn pause(&self, time: Duration) -> Result<(), Stopping> {
        if self.stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout) { Ok(()) } else { Err(Stopping) }
    }

    fn throttle(&self, bytes: usize) -> Result<(), Stopping> {
        self.pause(self.shared.throttle.charge(WorkClass::Background, bytes as u64))
    }

    /// Reads all applied entries. Returns a description of the first damage.
    fn find_log_damage(&self) -> Result<Option<String>, Stopping> {
        let mut next = LogIndex(0);
        let end = self.shared.applied().next();
        while next < end {
            next = match self.log.read(next, end, QUANTUM_BYTES) {
                Ok(entries) => {
                    self.throttle(entries.iter().map(|entry| entry.data.len()).sum())?;
                    entries.last().map_or(end, |entry| entry.index.next())
                }
                Err(ReadError::Truncated) => self.log.first_index(),
                Err(ReadError::Unavailable) => end,
                Err(damage) => return Ok(Some(damage.to_string())),
            };
        }
        Ok(None)
    }

    /// Reads all files of the store. Returns a description of the first confirmed damage.
    fn find_store_damage(&self) -> Result<Option<String>, Stopping> {
        let mut scrub = self.store.restarted();
        let mut repeated_errors = Vec::new();
        while !scrub.is_done() {
            // After an error, the next step retries the same data. The callback returns whether to continue.
            match scrub.step(&mut |bytes| self.throttle(bytes).is_ok()) {
                Ok(()) => repeated_errors.clear(),
                Err(damage) => {
                    repeated_errors.retain(|before| *before == damage);
                    repeated_errors.push(damage);
                }
            }
            if repeated_errors.len() == CONFIRMATIONS {
                return Ok(repeated_errors.pop().map(|damage| damage.0));
            }
            self.pause(PAUSE)?;
        }
        Ok(None)
    }
}
