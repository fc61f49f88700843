//! Resolves the host names of instances with the system's resolver, for `--dns-resolve-hosts`.
//!
//! Answers are built without waiting. The first query for a host starts a task that resolves it, and gets a [`Lookup`].
//! The caller waits for that, and builds its answer again, this time from the cache.

use std::{
    cell::RefCell,
    collections::HashMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_proto::rr::Name;
use tokio::{
    net::lookup_host,
    sync::{OwnedSemaphorePermit, Semaphore, watch},
};

/// How long a result is cached. The system's resolver does not report the TTL.
const KEEP_FOR: Duration = Duration::from_secs(5);
const MAX_NAMES: usize = 4_096;
const MAX_WAITING_QUERIES: usize = 128;
/// Each takes a thread.
const MAX_RUNNING_LOOKUPS: usize = 128;

struct Resolved {
    addresses: Vec<IpAddr>,
    at: Instant,
}

/// Holds `None` until the resolving task sends its result. A failure has no addresses.
type Resolution = watch::Receiver<Option<Resolved>>;

/// A host name that a query waits for.
pub struct Lookup {
    resolution: Resolution,
    _slot: OwnedSemaphorePermit,
}

impl Lookup {
    pub(crate) async fn finish(mut self) {
        // This fails only when the thread stops.
        let _ = self.resolution.wait_for(Option::is_some).await;
    }
}

pub(crate) struct ExternalHosts {
    names: RefCell<HashMap<Name, Resolution>>,
    waiting: Arc<Semaphore>,
    resolving: Arc<Semaphore>,
}

impl ExternalHosts {
    pub(crate) fn new() -> Self {
        Self {
            names: RefCell::default(),
            waiting: Arc::new(Semaphore::new(MAX_WAITING_QUERIES)),
            resolving: Arc::new(Semaphore::new(MAX_RUNNING_LOOKUPS)),
        }
    }

    /// Returns a host's addresses. `Err` is no failure, but the running lookup that the caller must wait for. If a
    /// limit on queries or lookups prevents that wait, the result is an empty list.
    pub(crate) fn get(&self, name: &Name) -> Result<Vec<IpAddr>, Lookup> {
        let Some(resolution) = self.resolution(name) else { return Ok(Vec::new()) };
        if let Some(resolved) = &*resolution.borrow() {
            return Ok(resolved.addresses.clone());
        }

        let Ok(slot) = Arc::clone(&self.waiting).try_acquire_owned() else { return Ok(Vec::new()) };
        Err(Lookup { resolution, _slot: slot })
    }

    /// Returns the running or recent resolution of a name, or else starts one. It runs in its own task, so the targets
    /// of an SRV answer resolve concurrently.
    ///
    /// If too many are running, this returns the expired resolution, or `None` if the name has none.
    fn resolution(&self, name: &Name) -> Option<Resolution> {
        let mut names = self.names.borrow_mut();
        let is_recent =
            |known: &Resolution| known.borrow().as_ref().is_none_or(|resolved| resolved.at.elapsed() < KEEP_FOR);
        if let Some(known) = names.get(name).filter(|known| is_recent(known)) {
            return Some(known.clone());
        }
        let Ok(slot) = Arc::clone(&self.resolving).try_acquire_owned() else { return names.get(name).cloned() };

        // With a final dot, a name would not match in /etc/hosts.
        let host = name.to_ascii().trim_end_matches('.').to_owned();
        let (sender, resolution) = watch::channel(None);
        tokio::spawn(async move {
            let found = lookup_host((host, 0)).await;
            let mut addresses: Vec<_> = found.into_iter().flatten().map(|address| address.ip()).collect();
            addresses.sort_unstable();
            addresses.dedup();
            sender.send_replace(Some(Resolved { addresses, at: Instant::now() }));
            drop(slot);
        });

        if names.len() >= MAX_NAMES {
            names.clear();
        }
        names.insert(name.clone(), resolution.clone());
        Some(resolution)
    }
}
