//! Finds a cluster that is open although its members were set up to need credentials.

use super::{
    super::{ClusterReport, Finding, MemberReport, Severity, name},
    finding,
};

/// A member checks this only when it starts, and authentication can be disabled later.
pub(super) fn missing(report: &ClusterReport) -> Vec<Finding> {
    let misses_auth =
        |member: &&MemberReport| member.page.as_ref().and_then(|page| page.value("conclave_auth_missing")) == Some(1.0);
    let Some(member) = report.members.iter().find(misses_auth) else { return Vec::new() };
    vec![finding(
        "auth-missing",
        Severity::Error,
        format!("authentication is off, but {} has a root password or requires ZooKeeper logins", name(&member.member)),
        "every caller of the client port can read and change all keys and znodes",
        "enable authentication again (docs/operations/auth.md), or remove those settings",
    )]
}
