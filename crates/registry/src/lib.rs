//! The service registry: instances, their health checks, and the catalog that DNS and the other front ends read.
//!
//! All state is in ordinary keys (`keys`). `change` computes an instance's next state, and `writer` commits it. On each
//! member, `follower` keeps the [`Catalog`] equal to the store. On the leader, `monitor` runs the checks.
//! Authorization is in `conclave-api`.
//!
//! An *endpoint record* is the key from which etcd clients learn an instance's address. A *managed* instance was
//! registered through the registry, which writes that record. A *plain* record was defined by a client directly.
//!
//! Two words differ from their use in Raft. The *follower* is the task that follows the store, on the leader too. A
//! *node* is a machine on which instances run, as in Consul.
//!
//! # Invariants
//!
//! - A managed instance has an endpoint record exactly while it is healthy. Both change in one transaction, so etcd
//!   clients follow health without knowing about the registry. After a change to a node, the leader updates the records of
//!   its instances. If a client deletes a record, the instance's checks count as critical until they pass again. If the
//!   instance has no checks, the leader writes the record again.
//! - A catalog is served only when it is complete. It stays readable without a leader.
//! - The catalog has no absent instance (`absence`), so no front end can send it traffic.
//! - A framework's record (`framework`) is served only where root has named its format, and is never written.
//! - Time without a leader never counts against an instance.
//! - A cluster that does not use the registry has no catalog, and the registry writes nothing to it.

mod absence;
mod alias;
mod catalog;
mod change;
pub mod consul_records;
mod departure;
mod error;
mod essential;
mod exposure;
mod follower;
mod framework;
mod freshness;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod heartbeat;
mod host;
mod keys;
pub mod liveness;
mod members;
mod metrics;
mod model;
mod monitor;
mod outputs;
pub mod probe;
mod record;
mod second_opinion;
mod store;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod transaction;
mod wire;
mod writer;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_node::{handle::Handle, metrics::CheckCounters};
use conclave_storage::types::Revision;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub use absence::AbsentInstances;
pub use alias::Alias;
pub use catalog::{Catalog, Service};
pub use change::{Change, MAX_CHECKS};
pub use error::RegistryError;
pub use essential::propose_essential;
pub use exposure::{Exposure, FORMATS_LEVEL, put_names_format, require_formats_level, txn_names_format};
pub use framework::{RecordFormat, SkipReason};
pub use freshness::{CUT_OFF_AFTER, STALENESS_RESOLUTION};
pub use heartbeat::HEARTBEAT_VIEW_TIMEOUT;
pub use host::Host;
pub use keys::{CHECKS_PREFIX, InstanceKey, NODES, is_reserved, service_of, service_prefix};
pub use members::{MEMBERS_INTERVAL, MEMBERS_SERVICE, Voter};
pub use model::{Absence, Check, CheckKind, ConsulFields, Health, Instance, ProbeSpec, TaggedAddress, UUID_BYTES};
pub use monitor::thresholds::{Streak, Thresholds};
pub use record::checked_record;
pub use second_opinion::{Opinion, PeerClient, Question};
pub use wire::{NODE_MAINTENANCE_CHECK, PROBE_TIMES_MS, TTL_MS, Write, check_service_name, truncated};
pub use writer::{NODES_LEVEL, Transition, system_caller};

/// How long a request waits for the catalog to load or to catch up.
const CATALOG_WAIT: Duration = Duration::from_secs(10);
/// The text of all instances is limited to this many bytes per allowed instance.
const AVERAGE_INSTANCE_BYTES: usize = 2 << 10;
/// The lowest value of that limit, however few instances are allowed.
const MIN_TEXT_LIMIT_BYTES: usize = 1 << 20;

/// A member's registry settings.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Load the catalog at start and keep it, because a front end is enabled.
    pub preload: bool,
    /// The user whose permissions apply to front-end requests without credentials.
    pub anonymous_user: Option<String>,
    pub max_instances: usize,
    pub max_probes: usize,
    /// Maximum blocking queries and xDS streams.
    pub max_watchers: usize,
    pub max_leases: u64,
    /// The addresses that probes may connect to.
    pub targets: Vec<probe::Targets>,
    /// The HTTP methods that probes may use besides GET and HEAD, in upper case.
    pub methods: Vec<String>,
    /// The CAs that probes trust instead of the system's.
    pub trust: Option<Arc<conclave_net::reload::Live<rustls::ClientConfig>>>,
    /// The ports on which this member listens.
    pub own_ports: Vec<u16>,
}

