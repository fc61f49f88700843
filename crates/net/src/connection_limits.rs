//! Limits open connections in total and per address, for clients and for peers that are not yet admitted.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// Connection limits and current counts.
#[derive(Debug)]
pub struct ConnectionLimits {
    counts: Mutex<ConnectionCounts>,
    max: usize,
    max_per_address: usize,
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    total: usize,
    /// Contains only addresses with open connections.
    by_address: BTreeMap<IpAddr, usize>,
}

/// One connection's slot, released on drop.
pub struct ConnectionSlot {
    limits: Arc<ConnectionLimits>,
    from: Option<IpAddr>,
}

/// The limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("reached the limit set by --max-connections or by the open file limit")]
    Total,
    #[error("this address reached --max-connections-per-address")]
    Address,
}

impl ConnectionLimits {
    #[must_use]
    pub fn new(max: usize, max_per_address: usize) -> Arc<Self> {
        Arc::new(Self { counts: Mutex::default(), max, max_per_address })
    }

    /// Takes a slot. `from` is `None` for a connection without a network address.
    ///
    /// # Errors
    /// Returns the limit that was reached.
    pub fn take(self: &Arc<Self>, from: Option<IpAddr>) -> Result<ConnectionSlot, Full> {
        let mut counts = self.lock();
        if counts.total >= self.max {
            return Err(Full::Total);
        }
        if let Some(from) = from {
            let existing = counts.by_address.get(&from).copied().unwrap_or_default();
            if existing >= self.max_per_address {
                return Err(Full::Address);
            }
            counts.by_address.insert(from, existing + 1);
        }
        counts.total += 1;
        Ok(ConnectionSlot { limits: Arc::clone(self), from })
    }

    /// Returns whether no slot is taken and no address is tracked.
    #[cfg(any(test, feature = "testing"))]
    pub fn are_free(&self) -> bool {
        let counts = self.lock();
        counts.by_address.is_empty() && counts.total == 0
    }

    /// Ignores poisoning: nothing panics in the middle of an update.
    fn lock(&self) -> MutexGuard<'_, ConnectionCounts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.limits.lock();
        counts.total -= 1;
        let Some(from) = self.from else { return };
        if let Some(existing) = counts.by_address.get_mut(&from) {
            *existing -= 1;
            if *existing == 0 {
                counts.by_address.remove(&from);
            }
        }
    }
}
