//! Collects and diagnoses cluster state for `status`, `doctor`, `top` and `check`, which display it.
//!
//! [`findings`] is a pure function of a cluster report ([`ClusterReport`]), and rules ignore data that was not collected.
//! `status` collects member statuses; `doctor` adds a deep inspection ([`DeepInspection`]), so the same rules find more.
//!
//! *Invariants*
//!
//! - Requests run concurrently and are not repeated, so a hung member costs one `--command-timeout`, and then the two
//!   seconds for which another member waits for it (`hidden`).
//! - Collection is read-only, and bounded in keys, bytes and watch time (`collect`).
//! - Each finding has evidence, a consequence and a remedy (`tests`).

mod caller_rules;
mod collect;
mod deep;
mod hidden;
mod pages;
mod traffic;

pub(super) use collect::{ClusterPoller, collect};
pub(super) use conclave_diagnosis::{
    ClusterReport, EndpointProbe, Finding, MemberReport, Page, ProbeError, Severity, Tally, name,
};
use conclave_diagnosis::{DeepInspection, Keys, LONG_HISTORY, Reach, Users, Validity};
pub(super) use deep::inspect_deeply;
pub(super) use pages::{MetricsScraper, attach_pages, metrics_endpoints};
pub(super) use traffic::{ALL_KEYS, ChangeStream};

/// Returns the findings about the cluster and about the user's connection settings, most severe first.
pub(super) fn findings(report: &ClusterReport) -> Vec<Finding> {
    let mut found = conclave_diagnosis::findings(report);
    found.extend(caller_rules::findings(report));
    found.sort_by_key(|finding| finding.severity);
    found
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
pub(super) mod tests;
