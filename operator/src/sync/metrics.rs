//! The sync's metrics and readiness.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{SystemTime, UNIX_EPOCH},
};

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder};

use crate::metrics::register;

const LAST_RENEWAL: &str = "conclave_sync_last_renewal_timestamp_seconds";

pub struct Metrics {
    registry: Registry,
    is_ready: AtomicBool,
    last_renewal: IntGauge,
    pub(super) leader: IntGauge,
    pub(super) export_ttl: IntGauge,
    pub(super) imports: IntGauge,
    pub(super) exports: IntGauge,
    pub(super) failing: IntGauge,
    pub(super) empty: IntGauge,
    pub(super) kubernetes_writes: IntCounter,
    pub(super) conclave_writes: IntCounter,
}

impl Default for Metrics {
    fn default() -> Self {
        let registry = Registry::new();
        let gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));
        let services = Opts::new("conclave_sync_services", "Number of Services that import or export.");
        let services = register(&registry, IntGaugeVec::new(services, &["direction"]));
        let writes = Opts::new("conclave_sync_writes_total", "Total number of slices and records written or deleted.");
        let writes = register(&registry, IntCounterVec::new(writes, &["side"]));
        Self {
            last_renewal: gauge(
                LAST_RENEWAL,
                "Unix time of the oldest among the exports' last renewals, or the current time without exports.",
            ),
            leader: gauge("conclave_sync_leader", "1 if this process is the active sync."),
            export_ttl: gauge("conclave_sync_export_ttl_seconds", "How long exported instances outlive the sync."),
            imports: services.with_label_values(&["import"]),
            exports: services.with_label_values(&["export"]),
            failing: gauge(
                "conclave_sync_failing_services",
                "Number of imports and exports that fail, of Services that cannot work, and of unreadable namespaces.",
            ),
            empty: gauge(
                "conclave_sync_empty_services",
                "Number of Services without a usable endpoint or instance for 30 s, even if scaled to zero.",
            ),
            kubernetes_writes: writes.with_label_values(&["kubernetes"]),
            conclave_writes: writes.with_label_values(&["conclave"]),
            registry,
            is_ready: AtomicBool::new(false),
        }
    }
}

impl Metrics {
    /// Counts this process as the leader until the result is dropped.
    #[must_use]
    pub fn lead(&self) -> impl Drop + use<> {
        self.set_oldest_renewal(SystemTime::now());
        Counted::new(&self.leader)
    }

    pub(super) fn set_oldest_renewal(&self, time: SystemTime) {
        self.last_renewal.set(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed());
    }

    /// Whether this process has queued for the lock. A later outage does not change that, but a refused login does.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Relaxed)
    }

    pub(super) fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Relaxed);
    }

    /// Renders the Prometheus text format.
    ///
    /// # Errors
    /// If the encoder rejects a metric.
    pub fn text(&self) -> prometheus::Result<String> {
        let mut families = self.registry.gather();
        families.retain(|family| self.leader.get() > 0 || family.name() != LAST_RENEWAL);
        TextEncoder::new().encode_to_string(&families)
    }
}

/// Adds one to a gauge until it is dropped, so that a cancelled task leaves no count behind.
pub(super) struct Counted(IntGauge);

impl Counted {
    pub(super) fn new(gauge: &IntGauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}
