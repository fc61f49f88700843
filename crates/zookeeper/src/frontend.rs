//! The state that connections share: per member and per thread.

use std::{
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use conclave_net::reload::Live;
use conclave_node::{
    handle::Handle,
    metrics::{Kind, Text},
};
use conclave_state::memory::{Budget, Pool};

use crate::{
    Close, Options, Users,
    admission::{Admission, Unlimited},
    children::ChildrenCache,
    memory::{MemoryQueue, SharedBodies},
    metrics::{Counters, Metrics},
    watches::Registry,
};

/// Runs a job on another thread, or drops it if too many are waiting. The future completes in both cases.
pub type ReaderPool = Box<dyn Fn(Box<dyn FnOnce() + Send>) -> Pin<Box<dyn Future<Output = ()>>> + Send + Sync>;

/// The parts of the server that the front end uses.
pub struct Services {
    pub memory: Budget,
    /// Without a pool, scans run on the connection's thread.
    pub readers: Option<ReaderPool>,
    pub users: Live<Users>,
    pub admission: Box<dyn Admission>,
    /// The Unix time at which the connections' clock reads zero.
    pub started_unix_ms: u64,
}

impl Default for Services {
    fn default() -> Self {
        Self {
            memory: Budget::unlimited(),
            readers: None,
            users: Live::fixed(Users::default()),
            admission: Box::new(Unlimited),
            started_unix_ms: 0,
        }
    }
}

/// A member's ZooKeeper front end.
pub struct Frontend {
    pub(crate) options: Options,
    pub(crate) services: Services,
    /// The connections, their watches and the current tree.
    pub(crate) registry: Arc<Registry>,
    pub(crate) metrics: Metrics,
    pub(crate) request_memory: MemoryQueue,
    /// The large replies that are being sent.
    pub(crate) bodies: SharedBodies,
    available: AtomicBool,
}

impl Frontend {
    /// Creates the front end and subscribes it to the member's changes. Call it once per member.
    #[must_use]
    pub fn new(handle: &Handle, options: Options, services: Services) -> Arc<Self> {
        let registry = Registry::new(handle.zk_tree(), services.memory.clone(), options.max_watches_per_connection);
        handle.zk_subscribe(registry.clone());
        // Read the tree again, because apply may have changed it before the subscription began.
        registry.catch_up(handle.zk_tree());
        Arc::new(Self {
            request_memory: MemoryQueue::new(services.memory.clone(), Pool::Requests),
            bodies: SharedBodies::new(services.memory.clone()),
            options,
            services,
            registry,
            metrics: Metrics::default(),
            available: AtomicBool::new(true),
        })
    }

    /// While the front end is unavailable, it disconnects its clients so that they try another member.
    pub fn set_available(&self, available: bool) {
        self.available.store(available, Relaxed);
        if !available {
            self.registry.close_all(Close::Unavailable);
        }
    }

    /// Adds the front end's metrics to a scrape.
    pub fn write_metrics(&self, text: &mut Text) {
        self.metrics.write(text, self.registry.counts());
        let help = "Large ZooKeeper requests and replies that wait for client memory.";
        let waiting = self.request_memory.waiting() + self.bodies.memory.waiting();
        text.single("conclave_zookeeper_memory_waiters", Kind::Gauge, help, waiting);
    }
}

/// The front end as the connections of one thread use it.
pub struct Worker {
    pub(crate) frontend: Arc<Frontend>,
    pub(crate) handle: Handle,
    pub(crate) counters: Arc<Counters>,
    pub(crate) children: Arc<ChildrenCache>,
}

impl Worker {
    /// `handle` must belong to the calling thread's runtime.
    #[must_use]
    pub fn new(frontend: Arc<Frontend>, handle: Handle) -> Rc<Self> {
        Rc::new(Self { counters: frontend.metrics.add_thread(), frontend, handle, children: Arc::default() })
    }

    pub(crate) fn options(&self) -> &Options {
        &self.frontend.options
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.frontend.available.load(Relaxed)
            && self.handle.readiness().is_open()
            && self.handle.status().serves_clients()
    }

    /// Returns whether a handshake would have to wait for this member to receive or apply old writes.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.handle.readiness().get().is_catching_up
    }

    /// Returns whether clients need verified credentials.
    pub(crate) fn requires_credentials(&self) -> bool {
        let options = self.options();
        !options.required_schemes.is_empty()
            || (!options.allow_anonymous && self.handle.published().load().is_auth_enabled)
    }
}
