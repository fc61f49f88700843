//! The one memory budget for everything that a member holds on behalf of its clients.
//!
//! Code that buffers a request, a response or watch events first takes a [`Charge`] from the [`Budget`]. The charge travels with
//! the bytes and is released when they are dropped, in whichever layer that happens. A [`Backlog`] counts the charged bytes that
//! wait for one connection, so that a stalled connection can be closed when others need the memory.
//!
//! # Invariants
//!
//! - Each kind of traffic has its own [`Pool`], limited to at most half of the budget, so that it cannot stop the
//!   others.
//! - The last eighth of each limit is a reserve for small charges: those of at most 1/32 of their pool's limit.
//! - An empty pool admits one charge of any size, so a low limit cannot make a stored value unreadable.
//! - [`Budget::force`] and [`Charge::set`] may exceed any limit, because they count memory that is already in use.
//!
//! This module only counts. Waiting, streaming and closing connections are in `api`.

mod backlog;
mod system;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

pub use backlog::{Backlog, Pending};
pub use system::default_budget;

/// Buffers up to this size are not charged, which keeps the budget's lock off the path of ordinary puts and gets.
pub const UNCHARGED_BYTES: usize = 4 << 10;
/// A limit divided by this is its reserve for small charges.
const RESERVE_DIVISOR: usize = 8;
/// A charge is small if it is at most its pool's limit divided by this.
const SMALL_CHARGE_DIVISOR: usize = 32;
const POOL_COUNT: usize = 3;

/// The purpose of a memory charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    Requests,
    Replies,
    Watches,
}

/// A charge did not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted {
    /// The flag that sets the limit, and its value.
    pub flag: &'static str,
    pub limit: usize,
    /// The size that the charge would have had. [`Budget::too_large`] does not know it, and gives a lower bound.
    pub requested: usize,
    /// It would not fit on an idle member either.
    pub permanent: bool,
}

/// The limits and current use. Clones share them.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    total: usize,
    /// Indexed by [`Pool`].
    pool_limits: [usize; POOL_COUNT],
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    pools: [usize; POOL_COUNT],
    shortages: u64,
}

impl Budget {
    /// A budget of `total` bytes, with further limits for requests and for replies. Watches have only the limit that
    /// applies to every pool: half of `total`.
    #[must_use]
    pub fn new(total: usize, requests: usize, replies: usize) -> Self {
        let pool_limits = [requests, replies, total].map(|limit| limit.min(total / 2));
        Self(Arc::new(Shared { total, pool_limits, usage: Mutex::default() }))
    }

    #[must_use]
    pub fn unlimited() -> Self {
        Self::new(usize::MAX, usize::MAX, usize::MAX)
    }

    #[must_use]
    #[inline]
    pub fn total(&self) -> usize {
        self.0.total
    }

    /// The size to which one charge can grow on an idle member.
    #[must_use]
    #[inline]
    pub fn largest(&self, pool: Pool) -> usize {
        without_reserve(self.0.pool_limits[pool as usize])
    }

    /// Bytes charged to all pools.
    #[must_use]
    #[inline]
    pub fn used(&self) -> usize {
        self.usage().pools.iter().sum()
    }

    /// Bytes charged to one pool.
    #[must_use]
    pub fn used_in(&self, pool: Pool) -> usize {
        self.usage().pools[pool as usize]
    }

    /// How often a charge did not fit because of other charges.
    #[must_use]
    #[inline]
    pub fn shortages(&self) -> u64 {
        self.usage().shortages
    }

    /// A charge of no bytes yet.
    #[must_use]
    #[inline]
    pub fn empty(&self, pool: Pool) -> Charge {
        Charge { budget: self.clone(), pool, bytes: 0 }
    }

    /// Takes `bytes` from the budget if they fit.
    pub fn charge(&self, pool: Pool, bytes: usize) -> Result<Charge, Exhausted> {
        let mut charge = self.empty(pool);
        charge.grow_to(bytes)?;
        Ok(charge)
    }

