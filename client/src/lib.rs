//! The Rust client of Conclave: keys, sessions, fenced locks, elections, service discovery and other coordination recipes.
//! Most of it also works with etcd.
//!
//! ```no_run
//! # async fn run() -> Result<(), conclave_client::Error> {
//! use conclave_client::{Options, Session, SessionOptions};
//!
//! let client = Options::new(["http://127.0.0.1:2379"]).connect().await?;
//! let session = Session::begin(&client, SessionOptions::default()).await?;
//! let guard = session.mutex("nightly-job").lock().await?;
//! // Send the token with every write to another system, and have that system reject lower tokens than it has seen.
//! println!("fencing token {}", guard.token());
//! guard.release().await?;
//! # Ok(()) }
//! ```
//!
//! | Recipe | Guarantee | Cost |
//! |---|---|---|
//! | [`Session`] | Its keys are deleted soon after its process dies, and do not expire while it reports [`State::Alive`] | A heartbeat every 200 ms |
//! | [`Mutex`], [`RwLock`], [`Semaphore`] | Granted in order of arrival, with rising fencing tokens | One write to acquire, one to release, and a read per second and session while held |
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
//! # Limits of a lock
//! A process can be paused between checking [`Guard::is_protected`] and writing. Only the fencing token protects against that.

pub mod admin;
pub mod balance;
mod barrier;
mod cache;
mod call;
pub mod commit;
mod config;
mod counter;
mod dial;
mod double_barrier;
mod election;
mod endpoint;
mod error;
mod failover;
mod flags;
mod hash;
mod kv;
mod latch;
mod lease;
mod limiter;
mod lock;
mod mutexes;
mod namespace;
mod numbered;
mod options;
mod pem;
pub mod placement;
pub mod queue;
pub mod registry;
mod rejoin;
mod renamed;
mod scheduler;
mod sequence;
mod service;
mod session;
#[doc(hidden)]
pub mod status;
mod stm;
pub mod store;
pub mod topic;
mod transaction;
mod txn;
mod watch;

use std::sync::{
    Arc, Mutex as StdMutex, PoisonError,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::time::Instant;
use tonic::{metadata::AsciiMetadataValue, transport};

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
pub use cache::{Cache, CacheOptions, ChangeListener};
pub use config::{Config, ConfigOptions, Version};
pub use counter::Counter;
pub use dial::TransportOptions;
pub use double_barrier::{DoubleBarrier, Entered};
pub use election::{Election, Leader, Observer};
pub use endpoint::{Address, Encryption, Endpoint};
pub use error::Error;
pub use flags::{Flag, Flags, Ramp};
pub use kv::{Keys, Listing};
pub use latch::Latch;
pub use limiter::{Rate, RateLimiter};
pub use lock::{Guard, Mutex, RwLock, Semaphore};
pub use mutexes::{Guards, Mutexes};
pub use options::Options;
pub use rejoin::{Backoff, LeaderLatch};
pub use renamed::*;
pub use scheduler::{LastRun, Run, Schedule, Scheduler};
pub use sequence::Sequence;
pub use service::{
    BadRecord, Channel, ChannelOptions, Check, DiscoveredInstance, Discovery, Record, Registration, RejectedRecord,
    Repeatable,
};
pub use session::{Heartbeat, Session, SessionOptions, State};
pub use stm::{Isolation, Stm};
pub use transaction::{Delete, Field, Get, Put, Txn, TxnOutcome};
pub use watch::{Changes, Watcher};

use call::Link;

/// A cluster client that uses one member at a time. Clones share connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    namespace: namespace::Namespace,
}

pub(crate) struct Shared {
    options: Options,
    endpoints: Vec<Endpoint>,
    /// The connection to each endpoint, if one is open and logged in.
    channels: Vec<StdMutex<Option<transport::Channel>>>,
    /// The endpoint in use.
    current_index: AtomicUsize,
    token: StdMutex<Option<AsciiMetadataValue>>,
    /// Whether the servers deduplicate writes.
    pub(crate) deduplicates: std::sync::OnceLock<bool>,
    /// Serializes dialing, because all calls reconnect at once when a member fails.
    dialing: tokio::sync::Mutex<()>,
    /// Recipe names, with their namespace, that have passed the check in `store::nesting` and need no other. That
    /// check rejects recipes whose keys would overlap, as those of `jobs` and `jobs/urgent` could.
    checked_names: StdMutex<std::collections::BTreeSet<(store::Layout, String)>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("endpoint", &self.endpoint(self.shared.current_index.load(Relaxed)))
            .finish_non_exhaustive()
    }
}

