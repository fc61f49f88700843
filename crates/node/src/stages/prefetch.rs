//! Looks up the keys of new log entries while they are synced and replicated.
//!
//! On a large store, reading the version that a write replaces is most of the cost of applying it. Apply has one thread,
//! so a pool does those reads ahead of it. The pool rests while small writes arrive singly or go to recently written keys.
//!
//! No result depends on this. Entries may be skipped or never commit, and the simulator starts no pool.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use conclave_replica::log::{EntryKind, LogEntry};
use conclave_state::state::add_keys_to_prefetch;
use conclave_storage::{engine::Engine, sync::lock, types::LogIndex};

use crate::runtime::thread::spawn;

/// Fewer entries do not pay for waking a thread, unless one has the size of a transaction with many keys.
const MIN_ENTRIES: usize = 4;
const BULK_ENTRY_BYTES: usize = 16 << 10;
/// Longer runs of entries are shared between the threads.
const MAX_JOB_ENTRIES: usize = 128;
/// While this many jobs wait, new entries are not prefetched.
const MAX_WAITING_JOBS: usize = 256;
/// After this long, apply reads the keys itself.
const MAX_WAIT: Duration = Duration::from_millis(20);

struct Job {
    first: LogIndex,
    entries: Vec<Bytes>,
}

#[derive(Default)]
struct Jobs {
    /// `None` while no pool runs.
    engine: Option<Engine>,
    waiting: VecDeque<Job>,
    /// The first index of each job that a thread has taken.
    running: Vec<LogIndex>,
}

/// The queue between Raft, the pool and apply.
#[derive(Default)]
pub(crate) struct Prefetcher {
    jobs: Mutex<Jobs>,
    queued: Condvar,
    finished: Condvar,
}

impl Prefetcher {
    /// Starts one thread per four cores. Four threads already read faster than apply can write, so that is the most.
    pub(crate) fn start(self: &Arc<Self>, engine: &Engine) -> std::io::Result<Vec<JoinHandle<()>>> {
        lock(&self.jobs).engine = Some(engine.clone());
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let start_thread = |_| {
            let prefetcher = Arc::clone(self);
            spawn("prefetch", move || prefetcher.run_jobs())
        };
        (0..(cores / 4).clamp(1, 4)).map(start_thread).collect()
    }

    /// Ends each thread after its current job.
    pub(crate) fn stop(&self) {
        *lock(&self.jobs) = Jobs::default();
        self.queued.notify_all();
    }

    /// Takes entries that are about to be appended to the log.
    pub(crate) fn offer(&self, entries: &[LogEntry]) {
        if entries.len() < MIN_ENTRIES && entries.iter().all(|entry| entry.data.len() < BULK_ENTRY_BYTES) {
            return;
        }
        let mut jobs = lock(&self.jobs);
        if !jobs.engine.as_ref().is_some_and(Engine::wants_prefetch) {
            return;
        }

        let free = MAX_WAITING_JOBS - jobs.waiting.len();
        for chunk in entries.chunks(MAX_JOB_ENTRIES).take(free) {
            let commands = chunk.iter().filter(|entry| entry.kind == EntryKind::Normal);
            let entries = commands.map(|entry| entry.data.clone()).collect();
            jobs.waiting.push_back(Job { first: chunk[0].index, entries });
            self.queued.notify_one();
        }
    }

    /// Waits for the jobs of the entries up to `last`, so that apply does not read the same keys at the same time.
    pub(crate) fn wait_for(&self, last: LogIndex) {
        let is_pending = |jobs: &mut Jobs| {
            jobs.waiting.front().is_some_and(|job| job.first <= last) || jobs.running.iter().any(|first| *first <= last)
        };
        let mut jobs = lock(&self.jobs);
        if is_pending(&mut jobs) {
            let waited = self.finished.wait_timeout_while(jobs, MAX_WAIT, is_pending);
            let (mut jobs, _) = waited.unwrap_or_else(PoisonError::into_inner);
            // After a timeout, forget the unfinished jobs, so that later batches do not wait for them.
            jobs.waiting.retain(|job| job.first > last);
            jobs.running.retain(|first| *first > last);
        }
    }

    fn run_jobs(&self) {
        while let Some((engine, job)) = self.take_job() {
            let mut keys = Vec::new();
            for entry in job.entries {
                add_keys_to_prefetch(entry, &mut keys);
            }
            keys.sort_unstable();
            keys.dedup();
            engine.prefetch(&keys);

            lock(&self.jobs).running.retain(|first| *first != job.first);
            self.finished.notify_one();
        }
    }

    /// Waits for a job. Returns `None` once the pool is stopped.
    fn take_job(&self) -> Option<(Engine, Job)> {
        let is_idle = |jobs: &mut Jobs| jobs.engine.is_some() && jobs.waiting.is_empty();
        let mut jobs = self.queued.wait_while(lock(&self.jobs), is_idle).unwrap_or_else(PoisonError::into_inner);
        let job = jobs.waiting.pop_front()?;
        jobs.running.push(job.first);
        Some((jobs.engine.clone()?, job))
    }
}
