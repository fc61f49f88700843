//! Limits the probes in flight, so that targets that do not respond cannot hold up the checks of other services.
//!
//! There is one pool of slots for fast targets and one for slow ones. In each pool, the waiting services take turns.
//!
//! A *slot* is the permission to run one probe. The leader has one [`Pools`], and one [`Slots`] for each service.

use std::{rc::Rc, time::Duration};

use tokio::{
    sync::{Mutex, Semaphore, SemaphorePermit},
    time::timeout,
};

pub(crate) const POOL_SLOTS: usize = 256;
/// The most slots of a pool that one service may hold.
pub(crate) const SERVICE_SLOTS: usize = 192;
/// The longest time for which a probe holds a slot of the fast pool.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// The slots of all services.
pub(crate) struct Pools {
    fast: Rc<Semaphore>,
    slow: Rc<Semaphore>,
}

impl Default for Pools {
    fn default() -> Self {
        Self { fast: Rc::new(Semaphore::new(POOL_SLOTS)), slow: Rc::new(Semaphore::new(POOL_SLOTS)) }
    }
}

/// One service's use of one pool.
struct Share {
    pool: Rc<Semaphore>,
    /// Limits the service to [`SERVICE_SLOTS`] of the pool.
    own: Semaphore,
    /// Held while waiting for the pool, so that a service has only one place in its queue.
    turn: Mutex<()>,
}

impl Share {
    fn new(pool: &Rc<Semaphore>) -> Self {
        Self { pool: Rc::clone(pool), own: Semaphore::new(SERVICE_SLOTS), turn: Mutex::new(()) }
    }

    /// Waits for a slot, which consists of one permit of `own` and one of `pool`.
    async fn acquire(&self) -> [SemaphorePermit<'_>; 2] {
        let _turn = self.turn.lock().await;
        let own = self.own.acquire().await.expect("the semaphore is never closed");
        [own, self.pool.acquire().await.expect("the semaphore is never closed")]
    }

    fn try_acquire(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        Some([self.own.try_acquire().ok()?, self.pool.try_acquire().ok()?])
    }
}

/// One service's use of both pools.
pub(crate) struct Slots {
    fast: Share,
    slow: Share,
}

impl Slots {
    pub(crate) fn new(pools: &Pools) -> Self {
        Self { fast: Share::new(&pools.fast), slow: Share::new(&pools.slow) }
    }

    /// Runs a probe in a slot. `is_slow` tells whether the check's last probe was slow, and is updated.
    ///
    /// A probe that turns out to be slow moves to the slow pool. If that is full, it stops and waits there to start again.
    pub(crate) async fn run<F: Future>(&self, is_slow: &mut bool, probe: impl Fn() -> F) -> F::Output {
        loop {
            let share = if *is_slow { &self.slow } else { &self.fast };
            let slot = share.acquire().await;
            // Unboxed, the probe's future would enlarge every check's task, although most checks are between probes.
            let mut running = Box::pin(probe());
            if let Ok(outcome) = timeout(SLOW_AFTER, &mut running).await {
                *is_slow = false;
                return outcome;
            }

            // The probe is slow. It may keep its slot only if that is from the slow pool.
            if *is_slow {
                return running.await;
            }
            *is_slow = true;
            drop(slot);
            if let Some(_slot) = self.slow.try_acquire() {
                return running.await;
            }
        }
    }
}
