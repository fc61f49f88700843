//! Finds members whose settings do not fit the cluster's authentication.

use super::{
    super::{ClusterReport, Finding, MemberReport, Severity, name},
    finding, needing_quorum,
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

/// Reports the members that have no user for requests without credentials.
pub(super) fn anonymous_user(report: &ClusterReport) -> Vec<Finding> {
    let lacks_user = |member: &&MemberReport| {
        member.page.as_ref().and_then(|page| page.value("conclave_anonymous_user_missing")) == Some(1.0)
    };
    let describe = |member: &MemberReport| {
        finding(
            "anonymous-user-missing",
            Severity::Error,
            format!(
                "{} has no anonymous user: its --registry-anonymous-user names none that exists",
                name(&member.member)
            ),
            "it refuses all DNS queries, and other discovery requests without credentials get no data",
            "create the user that the flag names, and let it read the services; if the flag is not set, set it too \
             (docs/discovery/overview.md)",
        )
    };
    report.members.iter().filter(lacks_user).map(describe).collect()
}

/// Passwords close the peer port only from a feature level on, which an upgraded cluster reaches when it is finalized.
pub(super) fn open_peer_port(report: &ClusterReport) -> Vec<Finding> {
    let is_open = |member: &&MemberReport| {
        member.page.as_ref().and_then(|page| page.value("conclave_peer_port_unguarded")) == Some(1.0)
    };
    let names: Vec<_> = report.members.iter().filter(is_open).map(|member| name(&member.member)).collect();
    if names.is_empty() {
        return Vec::new();
    }

    let step = if report.finalizable_level.is_some() {
        needing_quorum(report, "run `conclavectl upgrade finalize`, which rules out a rollback".to_owned())
    } else {
        "start every member with this version, and then finalize the upgrade if one is pending".to_owned()
    };
    vec![finding(
        "peer-port-open",
        Severity::Warning,
        format!("the peer port of {} stays open despite passwords, until the upgrade is finalized", names.join(", ")),
        "any host that reaches it can act as a member, and so read and change all data",
        format!("{step}. Until then, keep other hosts away from that port, or require peer certificates"),
    )]
}