fn locked<T>(mutex: &StdMutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    fn new(options: Options, endpoints: Vec<Endpoint>) -> Self {
        Self {
            namespace: namespace::Namespace::default(),
            shared: Arc::new(Shared {
                checked_names: StdMutex::default(),
                options,
                channels: endpoints.iter().map(|_| StdMutex::new(None)).collect(),
                endpoints,
                current_index: AtomicUsize::new(0),
                token: StdMutex::new(None),
                deduplicates: std::sync::OnceLock::new(),
                dialing: tokio::sync::Mutex::new(()),
            }),
        }
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(crate) fn endpoint(&self, index: usize) -> &str {
        &self.shared.endpoints[index].text
    }

    pub(crate) fn token(&self) -> Option<AsciiMetadataValue> {
        locked(&self.shared.token).clone()
    }

    pub(crate) fn set_token(&self, token: AsciiMetadataValue) {
        *locked(&self.shared.token) = Some(token);
    }

    /// Makes the next call log in again. Only a new connection logs in, so this drops the connections too.
    pub(crate) fn forget_token(&self) {
        *locked(&self.shared.token) = None;
        self.shared.channels.iter().for_each(|channel| *locked(channel) = None);
    }

    /// Returns the connection in use. If there is none, tries the endpoints until one connects or `until` passes.
    pub(crate) async fn link(&self, until: Instant) -> Result<Link, Error> {
        if let Some(link) = self.current_link() {
            return Ok(link);
        }

        let Ok(_dialing) = tokio::time::timeout_at(until, self.shared.dialing.lock()).await else {
            return Err(Error::Deadline);
        };
        let mut pause = call::FIRST_PAUSE;
        let mut last_error = None;
        loop {
            // Another call may have connected while this one waited.
            if let Some(link) = self.current_link() {
                return Ok(link);
            }
            match tokio::time::timeout_at(until, Box::pin(self.dial_and_log_in())).await {
                Ok(Err(error @ Error::Unreachable { .. })) => last_error = Some(error),
                Ok(dialed) => return dialed,
                Err(_) => return Err(last_error.unwrap_or(Error::Deadline)),
            }
            if tokio::time::timeout_at(until, tokio::time::sleep(pause)).await.is_err() {
                return Err(last_error.unwrap_or(Error::Deadline));
            }
            // With a factor of 1.5, reconnecting lags recovery by at most half the outage.
            pause = (pause * 3 / 2).min(call::MAX_PAUSE);
        }
    }

    fn current_link(&self) -> Option<Link> {
        let index = self.shared.current_index.load(Relaxed);
        locked(&self.shared.channels[index]).clone().map(|channel| Link { channel, index })
    }

    async fn dial_and_log_in(&self) -> Result<Link, Error> {
        let (index, channel) =
            self.options().links.dial_any(&self.shared.endpoints, self.shared.current_index.load(Relaxed)).await?;
        self.shared.current_index.store(index, Relaxed);
        let link = Link { channel, index };

        let why = match store::cancel_on(self.switch_when_unhealthy(&link), self.log_in(&link.channel)).await {
            Some(Ok(())) => {
                *locked(&self.shared.channels[index]) = Some(link.channel.clone());
                return Ok(link);
            }
            Some(Err(Error::Unreachable { why, .. })) => why,
            Some(Err(error)) => return Err(error),
            None => "no response to the login".to_owned(),
        };
        self.rotate_endpoint(index);
        Err(Error::Unreachable { endpoint: self.endpoint(index).to_owned(), why })
    }

    /// Probes the link's member until it is unhealthy and another is healthy, and then switches the client to the
    /// other.
    ///
    /// This may never complete, so race it against a request on `link`.
    pub(crate) async fn switch_when_unhealthy(&self, link: &Link) {
        let next = self.options().links.failover(&self.shared.endpoints, link.index, &link.channel).await;
        *locked(&self.shared.channels[link.index]) = None;
        // If another call has switched already, its choice stands.
        let _ = self.shared.current_index.compare_exchange(link.index, next, Relaxed, Relaxed);
    }

    /// Switches to the next member after a request failed with `status`. Keeps the connection unless it is broken.
    pub(crate) fn switch_member(&self, link: &Link, status: &tonic::Status) {
        if call::is_broken(status) {
            self.disconnect(link);
        } else {
            self.rotate_endpoint(link.index);
        }
    }

    /// Drops the link's connection, and switches to the next member.
    pub(crate) fn disconnect(&self, link: &Link) {
        *locked(&self.shared.channels[link.index]) = None;
        self.rotate_endpoint(link.index);
    }

    /// Advances past endpoint `from` once, even if many calls fail on it concurrently.
    pub(crate) fn rotate_endpoint(&self, from: usize) {
        let next = (from + 1) % self.shared.endpoints.len();
        let _ = self.shared.current_index.compare_exchange(from, next, Relaxed, Relaxed);
    }
}
