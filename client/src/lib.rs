//! What services use of Conclave: sessions that end when their holder does, locks that fence, elections,
//! configuration, and what else services agree upon.
//!
//! ```no_run
//! # async fn run() -> Result<(), conclave_client::Error> {
//! use conclave_client::{Options, Session, SessionOptions};
//!
//! let client = Options::new(["http://127.0.0.1:2379"]).connect().await?;
//! let session = Session::begin(&client, SessionOptions::default()).await?;
//! let guard = session.mutex("jobs/nightly").lock().await?;
//! // Send the token with whatever is written elsewhere: a resource that refuses a lower one than it has seen is safe from a holder
//! // that was asleep when its lock went on to somebody else.
//! println!("fencing token {}", guard.token());
//! guard.release().await?;
//! # Ok(()) }
//! ```
//!
//! | recipe | guarantees | costs | ends |
//! |---|---|---|---|
//! | [`Session`] | what hangs on it is gone soon after its holder, and never before the holder was told | a beat each 200 ms, answered by one member | [`Session::ended`] |
//! | [`Mutex`], [`RwLock`], [`Semaphore`] | one holder (or as many as there may be), in the order in which they came; tokens that only rise | one write to take, one to give back; a hand-over wakes one waiter | [`Guard::unprotected`] |
//! | [`Election`] | as a mutex, and everybody can read who leads | the same | [`Guard::unprotected`] |
//! | [`Mutexes`] | several mutexes, all or none, without a deadlock | as each of them | [`Guards::unprotected`] |
//! | [`Barrier`], [`Latch`] | nobody goes on before it is open, or before all parts are done | one write to open it, or for each part | never: it stays open |
//! | [`DoubleBarrier`] | a number of members begin a round together, and end it together | two writes for each member | when all have left or died |
//! | [`Counter`] | each addition is done once, and its total is exact | one write, however many add at once | never |
//! | [`Sequence`] | numbers that rise, each told once; without gaps if need be | one write | never |
//! | [`Config`] | a value that was checked, in memory; a write replaces only what its writer has seen | one watch | [`Config::changed`] |
//!
//! Work is handed out by a [`queue`] or a [`topic`], data by [`placement`]. [`Stm`] changes several keys as one step, [`commit`] several
//! databases. [`Scheduler`], [`RateLimiter`] and [`Flags`] are one cron, one rate and one set of features for all instances.
//!
//! [`Client::put_numbered`] makes keys that sort in the order in which they were made, [`Client::register_checked`] has the cluster ask an
//! instance that cannot say itself that it lives, and [`Options::trace`] makes calls part of the caller's traces.
//!
//! *Retries.* A read is asked again at the next member. A write is sent again under the same idempotency key, by which Conclave knows
//! it; etcd does not, and there a write whose answer was lost comes back as [`Error::Unknown`].
//!
//! *What a lock cannot do.* A process may be stopped between looking at its lock and writing. [`Guard::is_protected`] is true only while
//! nobody else can have the lock, by this machine's clock; for what is written after that look there is the fencing token.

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
mod flags;
mod hash;
mod kv;
mod latch;
mod limiter;
mod line;
mod lock;
mod mutexes;
mod numbered;
mod options;
pub mod placement;
pub mod queue;
mod scheduler;
mod sequence;
mod service;
mod session;
mod stm;
pub mod store;
pub mod topic;
mod txn;
mod watch;

use std::sync::{
    Arc, Mutex as Sync, PoisonError,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::time::Instant;
use tonic::{metadata::AsciiMetadataValue, transport};

pub use barrier::Barrier;
pub use cache::{Cache, CacheOptions, News};
pub use config::{Config, ConfigOptions, Version};
pub use counter::Counter;
pub use dial::Links;
pub use double_barrier::{DoubleBarrier, Entered};
pub use election::{Election, Leader, Observer};
pub use endpoint::{Encryption, Endpoint, Place};
pub use error::Error;
pub use flags::{Flag, Flags, Ramp};
pub use kv::{Keys, Listing};
pub use latch::Latch;
pub use limiter::{Rate, RateLimiter};
pub use lock::{Guard, Mutex, RwLock, Semaphore};
pub use mutexes::{Guards, Mutexes};
pub use options::Options;
pub use scheduler::{Run, Schedule, Scheduler};
pub use sequence::Sequence;
pub use service::{
    BadRecord, Channel, ChannelOptions, Check, Discovery, Found, Record, Registration, Rejected, Repeatable,
};
pub use session::{Pulse, Session, SessionOptions, State};
pub use stm::{Isolation, Stm};
pub use watch::{Changes, Watcher};

use call::Link;

/// A cluster, reached by one member at a time. Clones share connections.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    options: Options,
    endpoints: Vec<Endpoint>,
    channels: Vec<Sync<Option<transport::Channel>>>,
    /// The endpoint in use.
    at: AtomicUsize,
    token: Sync<Option<AsciiMetadataValue>>,
    /// Whether the servers remember writes.
    pub(crate) remembers: std::sync::OnceLock<bool>,
    /// One connection is made at a time: when a member goes, all calls want another at once.
    dialing: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("endpoint", &self.endpoint(self.shared.at.load(Relaxed))).finish_non_exhaustive()
    }
}

