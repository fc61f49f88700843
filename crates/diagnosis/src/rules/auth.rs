//! Finds members whose settings do not fit the cluster's authentication.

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
