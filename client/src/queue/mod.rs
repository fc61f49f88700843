//! A job queue. Each job runs at least once, on one worker at a time.
//!
//! ```no_run
//! # use conclave_client::{Client, Error, Session, queue::{Job, Queue, QueueOptions}};
//! # async fn run(client: &Client, session: &Session) -> Result<(), Error> {
//! let queue = Queue::declare(client, "mails", QueueOptions::default()).await?;
//! queue.put(&[Job::new("welcome anna").key("signup-17")]).await?;
//!
//! let mut worker = queue.worker(session);
//! for claim in worker.claim(1).await? {
//!     claim.run(async { println!("{:?}", claim.body) }).await?;
//!     queue.done(&[claim]).await?;
//! }
//! # Ok(()) }
//! ```
//!
//! *Invariants*
//!
//! - A job's body is written once, under `job/`. Its single state record moves atomically between `later/`, `ready/`,
//!   `claimed/` and `dead/`.
//! - A claim is revoked when its session ends, or when another worker has seen it unchanged for its full visibility
//!   timeout. That worker uses only its own clock, so clocks need not agree.
//! - The queue holds at most `max_jobs` jobs, including dead letters. Lowering that limit deletes none.
//! - A put leaves space for a claim under a prefix quota, and each later move of a job frees about as much as it takes.
//!
//! Guarantees and failures: `docs/clients/recipes.md`. Costs: `docs/internals/recipe-keys.md`.

mod candidates;
mod claim;
mod contention;
mod line;
mod record;
mod sweep;
mod worker;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
pub use claim::Claim;
use conclave_proto::etcdserverpb::{RangeResponse, RequestOp};
use record::JobRecord;
use serde::{Deserialize, Serialize};
pub use worker::Worker;

use crate::{
    Error,
    store::{
        Attempts, IdempotencyKeys, KeyPrefix, Lease, MAX_BATCH, MAX_BATCH_BYTES, Store, check_name, decode,
        decode_settings, millis, require,
    },
    txn,
};

const RECIPE: &str = "queue";
/// Every `put` that adds jobs writes this empty key, so its version counts the batches.
const BATCHES_KEY: &str = "batches";
/// A worker's first claim adds the claim's key and the worker's.
const RESERVED_KEYS: u32 = 2;

/// Settings shared by all users of a queue. They are stored with it, and running clients follow a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueOptions {
    /// Limit on waiting, claimed and dead jobs combined. Defaults to 100,000.
    pub max_jobs: u32,
    /// Unsuccessful claims after which a job becomes a dead letter. Defaults to 5.
    pub max_attempts: u32,
    /// How long a claim lasts unless extended. Defaults to 30 s. A change applies to later claims.
    pub visibility_ms: u32,
    /// Minimum time that a deduplication key is kept. Defaults to one hour. A change applies to later keys.
    pub remember_ms: u32,
}

impl Default for QueueOptions {
    fn default() -> Self {
        Self { max_jobs: 100_000, max_attempts: 5, visibility_ms: 30_000, remember_ms: 3_600_000 }
    }
}

/// A job to enqueue.
#[derive(Clone, Debug, Default)]
pub struct Job {
    body: Bytes,
    priority: u8,
    delay: Duration,
    key: Option<String>,
}

impl Job {
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::default() }
    }

    /// Sets the priority. Higher values are claimed first; the default is 0.
    #[must_use]
    pub fn priority(self, priority: u8) -> Self {
        Self { priority, ..self }
    }

    /// Delays the job, subject to clock skew between the producer and workers.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    /// Sets a deduplication key. The job is skipped if the key was enqueued within [`QueueOptions::remember_ms`], even
    /// if that job has finished.
    #[must_use]
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }
}

/// How many jobs there are, at one revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Length {
    pub delayed: i64,
    pub ready: i64,
    pub claimed: i64,
    pub dead: i64,
}

/// A job whose attempts are used up.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    pub id: String,
    pub body: Bytes,
    /// Why the last attempt failed.
    pub why: String,
}

/// A job queue; see [the module](self). Every method can also return a request error.
#[derive(Clone, Debug)]
pub struct Queue {
    prefix: KeyPrefix,
    options: QueueOptions,
}

impl Queue {
    /// Creates the queue or replaces all its options. It owns all keys under `name/`.
    ///
    /// # Errors
    /// [`Error::BadArgument`], or [`Error::Foreign`] if the name is used for other data.
    pub async fn declare(store: &(impl Store + Clone), name: &str, options: QueueOptions) -> Result<Self, Error> {
        Self::configure(store, name, |stored| *stored = options).await
    }