impl Options {
    fn max_text_bytes(&self) -> usize {
        self.max_instances.saturating_mul(AVERAGE_INSTANCE_BYTES).max(MIN_TEXT_LIMIT_BYTES)
    }
}

/// A member's registry, shared by all threads.
pub struct Registry {
    options: Options,
    catalog: Catalog,
    /// Set by each use of the catalog. The follower clears it, and may unload a catalog that stays unused.
    used: AtomicBool,
    /// Notifies the follower that a request is waiting for it.
    demand: Notify,
    watchers: Arc<Semaphore>,
    counters: metrics::Counters,
    /// The texts of heartbeats that are held back, because storing each would wake every watcher of the service.
    deferred_outputs: outputs::DeferredOutputs,
    /// Measures how stale this member's data may be.
    freshness: freshness::Freshness,
    /// Lets the leader ask the other voters to repeat a probe that got no answer.
    opinions: second_opinion::Opinions,
    /// The bytes that this member's registry has written during an alarm, such as NOSPACE. They count against a fixed
    /// allowance. The first write without an alarm resets the count.
    written_during_alarm: AtomicUsize,
}

impl Registry {
    #[must_use]
    pub fn new(options: Options) -> Self {
        let watchers = Arc::new(Semaphore::new(options.max_watchers.min(Semaphore::MAX_PERMITS)));
        Self {
            options,
            watchers,
            catalog: Catalog::default(),
            used: AtomicBool::new(false),
            demand: Notify::new(),
            counters: metrics::Counters::default(),
            deferred_outputs: outputs::DeferredOutputs::default(),
            freshness: freshness::Freshness::default(),
            opinions: second_opinion::Opinions::default(),
            written_during_alarm: AtomicUsize::new(0),
        }
    }

    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Maintains the catalog and, while this member leads, runs the checks. Needs a `LocalSet`, and never completes.
    pub async fn run(self: Arc<Self>, handle: Handle, probes: Arc<CheckCounters>) {
        self.freshness.wait_until_readable(&handle).await;
        let for_front_ends = async {
            if self.options.preload {
                tokio::join!(members::follow(&self.catalog, &handle), self.freshness.measure(&handle));
            }
        };
        tokio::join!(for_front_ends, follower::run(&self, &handle), monitor::run(&self, &handle, &probes));
    }

    /// Returns the catalog, which may be stale.
    ///
    /// # Errors
    /// Fails if the catalog is not loaded yet. The call starts loading it.
    pub fn catalog(&self) -> Result<&Catalog, RegistryError> {
        // Every query passes here, so the shared flag is written only if it changes.
        if !self.used.load(Relaxed) {
            self.used.store(true, Relaxed);
        }
        if self.catalog.is_loaded() {
            return Ok(&self.catalog);
        }
        self.demand.notify_one();
        Err(RegistryError::Loading)
    }

    /// Returns the catalog once it includes `revision`, which this member must have applied.
    ///
    /// # Errors
    /// Fails if that takes too long.
    pub async fn catalog_at(&self, revision: Revision) -> Result<&Catalog, RegistryError> {
        if !self.catalog().is_ok_and(|catalog| catalog.revision() >= revision.0) {
            self.demand.notify_one();
            let reached = tokio::time::timeout(CATALOG_WAIT, self.catalog.reached(revision.0)).await;
            reached.map_err(|_| RegistryError::Loading)?;
        }
        Ok(&self.catalog)
    }

    /// Counts a blocking query or stream until the permit is dropped.
    ///
    /// # Errors
    /// Fails if there are too many.
    pub fn watch_permit(&self) -> Result<OwnedSemaphorePermit, RegistryError> {
        let full = |_| RegistryError::Limit { flag: "--registry-max-watchers", limit: self.options.max_watchers };
        Arc::clone(&self.watchers).try_acquire_owned().map_err(full)
    }
}
