//! Metrics of the thread pools for long reads and password checks.

use std::sync::Arc;

use conclave_api::{PoolLoad, Readers};
use conclave_node::metrics::{Kind, Text};

pub(super) fn write(text: &mut Text, pools: &[Arc<Readers>]) {
    let loads: Vec<_> = pools.iter().map(|pool| pool.load()).collect();
    let mut family = |name, kind, help, value: fn(&PoolLoad) -> f64| {
        text.family(name, kind, help);
        for load in &loads {
            text.sample(&[("pool", load.name)], value(load));
        }
    };

    family(
        "conclave_pool_threads",
        Kind::Gauge,
        "Threads of the pool for long reads or for password checks.",
        |load| load.threads as f64,
    );
    family("conclave_pool_waiting_jobs", Kind::Gauge, "Jobs that wait for a thread of the pool.", |load| {
        load.waiting as f64
    });
    family(
        "conclave_pool_rejected_jobs_total",
        Kind::Counter,
        "Jobs rejected because the pool's queue was full.",
        |load| load.rejected as f64,
    );
    family(
        "conclave_pool_wait_seconds_total",
        Kind::Counter,
        "Time that jobs waited for a thread of the pool.",
        |load| load.waited.as_secs_f64(),
    );
    family("conclave_pool_busy_seconds_total", Kind::Counter, "Time that the pool's threads ran jobs.", |load| {
        load.busy.as_secs_f64()
    });
}
