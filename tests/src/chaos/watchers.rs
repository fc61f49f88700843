//! Watchers that run throughout a round, and full-history watches afterwards.
//!
//! If a watcher's stream ends or stalls, it resumes after its last revision on another member.
//! Its events must form one gapless sequence despite all faults.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_wire::{
    etcdserverpb::{self as pb, watch_request::RequestUnion},
    mvccpb::Event,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::client::{Client, TIMEOUT};

/// Idle time after which a watcher reconnects.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT: Duration = Duration::from_millis(500);

/// Running watchers.
#[derive(Debug)]
pub struct Watchers {
    shared: Arc<Shared>,
    thread: JoinHandle<Vec<Result<Vec<Event>>>>,
}

#[derive(Debug)]
struct Shared {
    first: i64,
    /// The final revision, once known.
    until: AtomicI64,
    resumed: AtomicUsize,
    /// Each watcher's last revision.
    seen: Vec<AtomicI64>,
}

/// A handle to the slowest watcher's revision.
#[derive(Clone, Debug)]
pub struct Slowest(Arc<Shared>);

impl Slowest {
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.0.seen.iter().map(|seen| seen.load(SeqCst)).min().unwrap_or(0)
    }
}

impl Watchers {
    /// Starts one watcher per member.
    #[must_use]
    pub fn start(urls: Vec<String>, seed: u64) -> Self {
        Self::from_revision(1, urls, seed)
    }

    /// Like [`Self::start`], for a cluster whose history before revision `first` is not checked.
    #[must_use]
    pub fn from_revision(first: i64, urls: Vec<String>, seed: u64) -> Self {
        let seen = urls.iter().map(|_| AtomicI64::new(0)).collect();
        let shared = Arc::new(Shared { first, until: AtomicI64::new(i64::MAX), resumed: AtomicUsize::new(0), seen });
        let of_tasks = Arc::clone(&shared);
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async move {
                let mut tasks = tokio::task::JoinSet::new();
                for n in 0..urls.len() {
                    tasks.spawn(live(
                        urls.clone(),
                        n,
                        ChaCha8Rng::seed_from_u64(seed + n as u64),
                        Arc::clone(&of_tasks),
                    ));
                }
                tasks.join_all().await
            })
        });
        Self { shared, thread }
    }

    /// Returns a handle to the slowest watcher's revision.
    #[must_use]
    pub fn slowest(&self) -> Slowest {
        Slowest(Arc::clone(&self.shared))
    }

    /// Returns each watcher's events up to `revision`, and the number of reconnects.
    ///
    /// # Errors
    /// Fails if a watcher received an invalid response.
    pub fn stop(self, revision: i64) -> Result<(Vec<Vec<Event>>, usize)> {
        self.shared.until.store(revision, SeqCst);
        let seen = self.thread.join().ok().context("a watcher panicked")?;
        Ok((seen.into_iter().collect::<Result<_>>()?, self.shared.resumed.load(SeqCst)))
    }
}

async fn live(urls: Vec<String>, n: usize, mut rng: ChaCha8Rng, shared: Arc<Shared>) -> Result<Vec<Event>> {
    let (mut at, mut seen) = (n, Vec::new());
    let note = |revision| shared.seen[n].store(revision, SeqCst);
    // Once the final revision is known, the cluster is healthy, so a deadline applies.
    let mut late = tokio::time::interval(IDLE_TIMEOUT);
    let mut remaining = TIMEOUT.as_secs();
    while last(&seen) < shared.until.load(SeqCst) {
        let connecting = tokio::time::timeout(CONNECT, Client::connect(&urls[at])).await;
        if let Ok(Ok(client)) = connecting {
            follow(&client, &mut seen, shared.first, IDLE_TIMEOUT, &shared.until, &note)
                .await
                .with_context(|| urls[at].clone())?;
        }
        if last(&seen) < shared.until.load(SeqCst) {
            shared.resumed.fetch_add(1, SeqCst);
            at = rng.random_range(0..urls.len());
            late.tick().await;
            if shared.until.load(SeqCst) < i64::MAX {
                remaining = remaining
                    .checked_sub(IDLE_TIMEOUT.as_secs())
                    .context("a watcher did not reach the last revision")?;
            }
        }
    }
    Ok(seen)
}

fn last(seen: &[Event]) -> i64 {
    seen.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision)
}

/// Watches from `first`, or after the events in `seen`, until revision `until` or until the stream fails or stalls.
/// Calls `note` with each response's last revision.
async fn follow(
    client: &Client,
    seen: &mut Vec<Event>,
    first: i64,
    timeout: Duration,
    until: &AtomicI64,
    note: &impl Fn(i64),
) -> Result<()> {
    let (requests, mut responses) = client.watch_stream();
    let create = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: first.max(last(seen) + 1),
        prev_kv: true,
        ..Default::default()
    };
    requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    while last(seen) < until.load(SeqCst) {
        let Ok(Ok(Some(response))) = tokio::time::timeout(timeout, responses.message()).await else { return Ok(()) };
        if response.canceled {
            // Leader loss only cancels watches that require a leader, and these do not.
            bail!("a watch was cancelled: {response:?}");
        }
        let revision = response.header.context("missing header")?.revision;
        for (n, event) in response.events.into_iter().enumerate() {
            let created = event.kv.as_ref().context("event without a key-value")?.mod_revision;
            let (before, split) = (last(seen), n == 0);
            ensure!(
                created > before || (created == before && !split),
                "revision {created} came after {before}, or was split"
            );
            ensure!(created <= revision, "an event at revision {created} has header revision {revision}");
            seen.push(event);
        }
        note(last(seen));
    }
    Ok(())
}

/// Reads all events from `first` to `revision` from one member.
///
/// # Errors
/// Fails if they do not all arrive in time.
pub async fn all_events(url: &str, first: i64, revision: i64) -> Result<Vec<Event>> {
    let (mut seen, until) = (Vec::new(), AtomicI64::new(revision));
    follow(&Client::connect(url).await?, &mut seen, first, TIMEOUT, &until, &|_| ()).await?;
    ensure!(last(&seen) == revision, "{url} reported revision {}, expected {revision}", last(&seen));
    Ok(seen)
}
