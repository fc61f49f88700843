//! Makes reads wait for the memory of their responses.
//!
//! The *budget* limits the memory that a member holds for clients. A *charge* reserves part of it until dropped.
//! Handlers produce large responses with [`Api::build_on_reader_pool`], which retries while memory is short.
//! The budget wakes no task when memory is freed, so [`MemoryWait`] polls with a growing pause.

use std::{sync::Arc, time::Duration};

use conclave_state::{
    error::{Code, Error},
    memory::{Backlog, Budget, Exhausted, Pool, UNCHARGED_BYTES},
};

use crate::{
    Api, Method,
    pipeline::{
        codec::{self, Encoded},
        status::Status,
    },
};

/// How long a read waits for memory. Closing the connections of clients that have stopped reading frees memory, and
/// this is long enough for that to happen several times.
const MAX_WAIT: Duration = Duration::from_secs(30);
const FIRST_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Stands for the size of a response that cannot be estimated. Its first attempt starts without waiting for memory.
pub(crate) const UNKNOWN_REPLY_BYTES: usize = 0;

/// Why one attempt to build a response failed.
#[derive(Debug)]
pub(crate) enum BuildError {
    Memory(Exhausted),
    Failed(Status),
}

impl From<Exhausted> for BuildError {
    fn from(exhausted: Exhausted) -> Self {
        Self::Memory(exhausted)
    }
}

impl From<Status> for BuildError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl From<Error> for BuildError {
    fn from(error: Error) -> Self {
        Self::Failed(error.into())
    }
}

impl From<Exhausted> for Status {
    fn from(Exhausted { flag, limit, permanent, .. }: Exhausted) -> Self {
        let text = if permanent {
            format!("conclave: the response needs more memory than {flag}={limit} allows; request fewer keys at a time")
        } else {
            format!("conclave: other calls hold the memory that {flag}={limit} allows; retry later")
        };
        Self::with(Code::ResourceExhausted, text)
    }
}

/// Paces one request's attempts to get memory. The request must hold no charge while it waits, or two requests could
/// each wait for the other's memory.
pub(crate) struct MemoryWait<'a> {
    api: &'a Api,
    backoff: Duration,
    waited: Duration,
}

impl<'a> MemoryWait<'a> {
    pub(crate) fn new(api: &'a Api) -> Self {
        Self { api, backoff: FIRST_BACKOFF, waited: Duration::ZERO }
    }

    /// Sleeps before the next attempt. Returns `failure` instead if the read has already waited for [`MAX_WAIT`].
    pub(super) async fn pause(&mut self, failure: Status) -> Result<(), Status> {
        if self.waited >= MAX_WAIT {
            return Err(failure);
        }

        // The request counts as waiting for memory until this guard is dropped.
        let _waiter = self.api.admission.memory_waiter();
        tokio::time::sleep(self.backoff).await;
        self.waited += self.backoff;
        self.backoff = MAX_BACKOFF.min(self.backoff * 2);
        Ok(())
    }

    /// Waits until the charge that failed would fit. A `permanent` failure is a charge that can never fit.
    pub(crate) async fn until_free(&mut self, exhausted: Exhausted) -> Result<(), Status> {
        if exhausted.permanent {
            return Err(exhausted.into());
        }
        loop {
            self.pause(exhausted.into()).await?;
            if self.api.memory.check(Pool::Replies, exhausted.requested).is_ok() {
                return Ok(());
            }
        }
    }
}

/// The outcome of one round of [`Api::build_on_reader_pool`].
enum Attempt<T> {
    /// The estimated memory was not free, so no work was done.
    NotStarted(Exhausted),
    /// The reader pool could not run the job.
    NoReader(Error),
    Ran(Result<T, BuildError>),
}

/// Checks that a response of `bytes` would fit.
fn check_free(memory: &Budget, bytes: usize) -> Result<(), Exhausted> {
    if bytes == UNKNOWN_REPLY_BYTES { Ok(()) } else { memory.check(Pool::Replies, bytes) }
}

