//! The Rust client of Conclave: keys, sessions, fenced locks, elections, service discovery and other coordination recipes.
//! Most of it also works with etcd.
//!
//! ```no_run
//! # async fn run() -> Result<(), conclave_client::Error> {
//! use conclave_client::Options;
//!
//! let client = Options::new(["http://127.0.0.1:2379"]).connect().await?;
//! // Runs in one process at a time, and is cancelled before another takes over.
//! client.lead("scheduler", "host-7", |leader| async move {
//!     // Send the token with every write to another system, and have that system reject lower tokens than it has seen.
//!     println!("fencing token {}", leader.guard().token());
//!     leader.guard().put("schedule", "hourly").await
//! }).await?;
//! # Ok(()) }
//! ```
//!
//! | Recipe | Guarantee | Cost |
//! |---|---|---|
//! | [`Session`] | Its keys are deleted soon after its process dies, and do not expire while it reports [`State::Alive`] | A heartbeat about every 400 ms |
//! | [`Mutex`], [`RwLock`], [`Semaphore`] | Granted in order of arrival, with rising fencing tokens | One write to acquire and one to release. On etcd, also a read per second and session while held |
//! | [`Election`], [`LeaderLatch`] | A mutex whose holder every client can observe | The same |
//! | [`Mutexes`] | Several mutexes, all or none, without deadlock | The same for each |
//! | [`Barrier`], [`Latch`] | Waiters continue once it is open, or all parts are done | One write to open, or one per part |
//! | [`DoubleBarrier`] | A group starts and ends a round together | Two writes per member |
//! | [`Counter`] | Each addition counts exactly once | One write |
//! | [`Sequence`] | Unique rising numbers, optionally without gaps | One write |
//! | [`Config`] | A validated value in memory, updated by compare-and-swap | One watch |
//!
//! A [`queue`] or a [`topic`] distributes work, and [`placement`] distributes data. [`Txn`] and [`Stm`] change several keys atomically, and
//! [`commit`] several databases. [`Scheduler`], [`RateLimiter`] and [`Flags`] share a cron schedule, a rate limit and feature flags.
//! [`Registration`], [`Client::register_checked`] and [`Discovery`] publish and find service instances.
//! [`Client::namespace`] confines a client to a key prefix, and [`admin`] manages members, users and storage.
//!
//! # Retries
//! A read is retried at another member. A write is retried with an idempotency key, so Conclave applies it once. etcd has no such keys: there,
//! a write whose response is lost fails with [`Error::Unknown`]. [`Client::with_session`] restarts work whose session was lost.
//!
//! # Runtime
//! Calls need a tokio runtime with timers. Connections and heartbeats run on one background thread per process, so work that
//! blocks or hangs keeps its locks.
//!
//! # Limits of a lock
//! A process can be paused between checking [`Guard::is_protected`] and writing. Only the fencing token protects against that.

#![warn(missing_debug_implementations)]

#[macro_use]
mod debug;

pub mod admin;
mod background;
pub mod balance;
mod barrier;
mod cache;
mod call;
#[doc(hidden)]
pub mod clock;
mod codec;
pub mod commit;
mod config;
mod counter;
mod dial;
mod double_barrier;
mod election;
mod endpoint;
mod error;
#[doc(hidden)]
pub mod failover;
mod flags;
mod handover;
mod hash;
mod kv;
mod latch;
mod lead;
mod lease;
mod limiter;
mod lock;
mod login;
mod mutexes;
mod namespace;
mod numbered;
mod options;
mod pem;
pub mod placement;
pub mod queue;
pub mod registry;
mod rejoin;
#[doc(hidden)]
pub mod rereading;
mod router;
mod scheduler;
mod sequence;
mod service;
mod session;
#[doc(hidden)]
pub mod status;
mod stm;
pub mod store;
mod token_file;
pub mod topic;
mod transaction;
mod txn;
mod watch;

use std::sync::{Arc, Mutex as StdMutex, PoisonError};

// Every foreign type in a public signature, so that this crate is the only dependency that a program needs.
pub use bytes::{self, Bytes};
pub use conclave_proto::{
    self as proto,
    etcdserverpb::{
        Compare, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, range_request::SortTarget,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};
pub use http;
#[cfg(feature = "sqlite")]
pub use rusqlite;
pub use rustls::{self, ClientConfig};
pub use serde_json;
pub use tonic::{self, Code};

pub use barrier::Barrier;
pub use cache::{Cache, CacheOptions, CacheUpdate, ChangeListener};
pub use config::{Config, ConfigOptions, Version};
pub use counter::Counter;
pub use dial::TransportOptions;
pub use double_barrier::{DoubleBarrier, Entered};
pub use election::{Election, Leader, Observer};
pub use endpoint::{Address, Encryption, Endpoint};
pub use error::Error;
pub use flags::{Flag, Flags, Ramp};
pub use handover::{Candidate, Handover, Successor};
pub use kv::{Keys, Listing, copied};
pub use latch::Latch;
pub use lead::LeaderLatch;
pub use limiter::{Rate, RateLimiter};
pub use lock::{Guard, Mutex, RwLock, Semaphore};
pub use login::passwords_in;
pub use mutexes::{Guards, Mutexes};
pub use options::Options;
pub use rejoin::Backoff;
pub use scheduler::{LastRun, Run, Schedule, Scheduler};
pub use sequence::Sequence;
pub use service::{
    BadRecord, Channel, ChannelOptions, Check, DiscoveredInstance, Discovery, Record, Registration, RejectedRecord,
    Repeatable, ServiceChanges, ServiceWatcher,
};
pub use session::{Heartbeat, Session, SessionOptions, State};
pub use stm::{Isolation, Stm};
pub use token_file::read_token_file;
pub use transaction::{Delete, Field, Get, Put, Txn, TxnOutcome};
pub use watch::{Changes, Watcher};

/// A cluster client that uses one member at a time. Clones share connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    namespace: namespace::Namespace,
}

pub(crate) struct Shared {
    options: Options,
    route: Arc<failover::Route>,
    current: StdMutex<router::Current>,
    /// `None` until the first login.
    login: StdMutex<Option<login::Login>>,
    /// Whether the servers deduplicate writes.
    pub(crate) deduplicates: std::sync::OnceLock<bool>,
    dialing: StdMutex<router::Dialing>,
    turns: session::Turns,
    background: tokio::runtime::Handle,
    /// Recipe names, with their namespace, that have passed the check in `store::nesting` and need no other. That
    /// check rejects recipes whose keys would overlap, as those of `jobs` and `jobs/urgent` could.
    checked_names: StdMutex<std::collections::BTreeSet<(store::Layout, String)>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoint", &self.endpoint(locked(&self.shared.current).index))
            .finish_non_exhaustive()
    }
}

fn locked<T>(mutex: &StdMutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    fn new(options: Options, endpoints: Vec<Endpoint>, background: tokio::runtime::Handle) -> Self {
        Self {
            namespace: namespace::Namespace::default(),
            shared: Arc::new(Shared {
                checked_names: StdMutex::default(),
                route: failover::Route::new(&options.links, &endpoints),
                options,
                current: StdMutex::default(),
                login: StdMutex::default(),
                deduplicates: std::sync::OnceLock::new(),
                dialing: StdMutex::default(),
                turns: session::Turns::new(),
                background,
            }),
        }
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(crate) fn endpoint(&self, index: usize) -> &str {
        &self.shared.route.endpoints[index].text
    }
}
