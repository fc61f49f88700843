//! Merges the rapid changes of a large service, for the front ends that work through its whole list after each.
//!
//! The first change after a quiet time is shown at once, and starts an interval. Until that ends, paced readers get the
//! same *held* snapshot, and so share the lists built from it. The interval grows with the service, which makes the
//! work per second about the same for any size. [`Catalog::lookup`] is never held back.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Catalog, Contents, Service};

const INTERVAL_PER_INSTANCE: Duration = Duration::from_micros(100);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two snapshots that paced readers get.
pub(super) fn interval(service: &Service) -> Duration {
    if service.is_large() {
        INTERVAL_PER_INSTANCE.mul_f64(service.chunks.len() as f64).min(MAX_INTERVAL)
    } else {
        Duration::ZERO
    }
}

/// The latest interval of one service.
pub(crate) struct Pace<T> {
    /// The state at the start of the interval, if it has changed since.
    held: Option<T>,
    until: Instant,
}

impl<T> Pace<T> {
    pub(crate) fn idle(now: Instant) -> Self {
        Self { held: None, until: now }
    }

    /// Records that the state `former` was replaced at the time `now`.
    pub(crate) fn after_change(self, former: T, interval: Duration, now: Instant) -> Self {
        if interval.is_zero() {
            Self::idle(now)
        } else if now < self.until {
            Self { held: self.held.or(Some(former)), until: self.until }
        } else if self.held.is_some() && now < self.until + interval {
            // Readers got `former` when the last interval ended, which started another.
            Self { held: Some(former), until: self.until + interval }
        } else {
            Self { held: None, until: now + interval }
        }
    }

    /// The state that paced readers get instead of the newest, and when that ends.
    pub(crate) fn held(&self, now: Instant) -> Option<(&T, Instant)> {
        self.held.as_ref().filter(|_| now < self.until).map(|held| (held, self.until))
    }
}

impl Contents {
    fn held(&self, name: &str) -> Option<(&Arc<Service>, Instant)> {
        self.by_lowercase_name.get(&name.to_ascii_lowercase())?.pace.held(Instant::now())
    }
}

impl Catalog {
    /// The snapshot that paced readers get, if it is not the newest.
    #[must_use]
    pub fn held(&self, name: &str) -> Option<Arc<Service>> {
        self.read().held(name).map(|(held, _)| Arc::clone(held))
    }

    /// Like [`Catalog::lookup`], but returns the held snapshot if there is one.
    #[must_use]
    pub fn lookup_paced(&self, name: &str, may_read: &dyn Fn(&str) -> bool) -> (i64, Option<Arc<Service>>) {
        let contents = self.read();
        match contents.held(name) {
            Some((held, _)) => (held.index(), may_read(held.name()).then(|| Arc::clone(held))),
            None => contents.lookup(name, may_read),
        }
    }

    /// Waits for the end of the interval, if the held snapshot's index is no higher than `after`.
    pub async fn released(&self, name: &str, after: i64) {
        let until = self.read().held(name).filter(|(held, _)| held.index() <= after).map(|(_, until)| until);
        if let Some(until) = until {
            sleep_until(until).await;
        }
    }

    /// When the latest hold ends, if it has not yet, and every change since the index `after` was held back.
    #[must_use]
    pub fn all_held_until(&self, after: i64) -> Option<Instant> {
        let contents = self.read();
        contents.held_until.filter(|until| contents.unheld_index <= after && Instant::now() < *until)
    }

    /// Like [`Catalog::released`], for a list that spans services. Any change that is not held back ends the wait.
    pub async fn any_released(&self, after: i64) {
        if let Some(until) = self.all_held_until(after) {
            let _ = timeout_at(until, self.changed(|catalog| catalog.read().unheld_index, after)).await;
        }
    }
}
