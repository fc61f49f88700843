//! Clients that write new keys continuously, and the check that no acknowledged write is lost.

use std::{
    collections::BTreeMap,
    ops::RangeBounds,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_wire::{etcdserverpb as pb, mvccpb::KeyValue};
use tokio::{
    sync::RwLock,
    time::{MissedTickBehavior, interval, timeout},
};

use crate::{
    client::{Client, TIMEOUT},
    cluster::eventually_within,
};

/// Timeout before trying another member.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between attempts of the same write.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// What the writers send.
#[derive(Debug, Default)]
pub struct Workload {
    pub writers: usize,
    /// Each writer has its own keys under `prefix/`.
    pub prefix: String,
    /// Interval between one writer's keys.
    pub pause: Duration,
    /// Limit for one attempt, including the time to connect.
    pub timeout: Duration,
    /// Whether a failed write is sent again. If not, the writer goes on to its next key.
    pub retries: bool,
    /// Evaluated with each write. The write is applied either way, but [`check_kept`] fails unless this held.
    pub invariant: Option<pb::Compare>,
}

/// An acknowledged write.
#[derive(Clone, Debug)]
pub struct Write {
    key: String,
    value: String,
    pub revision: i64,
    pub at: Instant,
    /// With retries, an attempt that timed out may still be applied, at a later revision.
    may_repeat: bool,
    invariant_held: bool,
}

/// Acknowledged writes and their timing.
#[derive(Debug, Default)]
pub struct Acknowledged {
    /// In the order of their acknowledgements.
    pub values: Vec<Write>,
    pub longest_gap: Duration,
    /// The longest gap since the last query.
    gap: Duration,
    /// Successful and failed attempts.
    pub attempts: usize,
    /// Error counts by message.
    pub failures: BTreeMap<String, usize>,
}

/// Writers that run until they are stopped or dropped. They have their own thread, because tests often block theirs.
#[derive(Debug)]
pub struct Writers {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    workload: Workload,
    acknowledged: Mutex<Acknowledged>,
    /// Each attempt holds a read guard until its result is recorded.
    in_flight: RwLock<()>,
    stop: AtomicBool,
}

impl Writers {
    /// Starts writers, spread over the endpoints. Each retries a failed write at the next endpoint.
    #[must_use]
    pub fn start(urls: Vec<String>, writers: usize, prefix: &str) -> Self {
        Self::throttled(urls, writers, prefix, Duration::ZERO)
    }

    /// Like [`Self::start`], but each writer sends one write per `pause`, which limits the number of keys.
    #[must_use]
    pub fn throttled(urls: Vec<String>, writers: usize, prefix: &str, pause: Duration) -> Self {
        let prefix = prefix.to_owned();
        let workload = Workload { writers, prefix, pause, timeout: FAILOVER_TIMEOUT, retries: true, invariant: None };
        Self::run(workload, async move |writer, failures| {
            Client::connect(&urls[(writer + failures) % urls.len()]).await
        })
    }

    /// Starts a workload. A writer calls `connect` at first and after each failure, with its number and failure count.
    #[must_use]
    pub fn run(workload: Workload, connect: impl AsyncFn(usize, usize) -> Result<Client> + Send + 'static) -> Self {
        let shared = Arc::new(Shared { workload, ..Shared::default() });
        let running = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            let writers = (0..running.workload.writers).map(|writer| running.keep_writing(writer, &connect));
            runtime.block_on(futures::future::join_all(writers));
        });
        Self { shared, thread: Some(thread) }
    }

    /// Returns the results so far. The writers wait while the guard is held.
    pub fn acknowledged(&self) -> MutexGuard<'_, Acknowledged> {
        self.shared.acknowledged.lock().expect("the lock is not poisoned")
    }

    /// How many writes were acknowledged.
    #[must_use]
    pub fn count(&self) -> usize {
        self.acknowledged().values.len()
    }

    /// Returns the longest time without an acknowledged write since the last call, including the current gap.
    #[must_use]
    pub fn gap(&self) -> Duration {
        let mut acknowledged = self.acknowledged();
        let open = acknowledged.values.last().map_or(Duration::ZERO, |last| last.at.elapsed());
        std::mem::take(&mut acknowledged.gap).max(open)
    }

    /// Waits for `writes` more acknowledgements.
    pub async fn more(&self, writes: usize) -> Result<()> {
        self.more_within(TIMEOUT, writes).await
    }

    /// Like [`Self::more`], with the given timeout.
    pub async fn more_within(&self, timeout: Duration, writes: usize) -> Result<()> {
        let enough = self.count() + writes;
        eventually_within(timeout, "progress of the writers", async || {
            let now = self.count();
            ensure!(now >= enough, "{now} of {enough} writes");
            Ok(())
        })
        .await
    }

    /// Accepts the loss of the writes made so far at these revisions.
    pub async fn forget(&self, revisions: impl RangeBounds<i64>) {
        let _idle = self.shared.in_flight.write().await;
        self.acknowledged().values.retain(|write| !revisions.contains(&write.revision));
    }

    /// Stops the writers. Fails if one panicked.
    pub fn stop(mut self) -> Result<Acknowledged> {
        self.join().ok().context("a writer panicked")?;
        Ok(std::mem::take(&mut *self.acknowledged()))
    }

    fn join(&mut self) -> thread::Result<()> {
        self.shared.stop.store(true, SeqCst);
        self.thread.take().map_or(Ok(()), JoinHandle::join)
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        // A writer that outlived its cluster could reach another test's member on a reused port.
        let _ = self.join();
    }
}

