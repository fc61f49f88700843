//! A thread pool for long reads, so that a large list does not delay small gets.

use std::{io, thread};

use conclave_state::error::Error;
use crossbeam_channel::{Sender, TrySendError};
use tokio::sync::oneshot;

/// Maximum queued reads. This bounds latency more than memory: 1,000 lists of 10 ms take two threads five seconds,
/// which is etcd's request timeout.
const QUEUE: usize = 1024;

type Job = Box<dyn FnOnce() + Send>;

/// The pool. Its threads end when it is dropped.
pub struct Readers {
    queue: Sender<Job>,
}

impl Readers {
    pub fn start(threads: usize) -> io::Result<Self> {
        Self::start_named("reader", threads)
    }

    pub(crate) fn start_named(name: &str, threads: usize) -> io::Result<Self> {
        let (queue, jobs) = crossbeam_channel::bounded::<Job>(QUEUE);
        for number in 0..threads {
            let jobs = jobs.clone();
            thread::Builder::new().name(format!("{name}-{number}")).spawn(move || {
                for job in jobs {
                    job();
                }
            })?;
        }
        Ok(Self { queue })
    }

    /// Runs `work` on the pool, unless the caller is cancelled first.
    ///
    /// # Errors
    /// Fails if the queue is full or the member is stopping.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let (response, response_rx) = oneshot::channel();
        let job: Job = Box::new(move || {
            if !response.is_closed() {
                // The caller may be cancelled while the work runs.
                let _ = response.send(work());
            }
        });
        match self.queue.try_send(job) {
            Ok(()) => response_rx.await.map_err(|_| Error::Stopped),
            Err(TrySendError::Full(_)) => Err(Error::RequestTooManyRequests),
            Err(TrySendError::Disconnected(_)) => Err(Error::Stopped),
        }
    }
}
