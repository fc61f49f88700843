//! Periodically compacts the revisions that all watchers have received.
//!
//! Compacting past a watcher would lose events that the checker needs. Compaction therefore never passes the slowest
//! watcher, and any "compacted" watch response is a bug.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result};
use conclave_wire::etcdserverpb as pb;

use super::watchers::Slowest;
use crate::client::Client;

/// Compaction interval. Allows several per round but leaves history to read.
const PAUSE: Duration = Duration::from_millis(1_500);
const TIMEOUT: Duration = Duration::from_millis(1_500);

/// A running compactor.
#[derive(Debug)]
pub struct Compactor {
    stop: Arc<AtomicBool>,
    requested: Arc<AtomicI64>,
    done: Arc<AtomicUsize>,
    thread: JoinHandle<()>,
}

impl Compactor {
    /// Starts sending compactions to the members, round-robin.
    #[must_use]
    pub fn start(urls: Vec<String>, slowest: Slowest) -> Self {
        let (stop, requested, done) =
            (Arc::<AtomicBool>::default(), Arc::<AtomicI64>::default(), Arc::<AtomicUsize>::default());
        let (stopping, of_asked, of_done) = (Arc::clone(&stop), Arc::clone(&requested), Arc::clone(&done));
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async move {
                let mut pause = tokio::time::interval(PAUSE);
                pause.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                for url in urls.iter().cycle() {
                    pause.tick().await;
                    if stopping.load(SeqCst) {
                        return;
                    }
                    let revision = slowest.revision();
                    if revision <= of_asked.load(SeqCst) {
                        continue;
                    }
                    // The compaction may succeed even if its response is lost.
                    of_asked.store(revision, SeqCst);
                    let compaction = async {
                        let request = pb::CompactionRequest { revision, physical: false };
                        Client::connect(url).await?.kv.compact(request).await?;
                        Ok::<_, anyhow::Error>(())
                    };
                    if let Ok(Ok(())) = tokio::time::timeout(TIMEOUT, compaction).await {
                        of_done.fetch_add(1, SeqCst);
                    }
                }
            });
        });
        Self { stop, requested, done, thread }
    }

    /// Stops the compactor. Returns the highest requested revision and the number of acknowledged compactions.
    ///
    /// # Errors
    /// Fails if the compactor panicked.
    pub fn stop(self) -> Result<(i64, usize)> {
        self.stop.store(true, SeqCst);
        self.thread.join().ok().context("the compactor panicked")?;
        Ok((self.requested.load(SeqCst), self.done.load(SeqCst)))
    }
}