    /// Creates the queue or changes some of its options. `change` edits the stored options, or the defaults for a new
    /// queue. It runs again if another client changes them meanwhile.
    ///
    /// # Errors
    /// As for [`Queue::declare`].
    pub async fn configure(
        store: &(impl Store + Clone),
        name: &str,
        change: impl Fn(&mut QueueOptions),
    ) -> Result<Self, Error> {
        let change_and_check = move |options: &mut QueueOptions| {
            change(options);
            let min = options.max_jobs.min(options.max_attempts).min(options.visibility_ms);
            require(min > 0, "jobs, attempts and the visibility time-out must be above 0")
        };

        let prefix = KeyPrefix::new(store, name);
        let options = prefix.configure(RECIPE, None, change_and_check).await?;
        Ok(Self { prefix: prefix.with_reserve(), options })
    }

    /// Opens an existing queue.
    ///
    /// # Errors
    /// [`Error::NoSuch`] if it was not declared, or [`Error::Foreign`].
    pub async fn open(store: &(impl Store + Clone), name: &str) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        Ok(Self { options: prefix.settings(RECIPE).await?, prefix: prefix.with_reserve() })
    }

    /// Returns the options as they were when the queue was opened. Puts and claims always apply the current ones.
    #[must_use]
    pub fn options(&self) -> QueueOptions {
        self.options
    }

    /// Returns the read whose response [`Self::options_in`] takes.
    fn read_options(&self) -> RequestOp {
        txn::read(self.prefix.one("about"))
    }

    fn options_in(&self, about: &RangeResponse) -> Result<QueueOptions, Error> {
        about.kvs.first().map_or(Ok(self.options), decode_settings)
    }

    /// Creates a worker whose claims end with the session.
    pub fn worker(&self, session: &(impl Lease + Clone)) -> Worker {
        Worker::new(self.clone(), Arc::new(session.clone()))
    }

    /// Atomically enqueues up to [`MAX_BATCH`] jobs and returns their IDs. A duplicate key returns the original ID.
    ///
    /// # Errors
    /// [`Error::Full`], [`Error::TooLarge`] or [`Error::BadArgument`]; nothing was enqueued.
    pub async fn put(&self, jobs: &[Job]) -> Result<Vec<String>, Error> {
        txn::check_batch(jobs.len())?;
        if jobs.iter().map(|job| job.body.len()).sum::<usize>() > MAX_BATCH_BYTES {
            return Err(Error::TooLarge { max_bytes: MAX_BATCH_BYTES });
        }
        let mut keys = BTreeSet::new();
        for key in jobs.iter().filter_map(|job| job.key.as_deref()) {
            check_name("a key", key)?;
            let is_unique = keys.insert(key);
            require(is_unique, "two jobs in the batch have the same key")?;
        }

        let mut attempts = Attempts::default();
        loop {
            match self.try_put(jobs).await? {
                Some(ids) => return Ok(ids),
                None => attempts.back_off(&*self.prefix.store).await?,
            }
        }
    }

    /// Makes one attempt to enqueue the jobs. Returns `None` after a conflict with another producer.
    ///
    /// It reads the batch number, the number of stored jobs, and the jobs' deduplication keys, each of which holds the
    /// ID of the job that first used it. It also deletes deduplication keys that have expired. One transaction then
    /// writes the new jobs, if their keys are still unused and the queue still has room.
    async fn try_put(&self, jobs: &[Job]) -> Result<Option<Vec<String>>, Error> {
        let prefix = &self.prefix;
        let dedup_keys = IdempotencyKeys(prefix);
        let mut reads = vec![
            self.read_options(),
            txn::read(prefix.one(BATCHES_KEY)),
            txn::count(prefix.all("job/")),
            dedup_keys.read_expired(),
            prefix.read_reserve(),
        ];
        reads.extend(jobs.iter().filter_map(|job| Some(dedup_keys.read(job.key.as_ref()?))));
        let (responses, _) = prefix.read_each(reads).await?;
        let mut responses = responses.into_iter();
        let [about, batches, stored_jobs, expired, reserve] =
            std::array::from_fn(|_| responses.next().unwrap_or_default());
        let options = self.options_in(&about)?;
        dedup_keys.delete_expired(&expired).await?;

        // Job IDs sort by batch. Concurrent producers can read the same number, so a nonce keeps their IDs distinct.
        let batch_number = batches.kvs.first().map_or(0, |kv| kv.version);
        let nonce = prefix.store.random();
        let mut ids = Vec::new();
        let mut conditions = Vec::new();
        let mut writes = Vec::new();
        for (index, job) in jobs.iter().enumerate() {
            // The remaining responses belong to the jobs that have a key, in order.
            let dedup_response = if job.key.is_some() { responses.next() } else { None };
            if let Some(known) = dedup_response.as_ref().and_then(|response| response.kvs.last()) {
                ids.push(String::from_utf8_lossy(&known.value).into_owned());
                continue;
            }
            let record = JobRecord::new(format!("{batch_number:012x}{nonce:016x}{index:02x}"), job.priority);
            let mut job_writes = vec![
                txn::put(self.body_key(&record.id).key, job.body.clone()),
                record.enqueue(prefix, millis(job.delay)),
            ];
            if let Some(key) = &job.key {
                conditions.push(dedup_keys.is_new(key));
                job_writes.extend(dedup_keys.add(key, record.id.clone().into(), options.remember_ms.into()));
            }
            // Nested, so that a job counts as one operation of the outer transaction.
            writes.push(txn::when(Vec::new(), job_writes));
            ids.push(record.id);
        }

        if writes.is_empty() {
            // Every job was a duplicate.
            return Ok(Some(ids));
        }
        let room_left = i64::from(options.max_jobs) - stored_jobs.count - writes.len() as i64;
        if room_left < 0 {
            return Err(Error::Full { most: options.max_jobs });
        }

        // Other producers may have added jobs since the count. Each of their batches raises the version of `batches` by
        // one, and adds at most `MAX_BATCH` jobs. The condition allows as many full batches as fit in the room that is
        // left, so producers conflict only when the queue is nearly full.
        let max_version = batch_number + room_left / MAX_BATCH as i64;
        conditions.push(txn::written_at_most(prefix.key(BATCHES_KEY), max_version));
        writes.push(txn::put(prefix.key(BATCHES_KEY), ""));
        Ok(prefix.add_work(&reserve, RESERVED_KEYS, conditions, writes).await?.map(|_| ids))
    }

    /// Completes and deletes up to [`MAX_BATCH`] jobs.
    ///
    /// # Errors
    /// [`Error::Fenced`] if a claim was lost. That job will run again; the others are completed.
    pub async fn done(&self, claims: &[Claim]) -> Result<(), Error> {
        txn::check_batch(claims.len())?;
        let removals = claims.iter().map(|claim| txn::when(vec![claim.fence()], claim.removal()));
        let (done, _) = self.prefix.write_each(removals.collect()).await?;
        if done.contains(&false) { Err(Error::Fenced) } else { Ok(()) }
    }

    /// Counts the jobs in each state.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn length(&self) -> Result<Length, Error> {
        let counts = ["later/", "ready/", "claimed/", "dead/"].map(|dir| txn::count(self.prefix.all(dir)));
        let (responses, _) = self.prefix.read(counts).await?;
        let [delayed, ready, claimed, dead] = responses.map(|found| found.count);
        Ok(Length { delayed, ready, claimed, dead })
    }

    /// Returns up to [`MAX_BATCH`] dead letters after the given ID. Pass `""` for the first page.
    ///
    /// # Errors
    /// [`Error::Foreign`].
    pub async fn dead_letters(&self, after: &str) -> Result<Vec<DeadLetter>, Error> {
        // A zero byte starts the page just after the ID. `dead0` is the first key after all of `dead/`.
        let remaining = self.prefix.between(format!("dead/{after}\0"), "dead0");
        let ([dead], _) = self.prefix.read([txn::first(remaining, MAX_BATCH)]).await?;
        let records = dead.kvs.iter().map(decode).collect::<Result<_, _>>()?;
        let letters = self.with_bodies(records).await?.into_iter();
        Ok(letters.map(|(record, body)| DeadLetter { id: record.id, body, why: record.why }).collect())
    }

    /// Requeues a dead letter at its original position, resetting its attempts.
    ///
    /// # Errors
    /// [`Error::NoSuch`].
    pub async fn revive(&self, id: &str) -> Result<(), Error> {
        let delay_ms = 0;
        let requeue = |dead: JobRecord| JobRecord::new(dead.id, dead.priority).enqueue(&self.prefix, delay_ms);
        self.replace_dead_letter(id, requeue).await
    }

    /// Removes a dead letter for good.
    ///
    /// # Errors
    /// [`Error::NoSuch`].
    pub async fn discard(&self, id: &str) -> Result<(), Error> {
        self.replace_dead_letter(id, |_| txn::delete(self.body_key(id))).await
    }

    /// Atomically deletes a dead letter's record and applies the write that `then` makes from it.
    async fn replace_dead_letter(&self, id: &str, then: impl FnOnce(JobRecord) -> RequestOp) -> Result<(), Error> {
        let no_such_letter = || Error::NoSuch(format!("dead letter {id:?}"));
        let ([dead], _) = self.prefix.read([txn::read(self.prefix.one(format!("dead/{id}")))]).await?;
        let kv = dead.kvs.first().ok_or_else(no_such_letter)?;
        let (done, _) = self.prefix.write_each(vec![txn::replace_if_unchanged(kv, vec![then(decode(kv)?)])]).await?;
        if done == [true] { Ok(()) } else { Err(no_such_letter()) }
    }

    fn body_key(&self, id: &str) -> crate::Keys {
        self.prefix.one(format_args!("job/{id}"))
    }

    /// Loads job bodies, omitting jobs that have since completed.
    async fn with_bodies(&self, records: Vec<JobRecord>) -> Result<Vec<(JobRecord, Bytes)>, Error> {
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let (bodies, _) =
            self.prefix.read_each(records.iter().map(|record| txn::read(self.body_key(&record.id))).collect()).await?;
        Ok(records
            .into_iter()
            .zip(bodies)
            .filter_map(|(record, mut body)| Some((record, body.kvs.pop()?.value)))
            .collect())
    }
}
