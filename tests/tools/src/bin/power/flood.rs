//! A load of writes, large values and compactions that causes file churn.
//!
//! Large values fill Raft log segments in seconds, so segments are zeroed, opened, retired and recycled. With the
//! compactions, the engine flushes, creates and unlinks files every few seconds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_tests::{client::Client, cluster::Cluster, writers::Writers};
use conclave_wire::etcdserverpb as pb;

const PREFIX: &str = "flood";
/// A segment of 64 MiB is full after 128 of them.
const LARGE: usize = 512 << 10;
const LARGE_KEYS: usize = 8;
/// Interval between large values, which leaves CPU for the writers.
const PAUSE: Duration = Duration::from_millis(15);
/// Large values between two compactions.
const COMPACT_EVERY: usize = 32;

/// A running flood.
#[derive(Debug)]
pub(crate) struct Flood {
    writers: Writers,
    stop: Arc<AtomicBool>,
    large: JoinHandle<()>,
}

impl Flood {
    #[must_use]
    pub(crate) fn start(urls: &[String], writers: usize) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let (stopping, to) = (Arc::clone(&stop), urls.to_vec());
        let large = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(fill(&to, &stopping));
        });
        Self { writers: Writers::start(urls.to_vec(), writers, PREFIX), stop, large }
    }

    /// Acknowledged writes of the writers.
    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.writers.count()
    }

    /// Stops the load and returns the number of acknowledged writes.
    ///
    /// # Errors
    /// Fails if a member lacks one of them, or hashes differ.
    pub(crate) async fn check(self, cluster: &Cluster) -> Result<usize> {
        self.stop.store(true, SeqCst);
        self.large.join().ok().context("it panicked")?;
        let acknowledged = self.writers.stop()?;
        cluster.caught_up().await?;
        for url in cluster.urls() {
            acknowledged.check(&url, PREFIX).await?;
        }
        cluster.wait_converged().await?;
        Ok(acknowledged.values.len())
    }
}

/// Puts large values and compacts periodically. Errors from power cuts are ignored.
async fn fill(urls: &[String], stop: &AtomicBool) {
    let mut pause = tokio::time::interval(PAUSE);
    pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut client, mut n) = (None, 0);
    while !stop.load(SeqCst) {
        pause.tick().await;
        n += 1;
        let one = large(&mut client, &urls[n % urls.len()], n);
        if !matches!(tokio::time::timeout(Duration::from_secs(2), one).await, Ok(Ok(()))) {
            client = None;
        }
    }
}

async fn large(client: &mut Option<Client>, url: &str, n: usize) -> Result<()> {
    if client.is_none() {
        *client = Some(Client::connect(url).await?);
    }
    let client = client.as_mut().context("not connected")?;
    let key = format!("large/{}", n % LARGE_KEYS);
    // Vary the bytes, so that compression does not shrink the value.
    let value: Bytes = (0..LARGE).map(|at| (at.wrapping_mul(2_654_435_761).wrapping_add(n) >> 7) as u8).collect();
    let response = client.kv.put(pb::PutRequest { key: key.into(), value, ..Default::default() }).await?.into_inner();
    if n.is_multiple_of(COMPACT_EVERY) {
        let revision = response.header.context("missing header")?.revision;
        client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
    }
    Ok(())
}
