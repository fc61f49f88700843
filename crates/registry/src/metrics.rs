//! The registry's metrics.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use conclave_node::metrics::{Kind, Text};
use conclave_state::mvcc::ReadView;

use crate::{AbsentInstances, Health, Registry};

#[derive(Default)]
pub(crate) struct Counters {
    /// The catalog has ignored a record because it was full.
    pub(crate) incomplete: AtomicBool,
    /// Healthy checks whose target the leader cannot reach.
    pub(crate) unreachable: AtomicUsize,
}

impl Registry {
    /// Writes nothing while the registry is not in use.
    pub fn write_metrics(&self, text: &mut Text, view: &ReadView) {
        if !self.options.preload && !self.catalog.is_loaded() {
            return;
        }
        let services = AbsentInstances::of_all(view, &self.catalog).join(self.catalog.services());
        text.family("conclave_registry_instances", Kind::Gauge, "Service instances, by health.");
        for health in Health::ALL {
            let count: u64 = services.iter().map(|service| u64::from(service.count(health))).sum();
            text.sample(&[("health", health.as_str())], count);
        }
        let starting: u64 = services.iter().map(|service| u64::from(service.starting())).sum();
        text.sample(&[("health", "starting")], starting);

        let mut gauge = |name, help, value: usize| text.single(name, Kind::Gauge, help, value as u64);
        gauge("conclave_registry_services", "Services in the catalog.", services.len());
        gauge(
            "conclave_registry_incomplete",
            "1 if the catalog omits endpoint records because of --registry-max-instances, otherwise 0.",
            self.counters.incomplete.load(Relaxed).into(),
        );
        gauge(
            "conclave_registry_unreachable_checks",
            "Checks that still count as healthy although this leader cannot reach their target.",
            self.counters.unreachable.load(Relaxed),
        );
        gauge(
            "conclave_registry_watchers",
            "Open blocking queries and xDS streams.",
            self.options.max_watchers - self.watchers.available_permits(),
        );
    }
}
