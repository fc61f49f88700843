//! The operator's metrics and health endpoints.
//!
//! # Invariants
//!
//! - The series of a cluster or backup schedule are removed after it is deleted.

mod serve;

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder, core::Collector};
pub use serve::serve;

/// The metrics of this process.
pub struct Metrics {
    registry: Registry,
    is_leader: IntGauge,
    reconciliations: IntCounter,
    failures: IntCounter,
    steps: IntCounterVec,
    voters: IntGaugeVec,
    replicas: IntGaugeVec,
    conditions: IntGaugeVec,
    schedule_failing: IntGaugeVec,
    schedule_last_success: IntGaugeVec,
    /// The per-cluster gauges are rebuilt from this on each scrape, so that no series outlives its cluster or condition.
    clusters: Mutex<BTreeMap<(String, String), Health>>,
}

/// The last reported state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    pub voters: i64,
    /// The desired number of voters.
    pub desired: i64,
    /// Whether each condition is true.
    pub conditions: BTreeMap<String, bool>,
}

/// The last reported state of a backup schedule.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScheduleHealth {
    pub failing: bool,
    /// Unix time, or 0 if nothing has been stored.
    pub last_success_s: u64,
}

pub(crate) fn register<C: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<C>) -> C {
    let metric = metric.expect("metric names and labels are valid constants");
    registry.register(Box::new(metric.clone())).expect("each metric is registered once");
    metric
}

impl Default for Metrics {
    fn default() -> Self {
        let registry = Registry::new();
        let counter = |name: &str, help: &str| register(&registry, IntCounter::new(name, help));
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntGaugeVec::new(Opts::new(name, help), labels))
        };
        let steps = Opts::new("conclave_operator_steps_total", "Total number of steps taken, by kind.");
        Self {
            is_leader: register(
                &registry,
                IntGauge::new("conclave_operator_leads", "1 if this process is the active operator."),
            ),
            reconciliations: counter("conclave_operator_looks_total", "Total number of cluster reconciliations."),
            failures: counter("conclave_operator_failures_total", "Total number of reconciliation failures."),
            steps: register(&registry, IntCounterVec::new(steps, &["step"])),
            voters: gauges("conclave_cluster_voters", "Number of voting members.", &["namespace", "cluster"]),
            replicas: gauges("conclave_cluster_replicas", "Desired number of members.", &["namespace", "cluster"]),
            conditions: gauges(
                "conclave_cluster_condition",
                "1 if the cluster's condition is true.",
                &["namespace", "cluster", "condition"],
            ),
            schedule_failing: gauges(
                "conclave_backup_schedule_failing",
                "1 if the backup schedule is neither ready nor suspended.",
                &["namespace", "schedule"],
            ),
            schedule_last_success: gauges(
                "conclave_backup_schedule_last_success_timestamp_seconds",
                "Unix time up to which the backup schedule has stored all writes, or 0 if it has stored nothing.",
                &["namespace", "schedule"],
            ),
            clusters: Mutex::default(),
            registry,
        }
    }
}

impl Metrics {
    pub fn became_leader(&self) {
        self.is_leader.set(1);
    }

    pub fn record_reconciliation(&self) {
        self.reconciliations.inc();
    }

    pub fn record_failure(&self) {
        self.failures.inc();
    }

    pub fn record_step(&self, step: &'static str) {
        self.steps.with_label_values(&[step]).inc();
    }

    pub fn set_health(&self, namespace: &str, cluster: &str, health: Health) {
        let key = (namespace.to_owned(), cluster.to_owned());
        self.clusters.lock().unwrap_or_else(PoisonError::into_inner).insert(key, health);
    }

    /// `None` drops the series of a deleted schedule.
    pub fn set_schedule(&self, namespace: &str, schedule: &str, health: Option<ScheduleHealth>) {
        let labels = [namespace, schedule];
        let Some(ScheduleHealth { failing, last_success_s }) = health else {
            // The series may already be gone.
            _ = self.schedule_failing.remove_label_values(&labels);
            _ = self.schedule_last_success.remove_label_values(&labels);
            return;
        };
        self.schedule_failing.with_label_values(&labels).set(failing.into());
        self.schedule_last_success.with_label_values(&labels).set(last_success_s.cast_signed());
    }

    /// Drops the series of clusters that no longer exist.
    pub fn retain(&self, exists: impl Fn(&str, &str) -> bool) {
        let mut clusters = self.clusters.lock().unwrap_or_else(PoisonError::into_inner);
        clusters.retain(|(namespace, cluster), _| exists(namespace, cluster));
    }

    /// Renders the Prometheus text format.
    ///
    /// # Errors
    /// If the encoder rejects a metric.
    pub fn text(&self) -> prometheus::Result<String> {
        let clusters = self.clusters.lock().unwrap_or_else(PoisonError::into_inner);
        [&self.voters, &self.replicas, &self.conditions].into_iter().for_each(IntGaugeVec::reset);
        for ((namespace, cluster), health) in clusters.iter() {
            self.voters.with_label_values(&[namespace, cluster]).set(health.voters);
            self.replicas.with_label_values(&[namespace, cluster]).set(health.desired);
            for (condition, holds) in &health.conditions {
                self.conditions.with_label_values(&[namespace, cluster, condition]).set(i64::from(*holds));
            }
        }
        TextEncoder::new().encode_to_string(&self.registry.gather())
    }
}
