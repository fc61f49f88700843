//! Tests the operator on a real Kubernetes under continuous client load.
//!
//! `scripts/lab.sh` starts Kubernetes (`tests/lab`) and runs the `lab` binary where it can reach Pods and services. The
//! operator runs there as a process that can be killed at any time ([`Operator`]). One cluster goes through all
//! scenarios ([`scenarios`]) while clients use its service ([`Load`]). As in [`crate::chaos`], their history must be
//! strictly serializable, with no acknowledged write lost. Before that, the lab tests Helm installation ([`charts`]),
//! monitoring ([`monitoring`]), and what releases of the charts meet in production ([`production`]).

pub mod backups;
pub mod charts;
pub mod hosted_control_plane;
mod load;
pub mod many;
pub mod misconfiguration;
pub mod monitoring;
mod operator;
pub mod production;
pub mod scenarios;
mod test_cluster;
mod users;

pub use load::{Load, LoadResults};
pub use operator::Operator;
pub use test_cluster::TestCluster;

use std::fs;

use anyhow::{Result, bail};

/// Finds the first process with matching arguments. All lab processes are visible here.
fn process(predicate: impl Fn(&[&[u8]]) -> bool) -> Result<u32> {
    for process in fs::read_dir("/proc")? {
        let Some(id) = process?.file_name().to_str().and_then(|id| id.parse().ok()) else { continue };
        let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        if predicate(&line.split(|byte| *byte == 0).collect::<Vec<_>>()) {
            return Ok(id);
        }
    }
    bail!("no such process")
}
