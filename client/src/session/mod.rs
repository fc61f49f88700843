//! Sessions: what hangs on one is gone soon after its holder, and its holder knows for how long nobody else can have it.

mod audit;
mod keep;
mod places;
mod pulse;
mod stream;

use std::{
    future::pending,
    sync::{Arc, Mutex as Sync},
    time::Duration,
};

pub(crate) use places::{Left, Places};
pub use pulse::{Heartbeat, State};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::{Client, Election, Error, Mutex, RwLock, Semaphore, locked};

/// How soon a session ends that is not heard of.
#[derive(Clone, Copy, Debug)]
pub struct SessionOptions {
    /// When nothing is heard of its holder: the machine is gone, the link is cut. 1 s to 24 h.
    pub ttl: Duration,
    /// When its holder's connection was closed: the process is gone. 100 ms to `ttl`. So long is also the most that the holder may
    /// rely on without hearing of the cluster.
    pub grace: Duration,
    /// What others wait longer than the holder was told, so that what it sent before has arrived; for resources that cannot look at a
    /// fencing token.
    pub delay: Duration,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self { ttl: Duration::from_secs(5), grace: Duration::from_millis(600), delay: Duration::ZERO }
    }
}

/// A session, alive until the last clone of it is dropped or closed.
///
/// A task beats for it over a stream to one member. When that breaks it opens another, at the next member; the cluster
/// gives it [`SessionOptions::grace`] for that. Where the cluster is not heard of at all it lives for
/// [`SessionOptions::ttl`].
#[derive(Clone)]
pub struct Session {
    inner: Arc<Inner>,
}

struct Inner {
    client: Client,
    id: i64,
    /// The server has no sessions: it is a lease.
    is_plain: bool,
    life: Arc<Life>,
    closing: Arc<Notify>,
    places: Sync<Places>,
    /// Dropped with the last clone: then the session is closed.
    _held: tokio::sync::oneshot::Sender<()>,
}

/// What its task knows of a session.
struct Life {
    began: Instant,
    pulse: Sync<Heartbeat>,
    /// Rises with each promise, and when it is over.
    news: watch::Sender<()>,
}

impl Life {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn pulse<T>(&self, look: impl FnOnce(&mut Heartbeat, u64) -> T) -> T {
        look(&mut locked(&self.pulse), self.now_ms())
    }

    fn state(&self) -> State {
        self.pulse(|pulse, now_ms| pulse.state(now_ms))
    }
}

impl Session {
    /// Begins a session. Against a plain etcd it is a lease that is kept alive: then `grace` and `delay` have no effect, and `ttl` is
    /// rounded up to a second, 2 s at least.
    ///
    /// # Errors
    /// [`Error::Refused`] if a time is out of its range; what any call may come to.
    pub async fn begin(client: &Client, options: SessionOptions) -> Result<Self, Error> {
        let life = Arc::new(Life { began: Instant::now(), pulse: Sync::default(), news: watch::Sender::new(()) });
        let (held, dropped) = tokio::sync::oneshot::channel();
        let closing = Arc::<Notify>::default();
        let (id, is_plain) = keep::begin(client, options, Arc::clone(&life), Arc::clone(&closing), dropped).await?;
        let (client, places) = (client.clone(), Sync::default());
        let inner = Arc::new(Inner { client, id, is_plain, life, closing, places, _held: held });
        tokio::spawn(audit::run(inner.client.clone(), Arc::downgrade(&inner)));
        Ok(Self { inner })
    }

    /// Ends it for all of its clones, and comes back when what hung on it is gone.
    pub async fn close(self) {
        self.inner.closing.notify_one();
        self.ended().await;
    }

    /// That of its lease: whatever is put with it goes when the session ends.
    #[must_use]
    pub fn id(&self) -> i64 {
        self.inner.id
    }

    /// Whether others may have what hangs on it, by the clock of this moment: true also right after the process was asleep.
    #[must_use]
    pub fn state(&self) -> State {
        self.inner.life.state()
    }

    /// Comes back when it is over.
    pub async fn ended(&self) {
        let mut news = self.inner.life.news.subscribe();
        while self.state() != State::Lost {
            if news.changed().await.is_err() {
                return;
            }
        }
    }

    /// Comes back as soon as others may have what hangs on it: the session is in jeopardy, or over.
    pub async fn unprotected(&self) {
        self.unprotected_within(Duration::ZERO).await;
    }

    /// Comes back as soon as others may have what hangs on it in so short a time, unless the cluster is heard of before: for work that
    /// needs a while to stop. More than a third of `grace` is short also when all is well.
    pub async fn unprotected_within(&self, notice: Duration) {
        let life = &self.inner.life;
        let notice_ms = u64::try_from(notice.as_millis()).unwrap_or(u64::MAX);
        while life.pulse(|pulse, now_ms| pulse.state(now_ms.saturating_add(notice_ms))) == State::Alive {
            let safe_until_ms = life.pulse(|pulse, _| pulse.safe_until_ms());
            let until = life.began + Duration::from_millis(safe_until_ms.saturating_sub(notice_ms));
            let mut news = life.news.subscribe();
            tokio::select! {
                () = tokio::time::sleep_until(until) => {}
                ended = news.changed() => if ended.is_err() { return pending().await },
            }
        }
    }

    /// A lock that one may hold at a time.
    #[must_use]
    pub fn mutex(&self, name: impl Into<String>) -> Mutex {
        Mutex::new(self, name.into())
    }

    /// A lock that either one writer or many readers may hold.
    #[must_use]
    pub fn rw_lock(&self, name: impl Into<String>) -> RwLock {
        RwLock::new(self, name.into())
    }

    /// A lock that as many as `permits` may hold at a time. All who use it must say the same number.
    #[must_use]
    pub fn semaphore(&self, name: impl Into<String>, permits: u32) -> Semaphore {
        Semaphore::new(self, name.into(), permits)
    }

    #[must_use]
    pub fn election(&self, name: impl Into<String>) -> Election {
        Election::new(self, name.into())
    }

    pub(crate) fn places(&self) -> std::sync::MutexGuard<'_, Places> {
        locked(&self.inner.places)
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.inner.is_plain
    }

    pub(crate) fn client(&self) -> &Client {
        &self.inner.client
    }
}
