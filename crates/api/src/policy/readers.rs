//! A thread pool for long reads or password checks, so that they do not delay small gets.
//!
//! Connections share its time equally (`fair_queue`). The server runs all calls of a connection in one task, so the
//! calling task identifies the connection, whatever its protocol.

use std::{
    cell::Cell,
    io,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use conclave_state::error::Error;
use conclave_storage::sync::lock;
use tokio::{sync::oneshot, task};

use super::fair_queue::FairQueue;

/// This bounds latency more than memory: 1,000 lists of 10 ms take two threads five seconds,
/// which is etcd's request timeout.
const MAX_QUEUED_JOBS: usize = 1024;

thread_local! {
    static JOBS_AHEAD: Cell<u64> = const { Cell::new(0) };
}

/// Returns how many jobs the request that was just polled has waited behind, for the slow-request log.
///
/// [`Readers::run`] adds to a thread-local count in the poll that receives its result. This function resets that count,
/// so it must be called after the poll, before the thread polls another request.
#[inline]
pub fn take_jobs_ahead() -> u64 {
    JOBS_AHEAD.take()
}

/// The code of a job. The argument is the number of other jobs that ended while this job was queued.
type Work = Box<dyn FnOnce(u64) + Send>;

struct Job {
    queued_at: Instant,
    /// [`State::ended_jobs`] when it was queued.
    ended_before: u64,
    run: Work,
}

/// A pool's figures, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct PoolLoad {
    pub name: &'static str,
    pub threads: usize,
    pub waiting: usize,
    pub rejected: u64,
    /// The total time that jobs spent in the queue.
    pub waited: Duration,
    /// The total time that jobs ran.
    pub busy: Duration,
}

struct State {
    /// Jobs by connection. `None` stands for all callers outside a tokio task.
    queue: FairQueue<Option<task::Id>, Job>,
    load: PoolLoad,
    ended_jobs: u64,
    /// A stack of parked threads. Waking the one that worked last keeps few threads in use, which saves the memory that
    /// each used thread retains.
    idle: Vec<thread::Thread>,
    is_closed: bool,
}

struct Shared {
    state: Mutex<State>,
    has_threads: bool,
}

/// The pool. Its threads end when it is dropped.
pub struct Readers(Arc<Shared>);

impl Readers {
    /// Starts a pool. With no threads, as in the simulator, each job runs on its caller's task.
    pub fn start(threads: usize) -> io::Result<Self> {
        Self::start_named("reader", threads)
    }

    pub(crate) fn start_named(name: &'static str, threads: usize) -> io::Result<Self> {
        let load = PoolLoad { name, threads, ..PoolLoad::default() };
        let state = Mutex::new(State {
            queue: FairQueue::new(MAX_QUEUED_JOBS),
            load,
            ended_jobs: 0,
            idle: Vec::new(),
            is_closed: false,
        });
        let pool = Self(Arc::new(Shared { state, has_threads: threads > 0 }));
        for number in 0..threads {
            let shared = Arc::clone(&pool.0);
            thread::Builder::new().name(format!("{name}-{number}")).spawn(move || shared.run_jobs())?;
        }
        Ok(pool)
    }

    /// Runs `work` on the pool, unless the caller is cancelled first.
    ///
    /// # Errors
    /// Fails if the queue is full, and no connection has more jobs in it than the caller's.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        if !self.0.has_threads {
            // Other tasks run first, as they would while the job waited for a thread.
            task::yield_now().await;
            return Ok(work());
        }

        let (response, response_rx) = oneshot::channel();
        let run = Box::new(move |jobs_ahead: u64| {
            if !response.is_closed() {
                let started = Instant::now();
                let output = work();
                // The caller may be cancelled while the work runs.
                let _ = response.send((output, started.elapsed(), jobs_ahead));
            }
        });
        // A full queue rejects a job, which may be another connection's. Dropping that job closes its response channel,
        // so its caller gets `RequestTooManyRequests` below.
        drop(self.0.push(run));

        let (output, cost, jobs_ahead) = response_rx.await.map_err(|_| Error::RequestTooManyRequests)?;
        // Count the pool's time as work of the request that this thread is polling.
        conclave_node::metrics::work::add(cost);
        JOBS_AHEAD.set(JOBS_AHEAD.get() + jobs_ahead);
        Ok(output)
    }

    #[must_use]
    pub fn load(&self) -> PoolLoad {
        let state = lock(&self.0.state);
        PoolLoad { waiting: state.queue.waiting(), ..state.load }
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.is_closed = true;
        state.idle.iter().for_each(thread::Thread::unpark);
    }
}

impl Shared {
    /// Queues a job for the calling task. Returns the job that a full queue rejects.
    fn push(&self, run: Work) -> Option<Job> {
        let mut state = lock(&self.state);
        let job = Job { queued_at: Instant::now(), ended_before: state.ended_jobs, run };
        let rejected = state.queue.push(task::try_id(), job);
        if rejected.is_some() {
            state.load.rejected += 1;
        }
        let idle = state.idle.pop();
        drop(state);

        if let Some(thread) = idle {
            thread.unpark();
        }
        rejected
    }

    fn run_jobs(&self) {
        let own_id = thread::current().id();
        let mut state = lock(&self.state);
        while !state.is_closed {
            let Some((connection, job)) = state.queue.pop() else {
                state.idle.push(thread::current());
                drop(state);
                thread::park();

                // After a spurious wake-up the thread is still listed.
                state = lock(&self.state);
                state.idle.retain(|idle| idle.id() != own_id);
                continue;
            };
            let started = Instant::now();
            state.load.waited += started - job.queued_at;
            let jobs_ahead = state.ended_jobs - job.ended_before;
            drop(state);

            (job.run)(jobs_ahead);

            let cost = started.elapsed();
            state = lock(&self.state);
            state.load.busy += cost;
            state.ended_jobs += 1;
            state.queue.finish(connection, cost);
        }
    }
}
