//! Diagnosis rules.
//!
//! # Invariants
//!
//! - Each rule is a pure function of the cluster report, and ignores missing data.
//! - A remedy works in the state that it is shown for. `tests/tests/cluster/advice` runs each of its commands.

mod anonymous;
mod auth;
mod cluster;
mod data;
mod issuers;
mod member;
mod services;

use super::{ClusterReport, Finding, Severity};

type Rule = fn(&ClusterReport) -> Vec<Finding>;

const RULES: &[Rule] = &[
    cluster::leader,
    member::silent,
    member::unreachable,
    member::cut_off,
    member::drained,
    member::lag,
    member::quota,
    member::member_errors,
    cluster::alarms,
    cluster::versions,
    cluster::first_start,
    cluster::finalization,
    cluster::voters,
    cluster::clocks,
    member::disk_speed,
    member::disk_space,
    member::certificates,
    issuers::failing_sources,
    issuers::ignored_keys,
    data::history,
    data::large,
    data::hot,
    data::users,
    services::refused_registrations,
    services::blocked_locks,
    auth::missing,
    auth::anonymous_user,
    auth::clients_before_enabling,
    auth::open_peer_port,
    anonymous::flag,
    anonymous::members_without_flag,
    anonymous::clients,
];

/// Returns all findings, most severe first.
pub fn findings(report: &ClusterReport) -> Vec<Finding> {
    let mut found: Vec<_> = RULES.iter().flat_map(|rule| rule(report)).collect();
    found.sort_by_key(|finding| finding.severity);
    found
}

/// Qualifies a remedy whose commands write to the log.
fn needing_quorum(report: &ClusterReport, remedy: String) -> String {
    if report.has_quorum() { remedy } else { format!("once the cluster has a quorum: {remedy}") }
}

/// The steps that shrink a store. Deleted keys take space until a later revision is compacted.
fn free_space(report: &ClusterReport) -> String {
    let steps = format!(
        "delete any unneeded keys or znodes and check again for the new revision; run `conclavectl compaction {}` and \
         `conclavectl defrag --cluster`",
        report.revision()
    );
    needing_quorum(report, steps)
}

pub fn finding(
    rule: &'static str,
    severity: Severity,
    description: impl Into<String>,
    consequence: impl Into<String>,
    remedy: impl Into<String>,
) -> Finding {
    Finding { rule, severity, description: description.into(), consequence: consequence.into(), remedy: remedy.into() }
}
