//! Resolves the host names of instances with the system's resolver, for `--dns-resolve-hosts`.

use std::{
    cell::RefCell,
    collections::HashMap,
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_proto::rr::Name;
use tokio::{
    net::lookup_host,
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore},
};

/// The system's resolver does not report the TTL.
const KEEP_FOR: Duration = Duration::from_secs(5);
const MAX_NAMES: usize = 4_096;
const MAX_WAITING_QUERIES: usize = 128;

struct Resolved {
    addresses: Vec<IpAddr>,
    at: Instant,
}

/// A host name that a query waits for.
pub struct Lookup {
    name: String,
    result: Rc<OnceCell<Resolved>>,
    _slot: OwnedSemaphorePermit,
}

impl Lookup {
    pub(crate) async fn finish(self) {
        let resolve = || async {
            let found = lookup_host((self.name.as_str(), 0)).await;
            let mut addresses: Vec<_> = found.into_iter().flatten().map(|address| address.ip()).collect();
            addresses.sort_unstable();
            addresses.dedup();
            Resolved { addresses, at: Instant::now() }
        };
        self.result.get_or_init(resolve).await;
    }
}

pub(crate) struct ExternalHosts {
    names: RefCell<HashMap<Name, Rc<OnceCell<Resolved>>>>,
    waiting: Arc<Semaphore>,
}

impl ExternalHosts {
    pub(crate) fn new() -> Self {
        Self { names: RefCell::default(), waiting: Arc::new(Semaphore::new(MAX_WAITING_QUERIES)) }
    }

    /// Returns a host's addresses, or the lookup that finds them. If too many queries wait, the host has none.
    pub(crate) fn get(&self, name: &Name) -> Result<Vec<IpAddr>, Lookup> {
        let mut names = self.names.borrow_mut();
        if names.len() >= MAX_NAMES {
            names.clear();
        }
        let result = names.entry(name.clone()).or_default();
        match result.get() {
            Some(resolved) if resolved.at.elapsed() < KEEP_FOR => return Ok(resolved.addresses.clone()),
            Some(_) => *result = Rc::default(),
            None => {}
        }

        let Ok(slot) = Arc::clone(&self.waiting).try_acquire_owned() else { return Ok(Vec::new()) };
        // With a final dot, a name would not match in /etc/hosts.
        Err(Lookup { name: name.to_ascii().trim_end_matches('.').to_owned(), result: Rc::clone(result), _slot: slot })
    }
}
