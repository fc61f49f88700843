//! Benchmarks Conclave against etcd with the same load generator.
//!
//! Both servers run throughout. Each load is measured in A B B A order, so that machine noise affects both equally, and
//! the median is reported. CPU cost is the server processes' CPU time divided by the completed operations.
//!
//! [`program`] is the command line. Each of `PAGES` compares two servers and produces a `Page` of samples, which `report`
//! renders. The other benchmarks are subcommands, each with its own options. [`results`] measures and renders the
//! figures in the docs.

mod agents;
mod apiserver;
mod availability;
mod background;
mod catch_up;
mod changes;
mod collection;
mod consul_keys;
#[path = "../../control_plane.rs"]
mod control_plane;
mod cores;
mod cpu;
mod deployed;
mod deployment;
mod discovery;
mod distant;
mod etcd_tool;
mod failover;
mod fan_out;
mod fleet;
mod flood;
mod floors;
mod follow;
mod goals;
mod guarded;
mod history;
mod impact;
mod jobs;
mod leases;
mod load_program;
mod lock_syncs;
mod locks;
mod many;
mod memory;
mod nearly_full;
mod one;
mod page;
mod profile;
mod program;
mod queues;
mod report;
mod results;
mod sample;
mod scale;
mod sessions;
mod single_threads;
mod size;
mod slow_disk;
mod stacks;
mod store;
mod storms;
mod summary;
mod tails;
mod takeover;
mod threads;
mod three;
mod zookeeper;

use std::{
    fs,
    process::{Command, ExitCode},
};

use anyhow::Result;
use conclave_tests::process::root;

use page::Page;

/// The comparisons, by section name.
const PAGES: &[(&str, Measure)] = &[
    ("fleet", fleet::run),
    ("deployed", deployed::run),
    ("etcd-tool", etcd_tool::run),
    ("memory", memory::run),
    ("tail-latency", tails::run),
    ("stacks", stacks::run),
    ("zones", distant::zones),
    ("distant", distant::regions),
    ("cores", cores::run),
    ("calls", one::calls),
    ("flood", flood::run),
    ("goals", goals::run),
    ("history", history::run),
    ("threads", threads::run),
    ("slow-disk", slow_disk::run),
    ("one-member", one::run),
    ("three-members", three::run),
    ("many-keys", many::run),
    ("consul-keys", consul_keys::run),
    ("zookeeper", zookeeper::run),
];

type Measure = fn(&Plan) -> Result<Page>;

/// Lets a script tell a slow result from a benchmark that failed.
const MISSED_LIMITS_STATUS: u8 = 3;

/// A quota that no load here reaches.
const LARGE_QUOTA: &str = "--quota-backend-bytes=17179869184";

// The parameters of the comparisons. clap would use a doc comment as the program's description.
#[derive(Clone, Debug, clap::Args)]
struct Plan {
    /// Seconds of each measurement, after half a second of warm-up.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Number of samples of each server. They run in the order A, B, B, A.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Only loads whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Divide data sizes by this, for a quick run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    shrink: u32,
    #[command(flatten)]
    steady: Steady,
    #[command(flatten)]
    zones: distant::Zones,
    /// Only the loads with exactly these names, unless it is empty.
    #[arg(skip)]
    names: &'static [&'static str],
}

// An option of both `compare` and `publish`.
#[derive(Clone, Copy, Debug, clap::Args)]
struct Steady {
    /// Seconds of each sample of a resting fleet.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    steady_seconds: u32,
}

impl Plan {
    fn has(&self, row: &str) -> bool {
        let is_named = self.names.is_empty() || self.names.contains(&row);
        is_named && self.only.as_ref().is_none_or(|only| row.contains(only.as_str()))
    }
}

fn main() -> Result<ExitCode> {
    match program::run() {
        Err(error) if error.is::<report::MissedLimits>() => {
            eprintln!("{error:#}");
            Ok(ExitCode::from(MISSED_LIMITS_STATUS))
        }
        result => result.map(|()| ExitCode::SUCCESS),
    }
}

/// Returns a program that only benchmarks need, and builds it on first use.
fn tool(name: &str) -> Result<std::path::PathBuf> {
    Ok(conclave_tests::process::script("scripts/bench-tools.sh", &[])?.join(name))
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
fn commit() -> String {
    let output = Command::new("git").current_dir(root()).args(["rev-parse", "--short", "HEAD"]).output();
    output.map_or_else(|_| String::new(), |o| String::from_utf8_lossy(&o.stdout).trim().to_owned())
}
