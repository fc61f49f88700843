//! Diagnosis rules.
//!
//! # Invariants
//!
//! - Each rule is a pure function of the cluster report, and ignores missing data.

mod cluster;
mod data;
mod member;

use super::{ClusterReport, Finding, Severity};

type Rule = fn(&ClusterReport) -> Vec<Finding>;

const RULES: &[Rule] = &[
    cluster::leader,
    member::silent,
    member::lag,
    member::quota,
    member::member_errors,
    cluster::alarms,
    cluster::versions,
    cluster::finalization,
    cluster::voters,
    cluster::clocks,
    member::disk_speed,
    member::disk_space,
    member::certificates,
    data::history,
    data::large,
    data::hot,
    data::users,
];

/// Returns all findings, most severe first.
pub fn findings(report: &ClusterReport) -> Vec<Finding> {
    let mut found: Vec<_> = RULES.iter().flat_map(|rule| rule(report)).collect();
    found.sort_by_key(|finding| finding.weight);
    found
}

pub fn finding(
    rule: &'static str,
    weight: Severity,
    description: impl Into<String>,
    consequence: impl Into<String>,
    todo: impl Into<String>,
) -> Finding {
    Finding { rule, weight, what: description.into(), consequence: consequence.into(), todo: todo.into() }
}
