//! Tests the operator on a real Kubernetes under continuous client load.
//!
//! `scripts/lab.sh` starts Kubernetes (`tests/lab`) and runs the `lab` binary where it can reach Pods and services. The
//! operator runs there as a process that can be killed at any time ([`Operator`]). One cluster goes through all
//! scenarios ([`trials`]) while clients use its service ([`Load`]). As in [`crate::chaos`], their history must be
//! strictly serializable, with no acknowledged write lost. Before that, the lab tests Helm installation ([`charts`])
//! and monitoring ([`watched`]).

pub mod backups;
pub mod charts;
pub mod circle;
mod load;
pub mod many;
pub mod mistakes;
mod operator;
mod subject;
pub mod trials;
mod users;
pub mod watched;

pub use load::{Load, Seen};
pub use operator::Operator;
pub use subject::Subject;

use std::fs;

use anyhow::{Result, bail};

/// Finds the first process with matching arguments. All lab processes are visible here.
fn process(is_it: impl Fn(&[&[u8]]) -> bool) -> Result<u32> {
    for process in fs::read_dir("/proc")? {
        let Some(id) = process?.file_name().to_str().and_then(|id| id.parse().ok()) else { continue };
        let line = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        if is_it(&line.split(|byte| *byte == 0).collect::<Vec<_>>()) {
            return Ok(id);
        }
    }
    bail!("no such process")
}
