//! Limits open connections in total and per address, for clients and for peers that are not yet admitted.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// Connection limits and current counts.
#[derive(Debug)]
pub struct Places {
    taken: Mutex<Taken>,
    max: usize,
    max_per_address: usize,
}

#[derive(Debug, Default)]
struct Taken {
    in_all: usize,
    /// Contains only addresses with open connections.
    by_address: BTreeMap<IpAddr, usize>,
}

/// One connection's slot, released on drop.
pub struct Place {
    places: Arc<Places>,
    from: Option<IpAddr>,
}

/// The limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("reached the limit set by --max-connections or by the open file limit")]
    InAll,
    #[error("this address reached --max-connections-per-address")]
    Address,
}

impl Places {
    #[must_use]
    pub fn new(max: usize, max_per_address: usize) -> Arc<Self> {
        Arc::new(Self { taken: Mutex::default(), max, max_per_address })
    }

    /// Takes a slot. `from` is `None` for a connection without a network address.
    ///
    /// # Errors
    /// Returns the limit that was reached.
    pub fn take(self: &Arc<Self>, from: Option<IpAddr>) -> Result<Place, Full> {
        let mut taken = self.lock();
        if taken.in_all >= self.max {
            return Err(Full::InAll);
        }
        if let Some(from) = from {
            let there = taken.by_address.get(&from).copied().unwrap_or_default();
            if there >= self.max_per_address {
                return Err(Full::Address);
            }
            taken.by_address.insert(from, there + 1);
        }
        taken.in_all += 1;
        Ok(Place { places: Arc::clone(self), from })
    }

    /// Returns whether no slot is taken and no address is tracked.
    #[cfg(any(test, feature = "testing"))]
    pub fn are_free(&self) -> bool {
        let taken = self.lock();
        taken.by_address.is_empty() && taken.in_all == 0
    }

    /// Ignores poisoning: nothing panics in the middle of an update.
    fn lock(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.lock();
        taken.in_all -= 1;
        let Some(from) = self.from else { return };
        if let Some(there) = taken.by_address.get_mut(&from) {
            *there -= 1;
            if *there == 0 {
                taken.by_address.remove(&from);
            }
        }
    }
}
