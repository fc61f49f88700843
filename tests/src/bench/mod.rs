//! Benchmarks Conclave against etcd with the same load generator.
//!
//! Both servers run throughout. Each load is measured in A B B A order, so that machine noise affects both equally, and
//! the median is reported. CPU cost is the server processes' CPU time divided by the completed operations.
//!
//! These benchmarks produce a [`Page`] of samples, which `report` renders: `one` (single members; `guarded` adds TLS
//! and users), `three` (three members, with `failover`), `many` (millions of keys) and `others` (ZooKeeper and Consul).
//! So do `goals` (the hardest workloads), `slow_disk` and `zookeeper` (the ZooKeeper front end).
//! [`profile`] breaks down CPU time and compares it with lower bounds.
//!
//! [`catch_up`] and [`changes`] measure the latency of a [`background`] load during catch-up and administrative
//! operations. [`availability`] covers faults, [`apiserver`] a real API server, [`locks`] lock handoffs, and [`size`]
//! resource use as the store grows. [`results`] publishes each run in `docs/benchmarks.md`.

pub mod apiserver;
pub mod availability;
mod background;
pub mod catch_up;
pub mod changes;
pub mod cpu;
pub mod discovery;
mod failover;
mod flame;
mod floors;
mod goals;
mod guarded;
pub mod leases;
pub mod lock_costs;
pub mod locks;
mod many;
mod one;
mod others;
mod page;
pub mod profile;
pub mod queues;
mod report;
pub mod results;
mod sample;
pub mod size;
mod slow_disk;
pub mod stacks;
mod storms;
mod tables;
mod three;
mod zookeeper;

use std::{fs, process::Command};

use anyhow::{Result, ensure};

pub use page::Page;

use crate::process::root;

/// The comparisons, by section name.
pub const PAGES: [(&str, Measure); 7] = [
    ("goals", goals::run),
    ("slow-disk", slow_disk::run),
    ("one-member", one::run),
    ("three-members", three::run),
    ("many-keys", many::run),
    ("others", others::run),
    ("zookeeper", zookeeper::run),
];

type Measure = fn(&Plan) -> Result<Page>;

/// A quota that no load here reaches.
const LARGE_QUOTA: &str = "--quota-backend-bytes=17179869184";

/// Checks the build profile. Servers are built with this program's profile unless `CONCLAVE_BIN` is set.
///
/// # Errors
/// Fails if a debug build would be measured.
pub fn must_be_measurable() -> Result<()> {
    let measurable = !cfg!(debug_assertions) || std::env::var_os("CONCLAVE_BIN").is_some();
    ensure!(measurable, "build with --release: a debug build measures nothing");
    Ok(())
}

/// Benchmark parameters.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seconds: u32,
    /// Number of rounds. Each runs the two servers in the order A, B, B, A.
    pub rounds: u32,
    /// Only rows whose name contains this.
    pub only: Option<String>,
    /// Divides the data sizes of the `goals` page.
    pub shrink: u32,
}

impl Plan {
    fn has(&self, row: &str) -> bool {
        self.only.as_ref().is_none_or(|only| row.contains(only.as_str()))
    }
}

/// Returns a program that only benchmarks need, and builds it on first use.
fn tool(name: &str) -> Result<std::path::PathBuf> {
    Ok(crate::process::script("scripts/bench-tools.sh", &[])?.join(name))
}

fn machine() -> String {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!("{cores} cores, {}", model.trim_start_matches([' ', '\t', ':']))
}

/// Returns the nearest-rank quantile `part`.
fn rank(values: &mut [f64], part: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    let index = (values.len() as f64 * part).ceil() as usize;
    values.get(index.max(1) - 1).copied().unwrap_or(f64::NAN)
}

/// Sorts the values and returns their median.
fn middle(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    let Some(last) = values.len().checked_sub(1) else { return f64::NAN };
    f64::midpoint(values[last / 2], values[values.len() / 2])
}

/// Returns the short hash of `HEAD`.
pub(crate) fn commit() -> String {
    let output = Command::new("git").current_dir(root()).args(["rev-parse", "--short", "HEAD"]).output();
    output.map_or_else(|_| String::new(), |o| String::from_utf8_lossy(&o.stdout).trim().to_owned())
}