fn locked<T>(mutex: &Sync<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Client {
    fn new(options: Options, endpoints: Vec<Endpoint>) -> Self {
        Self {
            shared: Arc::new(Shared {
                options,
                channels: endpoints.iter().map(|_| Sync::new(None)).collect(),
                endpoints,
                at: AtomicUsize::new(0),
                token: Sync::new(None),
                remembers: std::sync::OnceLock::new(),
                dialing: tokio::sync::Mutex::new(()),
            }),
        }
    }

    pub(crate) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(crate) fn endpoint(&self, at: usize) -> &str {
        &self.shared.endpoints[at].text
    }

    pub(crate) fn token(&self) -> Option<AsciiMetadataValue> {
        locked(&self.shared.token).clone()
    }

    pub(crate) fn set_token(&self, token: AsciiMetadataValue) {
        *locked(&self.shared.token) = Some(token);
    }

    /// The next call logs in again.
    pub(crate) fn forget_token(&self) {
        *locked(&self.shared.token) = None;
        let at = self.shared.at.load(Relaxed);
        *locked(&self.shared.channels[at]) = None;
    }

    /// The connection in use, or one that is made now: endpoints are tried in order until the time is over.
    pub(crate) async fn link(&self, until: Instant) -> Result<Link, Error> {
        if let Some(link) = self.current() {
            return Ok(link);
        }
        let Ok(_dialing) = tokio::time::timeout_at(until, self.shared.dialing.lock()).await else {
            return Err(Error::Deadline);
        };
        let mut pause = call::FIRST_PAUSE;
        loop {
            let mut last = None;
            for _ in 0..self.shared.endpoints.len() {
                if let Some(link) = self.current() {
                    return Ok(link);
                }
                let at = self.shared.at.load(Relaxed);
                let dialed = tokio::time::timeout_at(until, self.dial(at)).await.unwrap_or(Err(Error::Deadline));
                match dialed {
                    Ok(channel) => {
                        *locked(&self.shared.channels[at]) = Some(channel.clone());
                        return Ok(Link { channel, at });
                    }
                    Err(Error::Unreachable { why, .. }) => {
                        last = Some(Error::Unreachable { endpoint: self.endpoint(at).to_owned(), why });
                    }
                    Err(error) => return Err(error),
                }
                self.move_on(at);
            }
            if tokio::time::timeout_at(until, tokio::time::sleep(pause)).await.is_err() {
                return Err(last.unwrap_or(Error::Deadline));
            }
            // So much later than the link is back it is noticed: half of the time that it was gone.
            pause = (pause * 3 / 2).min(call::LONGEST_PAUSE);
        }
    }

    fn current(&self) -> Option<Link> {
        let at = self.shared.at.load(Relaxed);
        locked(&self.shared.channels[at]).clone().map(|channel| Link { channel, at })
    }

    async fn dial(&self, at: usize) -> Result<transport::Channel, Error> {
        let dialed = self.options().links.dial(&self.shared.endpoints[at]).await;
        let channel = dialed.map_err(|why| Error::Unreachable { endpoint: String::new(), why })?;
        self.log_in(&channel).await?;
        Ok(channel)
    }

    /// The next call goes to another member; if `broken`, this connection is used no more.
    pub(crate) fn leave(&self, link: &Link, broken: bool) {
        if broken {
            *locked(&self.shared.channels[link.at]) = None;
        }
        self.move_on(link.at);
    }

    /// Of many calls that want away from the same member one moves all.
    fn move_on(&self, from: usize) {
        let next = (from + 1) % self.shared.endpoints.len();
        let _ = self.shared.at.compare_exchange(from, next, Relaxed, Relaxed);
    }
}