impl Api {
    /// The size of one chunk of a streamed response, which is all that a stalled stream holds.
    pub(crate) fn chunk_bytes(&self) -> usize {
        const CHUNKS_PER_POOL: usize = 256;
        const MIN_BYTES: usize = 64 << 10;
        const MAX_BYTES: usize = 1 << 20;

        (self.memory.largest(Pool::Replies) / CHUNKS_PER_POOL).clamp(MIN_BYTES, MAX_BYTES)
    }

    /// Runs `build` on a reader thread once `needed` bytes are free. If it runs out of memory, waits for more and runs it again.
    /// A caller that cannot estimate the size passes [`UNKNOWN_REPLY_BYTES`].
    ///
    /// It holds no memory while it waits, so waiting reads cannot block each other.
    pub(crate) async fn build_on_reader_pool<T: Send + 'static>(
        &self,
        mut needed: usize,
        build: impl Fn(&Budget) -> Result<T, BuildError> + Send + Sync + 'static,
    ) -> Result<T, Status> {
        let build = Arc::new(build);
        let mut wait = MemoryWait::new(self);
        loop {
            let attempt = match check_free(&self.memory, needed) {
                Err(exhausted) => Attempt::NotStarted(exhausted),
                Ok(()) => {
                    let build = Arc::clone(&build);
                    let memory = self.memory.clone();
                    // The job checks again, because other calls may take the memory while it is queued.
                    let job = move || match check_free(&memory, needed) {
                        Ok(()) => Attempt::Ran(build(&memory)),
                        Err(exhausted) => Attempt::NotStarted(exhausted),
                    };
                    self.readers.run(job).await.unwrap_or_else(Attempt::NoReader)
                }
            };

            // An arm that does not return leads to a retry. It yields the error to report if the wait lasts too long.
            let failure: Status = match attempt {
                Attempt::Ran(Ok(built)) => return Ok(built),
                Attempt::Ran(Err(BuildError::Failed(status))) => return Err(status),
                Attempt::Ran(Err(BuildError::Memory(exhausted))) => {
                    if exhausted.permanent {
                        return Err(exhausted.into());
                    }
                    // Doubling keeps the work of all failed attempts proportional to the result.
                    let doubled = exhausted.requested.saturating_mul(2);
                    needed = doubled.min(max_speculative_bytes(&self.memory)).max(exhausted.requested);
                    exhausted.into()
                }
                Attempt::NotStarted(exhausted) => exhausted.into(),
                // The reader pool's queue is full.
                Attempt::NoReader(error @ Error::RequestTooManyRequests) => error.into(),
                Attempt::NoReader(error) => return Err(error.into()),
            };
            wait.pause(failure).await?;
        }
    }

    /// Charges a unary response to the budget, unless it is small or already charged. The charge also counts against
    /// the connection's `backlog`, until the client has read the response.
    pub(crate) fn charge_reply(
        &self,
        method: Method,
        mut reply: Encoded,
        backlog: &Backlog,
    ) -> Result<Encoded, Status> {
        if !reply.is_charged() && reply.len() > UNCHARGED_BYTES {
            codec::check_length(reply.len())?;
            let charge = self.memory.charge(Pool::Replies, reply.len()).map_err(|exhausted| match method {
                Method::Put | Method::DeleteRange | Method::Txn => applied_without_reply(exhausted),
                _ => exhausted.into(),
            })?;
            reply = reply.with_charge(Some(charge));
        }
        Ok(reply.counted_in_backlog(backlog))
    }
}

/// The most that a read asks for before it knows its size. A busy member never has all reply memory free.
pub(crate) fn max_speculative_bytes(memory: &Budget) -> usize {
    memory.largest(Pool::Replies) / 4 * 3
}

fn applied_without_reply(Exhausted { flag, limit, .. }: Exhausted) -> Status {
    let text = format!(
        "conclave: the request was applied, but {flag}={limit} leaves no memory for its response; do not repeat it"
    );
    Status::with(Code::ResourceExhausted, text)
}
