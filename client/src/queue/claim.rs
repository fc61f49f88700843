//! A job in the hands of one worker.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::etcdserverpb::{Compare, RequestOp, compare::CompareResult};

use super::{Queue, ticket::Ticket};
use crate::{
    Error, Keys, State,
    store::{Lease, before, encode, millis, until_lost},
    txn,
};

/// The right to run a job. Dropped, the job comes back after the visibility time-out, or when the session ends.
#[must_use = "a job that is neither done nor failed is run again"]
pub struct Claim {
    pub body: Bytes,
    pub(super) ticket: Ticket,
    pub(super) token: i64,
    /// When the last request was sent that wrote it.
    pub(super) since_ms: AtomicU64,
    /// Its key was found deleted.
    pub(super) is_lost: AtomicBool,
    pub(super) queue: Queue,
    pub(super) lease: Arc<dyn Lease>,
}

impl Claim {
    /// The same in each attempt.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.ticket.id
    }

    /// 1 for the first claim of this job.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.ticket.attempts
    }

    /// The fencing token: of two claims of a job the later one has the higher.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.token
    }

    /// For a transaction that is to be done only while the job was not taken back.
    #[must_use]
    pub fn fence(&self) -> Compare {
        txn::created(&self.key(), CompareResult::Equal, self.token)
    }

    /// Whether nobody else can have the job, by the clock of this moment.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.left_ms() > 0 && self.lease.state() == State::Alive
    }

    /// Runs the work, and stops it (at its next await) before somebody else can have the job.
    ///
    /// # Errors
    /// [`Error::Fenced`] if it was stopped.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        before(self.unprotected_within(Duration::ZERO), work).await.ok_or(Error::Fenced)
    }

    /// Comes back when no more than this is left of the visibility time-out, the session is in jeopardy, or the claim was deleted.
    pub async fn unprotected_within(&self, notice: Duration) {
        let timed_out = async {
            while let left_ms @ 1.. = self.left_ms().saturating_sub(millis(notice)) {
                self.queue.home.store.pause(left_ms).await;
            }
        };
        let deleted = async {
            until_lost(&*self.queue.home.store, self.key(), |kv| kv.create_revision == self.token).await;
            self.is_lost.store(true, Relaxed);
        };
        before(self.lease.unprotected(), before(timed_out, deleted)).await;
    }

    /// The visibility time-out begins anew.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the job was taken back.
    pub async fn extend(&self) -> Result<(), Error> {
        let sent_ms = self.queue.home.store.steady_ms();
        self.write(vec![txn::put(self.key(), encode(&self.ticket))]).await?;
        self.since_ms.fetch_max(sent_ms, Relaxed);
        Ok(())
    }

    /// Removes the job and writes its results in one step: for these it is done exactly once.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the job was taken back; nothing was written.
    pub async fn done_with(self, results: Vec<(Bytes, Bytes)>) -> Result<(), Error> {
        self.write(results.into_iter().map(|(key, value)| txn::put(key, value)).chain(self.removal()).collect()).await
    }

    /// The job is run again after this time, or is a dead letter if this was its last attempt.
    ///
    /// # Errors
    /// [`Error::Fenced`] if it was taken back already.
    pub async fn fail(self, why: &str, retry_in: Duration) -> Result<(), Error> {
        self.give_up(why, millis(retry_in), self.queue.options.max_attempts).await
    }

    /// No attempt will do better: it is a dead letter at once.
    ///
    /// # Errors
    /// As [`Claim::fail`].
    pub async fn reject(self, why: &str) -> Result<(), Error> {
        self.give_up(why, 0, 0).await
    }

    async fn give_up(&self, why: &str, delay_ms: u64, max_attempts: u32) -> Result<(), Error> {
        let next = self.ticket.clone().failed(&self.queue.home, why, delay_ms, max_attempts);
        self.write(vec![txn::delete(Keys::one(self.key())), next]).await
    }

    pub(super) fn removal(&self) -> Vec<RequestOp> {
        vec![txn::delete(Keys::one(self.key())), txn::delete(self.queue.body(self.id()))]
    }

    async fn write(&self, writes: Vec<RequestOp>) -> Result<(), Error> {
        self.queue.home.write(vec![self.fence()], writes).await?.map(drop).ok_or(Error::Fenced)
    }

    fn key(&self) -> Bytes {
        self.ticket.claimed_key(&self.queue.home)
    }

    fn left_ms(&self) -> u64 {
        if self.is_lost.load(Relaxed) {
            return 0;
        }
        let until_ms = self.since_ms.load(Relaxed) + u64::from(self.queue.options.visibility_ms);
        until_ms.saturating_sub(self.queue.home.store.steady_ms())
    }
}
