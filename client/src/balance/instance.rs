//! Instances, and the count of calls in flight to each.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

/// A service instance. Override defaults with `Instance { weight: 5, ..Instance::new("a") }`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Unique name within the service. Tracked state and key hashing depend on it, so an instance that returns with the
    /// same ID gets the same keys.
    pub id: String,
    /// Relative share of calls. At 0 the instance is draining and gets no new calls.
    pub weight: u32,
    /// The instance's zone, or empty if unknown.
    pub zone: String,
    /// Whether the instance can be picked. An unhealthy instance keeps its position for when it recovers.
    pub healthy: bool,
}

impl Instance {
    /// A healthy instance of weight 1 in no zone.
    pub fn new(id: impl Into<String>) -> Self {
        Self { id: id.into(), weight: 1, zone: String::new(), healthy: true }
    }
}

/// The instance chosen for a call. Hold it while the call runs: the call counts as in flight until this is dropped,
/// including by cancellation or panic.
#[derive(Debug)]
#[must_use = "the call counts as in flight only until this is dropped"]
pub struct Pick(Arc<Calls>);

impl Pick {
    pub(super) fn new(calls: &Arc<Calls>) -> Self {
        calls.in_flight.fetch_add(1, Ordering::Relaxed);
        Self(calls.clone())
    }

    /// The id of the instance.
    pub fn id(&self) -> &str {
        &self.0.id
    }
}

impl Drop for Pick {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// An instance's in-flight count. Shared across updates, because calls can outlive them.
#[derive(Debug)]
pub(super) struct Calls {
    id: String,
    in_flight: AtomicU32,
}

impl Calls {
    pub(super) fn new(id: String) -> Arc<Self> {
        Arc::new(Self { id, in_flight: AtomicU32::new(0) })
    }
}

/// An instance that a balancing method can choose.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) calls: Arc<Calls>,
    pub(super) weight: u32,
    pub(super) healthy: bool,
}

impl Member {
    pub(super) fn id(&self) -> &str {
        &self.calls.id
    }

    /// Returns the effective weight, which is 0 while unhealthy.
    pub(super) fn effective_weight(&self) -> u64 {
        if self.healthy { u64::from(self.weight) } else { 0 }
    }

    pub(super) fn in_flight(&self) -> u64 {
        u64::from(self.calls.in_flight.load(Ordering::Relaxed))
    }
}
