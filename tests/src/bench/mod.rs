//! Conclave and etcd side by side, under the same load by the same generator, interleaved.
//!
//! Both sides run all the time; each load is measured A B B A, so that what the machine does meanwhile meets both
//! alike, and the median is reported. CPU is what the kernel charged the servers' processes between the start and the end
//! of a measurement, divided by the operations that were answered in it.
//!
//! Four of them are a [`Page`] of samples, of which [`report`] makes tables and pictures. `one`: one member against one, also with TLS
//! and users (`guarded`). `three`: three against three, with what a dead leader costs its clients (`failover`). `many`: with millions
//! of keys. `others`: against ZooKeeper and Consul. [`profile`] says where Conclave's time goes, beside the least that it could take.
//!
//! [`catch_up`]: what they feel of a member that comes
//! back from far behind. [`changes`]: what they feel of what an operator does. Both have clients that go on meanwhile
//! ([`background`]). [`availability`]: what they feel of what befalls members. [`apiserver`]: what a real API server feels of its
//! store. [`locks`]: how they go from hand to hand. [`size`]: what a member takes as it grows.

pub mod apiserver;
pub mod availability;
mod background;
pub mod catch_up;
pub mod changes;
pub mod cpu;
mod failover;
mod flame;
mod floors;
mod guarded;
pub mod leases;
pub mod locks;
mod many;
mod one;
mod others;
mod page;
pub mod profile;
pub mod queues;
pub mod report;
mod sample;
pub mod size;
mod storms;
mod three;

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use serde_json::Value;

pub use page::Page;

use crate::process::root;

/// By the name of their files.
pub const PAGES: [(&str, Measure); 4] =
    [("one-member", one::run), ("three-members", three::run), ("many-keys", many::run), ("others", others::run)];

type Measure = fn(&Plan) -> Result<Page>;

/// A quota that no load here reaches.
const ROOMY: &str = "--quota-backend-bytes=17179869184";

/// Servers are built in the profile of the program that measures them, unless one is given.
///
/// # Errors
/// If what would be measured is a debug build.
pub fn must_be_measurable() -> Result<()> {
    let measurable = !cfg!(debug_assertions) || std::env::var_os("CONCLAVE_BIN").is_some();
    ensure!(measurable, "build with --release: a debug build measures nothing");
    Ok(())
}

/// How long and how often.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seconds: u32,
    /// A B B A, this many times.
    pub rounds: u32,
    /// Only rows whose name contains this.
    pub only: Option<String>,
}

impl Plan {
    fn has(&self, row: &str) -> bool {
        self.only.as_ref().is_none_or(|only| row.contains(only.as_str()))
    }
}

fn machine() -> String {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!("{cores} cores, {}", model.trim_start_matches([' ', '\t', ':']))
}

/// The smallest value that so much of the values does not pass.
fn rank(values: &mut [f64], part: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    let place = (values.len() as f64 * part).ceil() as usize;
    values.get(place.max(1) - 1).copied().unwrap_or(f64::NAN)
}

/// The median. The values are left in their order.
fn middle(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    let Some(last) = values.len().checked_sub(1) else { return f64::NAN };
    f64::midpoint(values[last / 2], values[values.len() / 2])
}

/// That this tree stands at.
pub(crate) fn commit() -> String {
    let output = Command::new("git").current_dir(root()).args(["rev-parse", "--short", "HEAD"]).output();
    output.map_or_else(|_| String::new(), |o| String::from_utf8_lossy(&o.stdout).trim().to_owned())
}

/// Writes JSON and table into a folder.
///
/// # Errors
/// If the folder cannot be written.
pub fn write(result: &Value, table: &str, folder: &Path, name: &str) -> Result<()> {
    fs::create_dir_all(folder)?;
    fs::write(folder.join(format!("{name}.json")), serde_json::to_string_pretty(result)? + "\n")?;
    fs::write(folder.join(format!("{name}.md")), table)?;
    Ok(())
}