    /// Takes `bytes` even if they do not fit. That counts as a shortage, which closes stalled connections.
    #[must_use]
    pub fn force(&self, pool: Pool, bytes: usize) -> Charge {
        let mut charge = self.empty(pool);
        charge.set(bytes);
        charge
    }

    /// Checks that `bytes` would fit without the reserve for small charges. A failure counts as a shortage.
    #[inline]
    pub fn check(&self, pool: Pool, bytes: usize) -> Result<(), Exhausted> {
        self.admit(&mut self.usage(), pool, /* current */ 0, bytes, /* may_use_reserve */ false)
    }

    /// Checks that a charge may grow from `current` bytes, which `usage` includes, to `requested`. Counts a shortage if
    /// other charges prevent it.
    ///
    /// The charge must either be alone in its pool, or fit both the pool's limit and the total.
    fn admit(
        &self,
        usage: &mut Usage,
        pool: Pool,
        current: usize,
        requested: usize,
        may_use_reserve: bool,
    ) -> Result<(), Exhausted> {
        let limit = self.0.pool_limits[pool as usize];
        let used = usage.pools[pool as usize];
        let fits = |used: usize, limit| {
            let usable = if may_use_reserve { limit } else { without_reserve(limit) };
            (used - current).saturating_add(requested) <= usable
        };
        // An empty pool admits a new charge of any size. A request that is the pool's only charge may also keep
        // growing, because the request size limit bounds it.
        let is_alone = used == 0 || (pool == Pool::Requests && used == current);
        if is_alone || (fits(used, limit) && fits(usage.pools.iter().sum(), self.0.total)) {
            return Ok(());
        }

        // A new charge of any size succeeds once its pool is empty, so only growth can fail permanently.
        let permanent = current > 0 && requested > self.largest(pool);
        if !permanent {
            usage.shortages += 1;
        }
        let (flag, limit) = if fits(used, limit) { self.total_flag() } else { self.flag(pool) };
        Err(Exhausted { flag, limit, requested, permanent })
    }

    /// The error for something that needs more than [`Budget::largest`].
    #[must_use]
    pub fn too_large(&self, pool: Pool) -> Exhausted {
        let (flag, limit) = self.flag(pool);
        Exhausted { flag, limit, requested: self.largest(pool), permanent: true }
    }

    /// Returns the command-line flag that limits the pool, and its value.
    fn flag(&self, pool: Pool) -> (&'static str, usize) {
        match (pool, self.0.pool_limits[pool as usize]) {
            (Pool::Requests, limit) if limit < self.0.total / 2 => ("--max-incomplete-bytes", limit),
            (Pool::Replies, limit) if limit < self.0.total / 2 => ("--max-reply-bytes", limit),
            _ => self.total_flag(),
        }
    }

    fn total_flag(&self) -> (&'static str, usize) {
        ("--max-client-memory-bytes", self.0.total)
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn without_reserve(limit: usize) -> usize {
    limit - limit / RESERVE_DIVISOR
}

/// Bytes taken from the budget until this is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: Budget,
    pool: Pool,
    bytes: usize,
}

impl Charge {
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Grows to at least `bytes` if that fits.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if bytes > self.bytes {
            let may_use_reserve = bytes <= self.budget.0.pool_limits[self.pool as usize] / SMALL_CHARGE_DIVISOR;
            let mut usage = self.budget.usage();
            self.budget.admit(&mut usage, self.pool, self.bytes, bytes, may_use_reserve)?;
            usage.pools[self.pool as usize] += bytes - self.bytes;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Sets the size even if it does not fit, for memory that exists already and cannot be refused.
    pub fn set(&mut self, bytes: usize) {
        if bytes >= self.bytes {
            // Try ordinary growth first, so that a shortage is counted if the bytes do not fit.
            let fits = self.grow_to(bytes).is_ok();
            if fits {
                return;
            }
        }
        let used = &mut self.budget.usage().pools[self.pool as usize];
        *used = *used - self.bytes + bytes;
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Returns the same bytes, which keep `guard` alive until their last slice is dropped.
pub fn attach(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<G> {
        bytes: Bytes,
        _guard: G,
    }
    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Guarded { bytes, _guard: guard })
}
