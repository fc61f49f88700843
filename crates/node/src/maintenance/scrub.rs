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
const FIRST: Duration = Duration::from_secs(3_600);
/// Consecutive identical errors, with pauses between, needed to report damage. This rules out races with files being
/// created or deleted.
const CONFIRMED: usize = 3;
const PAUSE: Duration = Duration::from_millis(200);

struct Scrubber<Io: LogIo> {
    shared: Arc<Shared>,
    store: Box<dyn Scrub>,
    log: LogReader<Io>,
    end: mpsc::Receiver<Infallible>,
}

/// The thread, if there is one.
pub(crate) struct ScrubThread(Option<(mpsc::SyncSender<Infallible>, JoinHandle<Option<Infallible>>)>);

impl ScrubThread {
    /// Stops the thread and waits until it has released the store.
    pub(crate) fn stop(self) {
        if let Some((alive, thread)) = self.0 {
            drop(alive);
            thread.join().expect("a thread that panics stops the process");
        }
    }
}

/// `seed` keeps members that start together from scrubbing together.
pub(crate) fn start<Io: LogIo>(
    shared: Arc<Shared>,
    store: Option<Box<dyn Scrub>>,
    log: LogReader<Io>,
    interval: Duration,
    seed: u64,
) -> std::io::Result<ScrubThread> {
    let Some(store) = store.filter(|_| !interval.is_zero()) else { return Ok(ScrubThread(None)) };
    let (alive, end) = mpsc::sync_channel(0);
    let first = interval.min(FIRST).mul_f32(0.5 + f32::from(seed as u8) / 512.0);
    let thread = spawn_background("scrub", move || Scrubber { shared, store, log, end }.run(first, interval))?;
    Ok(ScrubThread(Some((alive, thread))))
}

/// These methods return `None` when the member is stopping.
impl<Io: LogIo> Scrubber<Io> {
    fn run(self, first: Duration, interval: Duration) -> Option<Infallible> {
        self.pause(first)?;
        loop {
            let started = Instant::now();
            let damage = self.read_log()?.and(self.read_store()?).err();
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

    fn pause(&self, time: Duration) -> Option<()> {
        (self.end.recv_timeout(time) == Err(RecvTimeoutError::Timeout)).then_some(())
    }

    fn throttle(&self, bytes: usize) -> Option<()> {
        self.pause(self.shared.throttle.charge(WorkClass::Background, bytes as u64))
    }

    fn read_log(&self) -> Option<Result<(), String>> {
        let (mut next, end) = (LogIndex(0), self.shared.applied().next());
        while next < end {
            next = match self.log.read(next, end, QUANTUM_BYTES) {
                Ok(entries) => {
                    self.throttle(entries.iter().map(|entry| entry.data.len()).sum())?;
                    entries.last().map_or(end, |entry| entry.index.next())
                }
                Err(ReadError::Truncated) => self.log.first_index(),
                Err(ReadError::Unavailable) => end,
                Err(damage) => return Some(Err(damage.to_string())),
            };
        }
        Some(Ok(()))
    }

    fn read_store(&self) -> Option<Result<(), String>> {
        let (mut scrub, mut met) = (self.store.restarted(), Vec::new());
        while !scrub.is_done() {
            match scrub.step(&mut |bytes| self.throttle(bytes).is_some()) {
                Ok(()) => met.clear(),
                Err(damage) => {
                    met.retain(|before| *before == damage);
                    met.push(damage);
                }
            }
            if met.len() == CONFIRMED {
                return met.pop().map(Err);
            }
            self.pause(PAUSE)?;
        }
        Some(Ok(()))
    }
}