impl Shared {
    async fn keep_writing(&self, writer: usize, connect: &impl AsyncFn(usize, usize) -> Result<Client>) {
        let workload = &self.workload;
        let mut retry_ticker = interval(RETRY_PAUSE);
        retry_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut key_ticker = (!workload.pause.is_zero()).then(|| interval(workload.pause));
        // Only a writer that retries makes up for the writes that an outage has delayed.
        if let Some(ticker) = key_ticker.as_mut().filter(|_| !workload.retries) {
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }

        let mut connection = None;
        let mut number = 0;
        let mut failures = 0;
        while !self.stop.load(SeqCst) {
            let in_flight = self.in_flight.read().await;
            let attempt = async {
                let mut client = match connection.take() {
                    Some(client) => client,
                    None => connect(writer, failures).await?,
                };
                workload.write(&mut client, writer, number).await.inspect(|_| connection = Some(client))
            };
            let result = timeout(workload.timeout, attempt).await.unwrap_or_else(|_| bail!("no response"));
            let has_failed = result.is_err();
            self.acknowledged.lock().expect("the lock is not poisoned").record(result);
            drop(in_flight);

            failures += usize::from(has_failed);
            if has_failed && workload.retries {
                retry_ticker.tick().await;
                continue;
            }
            number += 1;
            if let Some(ticker) = &mut key_ticker {
                ticker.tick().await;
            }
        }
    }
}

impl Workload {
    async fn write(&self, client: &mut Client, writer: usize, number: usize) -> Result<Write> {
        let key = format!("{}/{writer}/{number:06}", self.prefix);
        let value = format!("value {number} of {}/{writer}", self.prefix);
        let put = pb::PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };

        let (header, invariant_held) = match self.invariant.clone() {
            None => (client.kv.put(put).await?.into_inner().header, true),
            Some(invariant) => {
                let put = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
                let txn = pb::TxnRequest { compare: vec![invariant], success: put.clone(), failure: put };
                let response = client.kv.txn(txn).await?.into_inner();
                (response.header, response.succeeded)
            }
        };
        let revision = header.context("no header")?.revision;
        Ok(Write { key, value, revision, at: Instant::now(), may_repeat: self.retries, invariant_held })
    }
}

impl Acknowledged {
    fn record(&mut self, attempt: Result<Write>) {
        self.attempts += 1;
        match attempt {
            Ok(write) => {
                let gap = self.values.last().map_or(Duration::ZERO, |last| write.at - last.at);
                self.longest_gap = self.longest_gap.max(gap);
                self.gap = self.gap.max(gap);
                self.values.push(write);
            }
            Err(error) => *self.failures.entry(format!("{error:#}")).or_default() += 1,
        }
    }

    /// Checks with a serializable read that the member at `url` has every acknowledged write.
    pub async fn check(&self, url: &str, prefix: &str) -> Result<()> {
        let range = pb::RangeRequest { serializable: true, ..prefix_range(prefix) };
        let stored = Client::connect(url).await?.kv.range(range).await?.into_inner().kvs;
        check_kept(&self.values, &stored).context(url.to_owned())
    }
}

/// Returns a linearizable read of the keys that start with `prefix`.
#[must_use]
pub fn prefix_range(prefix: &str) -> pb::RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("the prefix is not empty") += 1;
    pb::RangeRequest { key: prefix.to_owned().into(), range_end: end.into(), ..Default::default() }
}

/// Checks that `stored` has each write, and that the workload's invariant held at each.
pub fn check_kept(writes: &[Write], stored: &[KeyValue]) -> Result<()> {
    let stored: BTreeMap<_, _> = stored.iter().map(|kv| (&kv.key[..], kv)).collect();
    for write in writes {
        let found = stored.get(write.key.as_bytes()).with_context(|| format!("lost {write:?}"))?;
        let is_in_place = write.may_repeat || found.mod_revision == write.revision;
        ensure!(is_in_place && found.value == write.value, "{write:?} is stored as {found:?}");
        ensure!(write.invariant_held, "the workload's invariant was broken at revision {}", write.revision);
    }
    Ok(())
}

#[test]
fn a_lost_changed_or_moved_write_and_a_broken_invariant_are_reported() {
    let stored = [KeyValue { key: "a".into(), value: "v".into(), mod_revision: 5, ..Default::default() }];
    let passes = |key: &str, value: &str, revision, invariant_held| {
        let at = Instant::now();
        let write = Write { key: key.into(), value: value.into(), revision, at, may_repeat: false, invariant_held };
        check_kept(&[write], &stored).is_ok()
    };
    assert!(passes("a", "v", 5, true));
    assert!(!passes("b", "v", 5, true) && !passes("a", "w", 5, true));
    assert!(!passes("a", "v", 4, true) && !passes("a", "v", 5, false));
}
