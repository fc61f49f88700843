//! A job claimed by a worker.
//!
//! A claim is a key whose create revision is the fencing token. Other workers may take the job over once that key has
//! not been written for the queue's *visibility timeout*.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_proto::etcdserverpb::{Compare, RequestOp, compare::CompareResult};

use super::{Queue, record::JobRecord, sweep::delete_keys_of_idle_workers};
use crate::{
    Error, Keys, State,
    clock::{MAX_TIMER, checked_wait},
    store::{BackgroundTask, Lease, cancel_on, either, encode, is_prefix_full, millis, until_lost},
    txn,
};

/// The right to run a job. If dropped, the job is requeued after the visibility timeout or when the session ends.
#[must_use = "a job that is neither done nor failed is run again"]
pub struct Claim {
    pub body: Bytes,
    pub(super) record: JobRecord,
    pub(super) token: i64,
    /// Send time of the last request that wrote the claim.
    pub(super) since_ms: AtomicU64,
    /// Its key was found deleted.
    pub(super) is_lost: Arc<AtomicBool>,
    /// Sets `is_lost` while the work blocks. The first check starts it, so that other claims cost no watch.
    pub(super) monitor: OnceLock<BackgroundTask>,
    /// Has the options with which the job was claimed.
    pub(super) queue: Queue,
    pub(super) lease: Arc<dyn Lease>,
}

debug_fields!(Claim { id: record.id, token: token });

impl Claim {
    /// Returns the job ID, which is the same in every attempt.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.record.id
    }

    /// 1 for the first claim of this job.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.record.attempts
    }

    /// Returns the fencing token. Later claims of a job have higher tokens.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.token
    }

    /// Returns how long the claim lasts unless it is extended: the queue's timeout when the job was claimed.
    #[must_use]
    pub fn visibility(&self) -> Duration {
        Duration::from_millis(self.queue.options.visibility_ms.into())
    }

    /// Returns a condition that is true only while the claim is held.
    #[must_use]
    pub fn fence(&self) -> Compare {
        txn::created(&self.key(), CompareResult::Equal, self.token)
    }

    /// Returns whether the claim is still exclusive, by the local clock. From the first call on, the client also
    /// watches for a forced deletion of the claim.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.monitor.get_or_init(|| BackgroundTask::start(&*self.queue.prefix.store, self.until_deleted()));
        self.is_held()
    }

    fn is_held(&self) -> bool {
        self.remaining_ms() > 0 && self.lease.state() == State::Alive
    }

    /// Runs `work`, cancelling it (at its next await) before another worker can claim the job.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the work was cancelled, or was no longer protected when it returned.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        cancel_on(self.unprotected_within(Duration::ZERO), work).await.filter(|_| self.is_held()).ok_or(Error::Fenced)
    }

    /// Completes when at most `notice` is left of the visibility timeout, the session may have expired, or the claim
    /// was deleted.
    pub async fn unprotected_within(&self, notice: Duration) {
        let timed_out = async {
            // Check again after each pause, because `extend` may have restarted the timeout.
            while let remaining_ms @ 1.. = self.remaining_ms().saturating_sub(millis(notice)) {
                self.queue.prefix.store.pause(remaining_ms.min(millis(MAX_TIMER))).await;
            }
        };
        let wait = either(self.lease.unprotected(), either(timed_out, self.until_deleted()));
        checked_wait(|| self.remaining_ms() <= millis(notice), wait).await;
    }

    /// Waits until the claim's key is gone, and records that.
    fn until_deleted(&self) -> impl Future<Output = ()> + use<> {
        let store = Arc::clone(&self.queue.prefix.store);
        let is_lost = Arc::clone(&self.is_lost);
        let key = self.key();
        let token = self.token;
        async move {
            until_lost(&*store, key, |kv| kv.create_revision == token).await;
            is_lost.store(true, Relaxed);
        }
    }

    /// Restarts the visibility timeout.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the claim was lost.
    pub async fn extend(&self) -> Result<(), Error> {
        let sent_ms = self.queue.prefix.store.steady_ms();
        // The value is the same. Other workers restart their timers when they see the key's new revision.
        self.write(vec![txn::put(self.key(), encode(&self.record))]).await?;
        self.since_ms.fetch_max(sent_ms, Relaxed);
        Ok(())
    }

    /// Atomically removes the job and writes its results, so they are written exactly once.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the claim was lost; nothing was written.
    pub async fn done_with(self, results: Vec<(Bytes, Bytes)>) -> Result<(), Error> {
        self.write(results.into_iter().map(|(key, value)| txn::put(key, value)).chain(self.removal()).collect()).await
    }

    /// Retries the job after `retry_in`, or makes it a dead letter if this was its last attempt.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the claim was lost.
    pub async fn fail(self, reason: &str, retry_in: Duration) -> Result<(), Error> {
        // The limit may have been raised while the job ran.
        let ([about], _) = self.queue.prefix.read([self.queue.read_options()]).await?;
        self.abandon(reason, millis(retry_in), self.queue.options_in(&about)?.max_attempts).await
    }

    /// Makes the job a dead letter without further attempts.
    ///
    /// # Errors
    /// Same as [`Claim::fail`].
    pub async fn reject(self, reason: &str) -> Result<(), Error> {
        let delay_ms = 0;
        let max_attempts = 0;
        self.abandon(reason, delay_ms, max_attempts).await
    }

    /// Ends the claim. The job is requeued after `delay_ms`, or becomes a dead letter if it has had `max_attempts`.
    async fn abandon(&self, reason: &str, delay_ms: u64, max_attempts: u32) -> Result<(), Error> {
        let writes = |reason: &str| {
            let next = self.record.clone().after_failure(&self.queue.prefix, reason, delay_ms, max_attempts);
            vec![txn::delete(Keys::one(self.key())), next]
        };

        let mut outcome = self.write(writes(reason)).await;
        // Under a full quota, a dead letter may have no space for its reason.
        for reason in [reason, ""] {
            if !outcome.as_ref().is_err_and(is_prefix_full) {
                break;
            }
            delete_keys_of_idle_workers(&self.queue.prefix).await?;
            outcome = self.write(writes(reason)).await;
        }
        outcome
    }

    /// Returns the writes that delete the claim and the job's body.
    pub(super) fn removal(&self) -> Vec<RequestOp> {
        vec![txn::delete(Keys::one(self.key())), txn::delete(self.queue.body_key(self.id()))]
    }

    /// Commits `writes` if the claim is still held, and fails with [`Error::Fenced`] otherwise.
    async fn write(&self, writes: Vec<RequestOp>) -> Result<(), Error> {
        let revision = self.queue.prefix.write(vec![self.fence()], writes).await?;
        self.is_lost.fetch_or(revision.is_none(), Relaxed);
        revision.map(drop).ok_or(Error::Fenced)
    }

    fn key(&self) -> Bytes {
        self.record.claimed_key(&self.queue.prefix)
    }

    /// Returns what is left of the visibility timeout. Public for the watchdog of `conclavectl`.
    #[doc(hidden)]
    #[must_use]
    pub fn remaining_ms(&self) -> u64 {
        if self.is_lost.load(Relaxed) {
            return 0;
        }
        let until_ms = self.since_ms.load(Relaxed) + u64::from(self.queue.options.visibility_ms);
        until_ms.saturating_sub(self.queue.prefix.store.steady_ms())
    }
}
