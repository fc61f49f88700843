//! Clients that write continuously, fail over between members, and record acknowledged writes.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_wire::etcdserverpb as pb;

use crate::client::Client;

/// Timeout before trying another member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between retries.
const PAUSE: Duration = Duration::from_millis(10);

/// Acknowledged writes and their timing.
#[derive(Debug, Default)]
pub struct Acknowledged {
    pub values: BTreeMap<String, String>,
    last: Option<Instant>,
    pub longest_gap: Duration,
    /// The longest gap since the last query.
    gap: Duration,
    /// Error counts by message. Each failed write was retried on another member.
    pub failures: BTreeMap<String, usize>,
}

/// Running writers.
#[derive(Debug)]
pub struct Writers {
    acknowledged: Arc<Mutex<Acknowledged>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Writers {
    /// Starts writers, spread over the endpoints. Each writes its own keys under `prefix`.
    #[must_use]
    pub fn start(urls: Vec<String>, writers: usize, prefix: &str) -> Self {
        Self::throttled(urls, writers, prefix, Duration::ZERO)
    }

    /// Like [`Self::start`], but each writer sends one write per `pause`, which limits the number of keys.
    #[must_use]
    pub fn throttled(urls: Vec<String>, writers: usize, prefix: &str, pause: Duration) -> Self {
        let acknowledged = Arc::<Mutex<Acknowledged>>::default();
        let stop = Arc::new(AtomicBool::new(false));
        let (shared, stopping, prefix) = (Arc::clone(&acknowledged), Arc::clone(&stop), prefix.to_owned());
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async move {
                let mut tasks = tokio::task::JoinSet::new();
                for writer in 0..writers {
                    let name = format!("{prefix}/{writer}");
                    let one = Writer { urls: urls.clone(), at: writer, name, pause };
                    tasks.spawn(one.write(Arc::clone(&shared), Arc::clone(&stopping)));
                }
                tasks.join_all().await;
            });
        });
        Self { acknowledged, stop, thread }
    }

    /// How many writes were acknowledged.
    #[must_use]
    pub fn count(&self) -> usize {
        self.acknowledged.lock().expect("the lock is not poisoned").values.len()
    }

    /// Returns the longest time without an acknowledged write since the last call, including the current gap.
    #[must_use]
    pub fn gap(&self) -> Duration {
        let mut acknowledged = self.acknowledged.lock().expect("the lock is not poisoned");
        let open = acknowledged.last.map_or(Duration::ZERO, |last| last.elapsed());
        std::mem::take(&mut acknowledged.gap).max(open)
    }

    /// Waits for `writes` more acknowledgements.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn more(&self, writes: usize) -> Result<()> {
        let enough = self.count() + writes;
        crate::cluster::eventually("progress of the writers", async || {
            let now = self.count();
            ensure!(now >= enough, "{now} of {enough} writes");
            Ok(())
        })
        .await
    }

    /// Stops the writers.
    ///
    /// # Errors
    /// Fails if one panicked.
    pub fn stop(self) -> Result<Acknowledged> {
        self.stop.store(true, SeqCst);
        self.thread.join().ok().context("a writer panicked")?;
        Ok(std::mem::take(&mut *self.acknowledged.lock().expect("the lock is not poisoned")))
    }
}

struct Writer {
    urls: Vec<String>,
    at: usize,
    name: String,
    pause: Duration,
}

impl Writer {
    async fn write(self, acknowledged: Arc<Mutex<Acknowledged>>, stop: Arc<AtomicBool>) {
        let Self { urls, mut at, name, pause: rest } = self;
        let mut client = None;
        let mut number = 0;
        let mut pause = tokio::time::interval(PAUSE);
        pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut heartbeat = (!rest.is_zero()).then(|| tokio::time::interval(rest));
        while !stop.load(SeqCst) {
            let (key, value) = (format!("{name}/{number:06}"), format!("value {number} of {name}"));
            let attempt = async {
                if client.is_none() {
                    client = Some(Client::connect(&urls[at % urls.len()]).await?);
                }
                let put = pb::PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
                client.as_mut().expect("not connected").kv.put(put).await?;
                Ok::<_, anyhow::Error>(())
            };
            let attempt = tokio::time::timeout(TIMEOUT, attempt).await.unwrap_or_else(|_| bail!("no response"));
            let failed = acknowledged.lock().expect("the lock is not poisoned").record(attempt, key, value);
            if !failed {
                number += 1;
                if let Some(heartbeat) = &mut heartbeat {
                    heartbeat.tick().await;
                }
            } else {
                // The write may have succeeded, so retry with the same key and value.
                client = None;
                at += 1;
                pause.tick().await;
            }
        }
    }
}

impl Acknowledged {
    /// Records an attempt and returns whether it must be retried.
    fn record(&mut self, attempt: Result<()>, key: String, value: String) -> bool {
        if let Err(error) = attempt {
            *self.failures.entry(format!("{error:#}")).or_default() += 1;
            return true;
        }
        let now = Instant::now();
        let gap = self.last.map_or(Duration::ZERO, |last| now - last);
        self.longest_gap = self.longest_gap.max(gap);
        self.gap = self.gap.max(gap);
        self.last = Some(now);
        self.values.insert(key, value);
        false
    }

    /// Checks with a serializable read that the member at `url` has every acknowledged write.
    ///
    /// # Errors
    /// Reports the first missing or wrong value.
    pub async fn check(&self, url: &str, prefix: &str) -> Result<()> {
        let mut end = prefix.as_bytes().to_vec();
        *end.last_mut().context("empty prefix")? += 1;
        let range = pb::RangeRequest {
            key: prefix.to_owned().into(),
            range_end: end.into(),
            serializable: true,
            ..Default::default()
        };
        let found = Client::connect(url).await?.kv.range(range).await?.into_inner();
        let found: BTreeMap<_, _> = found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
        for (key, value) in &self.values {
            let at = found.get(key.as_bytes()).with_context(|| format!("{url} lost {key}"))?;
            ensure!(at == value.as_bytes(), "{url} has {at:?} under {key}");
        }
        Ok(())
    }
}
