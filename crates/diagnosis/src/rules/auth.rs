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

/// Whether authentication is off although there are users, as it is just before it is enabled.
fn is_being_prepared(report: &ClusterReport) -> bool {
    report.inspection.users.as_ref().is_some_and(|users| !users.enabled && !users.names.is_empty())
}

/// Reports the members that have no user for discovery requests without credentials, or will have none.
pub(super) fn anonymous_user(report: &ClusterReport) -> Vec<Finding> {
    let describe = |member: &MemberReport| {
        let page = member.page.as_ref()?;
        let has_cause = |cause| page.sum("conclave_anonymous_user_problem", &[("cause", cause)]) == Some(1.0);
        let is_missing_now = page.value("conclave_anonymous_user_missing") == Some(1.0);
        let (problem, remedy) = if has_cause("unset") {
            ("serves DNS without --registry-anonymous-user", "restart it with that flag, and name a user that may read")
        } else if has_cause("nonexistent") {
            ("has a --registry-anonymous-user that does not exist", "create that user, and let it read")
        } else if is_missing_now {
            // A member of 0.7 does not tell the cause.
            ("has no --registry-anonymous-user, or one that does not exist", "name a user in that flag that may read")
        } else {
            return None;
        };

        let description = format!("{} {problem}", name(&member.member));
        let remedy = format!("{remedy} the services (docs/discovery/overview.md)");
        let effect = "it refuses all DNS queries, and other discovery requests without credentials get no data";
        if is_missing_now {
            return Some(finding("anonymous-user-missing", Severity::Error, description, effect, remedy));
        }
        let later = format!("once authentication is enabled, {effect}");
        is_being_prepared(report).then(|| finding("anonymous-user-needed", Severity::Note, description, later, remedy))
    };
    report.members.iter().filter_map(describe).collect()
}

/// While authentication is off, no client has a token, so members cannot tell which ones lack credentials.
pub(super) fn clients_before_enabling(report: &ClusterReport) -> Vec<Finding> {
    let mut known = report.members.iter().filter_map(|member| member.anonymous_access.as_ref()).peekable();
    let lacks_flag = known.peek().is_some() && known.all(|access| access.user.is_empty());
    if !is_being_prepared(report) || !lacks_flag {
        return Vec::new();
    }
    vec![finding(
        "auth-not-enabled",
        Severity::Note,
        "users exist, but authentication is off, and no member has --anonymous-user",
        "enabling authentication now would cut off all connected clients without credentials",
        "if clients already use the cluster, first restart the members with --anonymous-user. This report then lists \
         those clients (docs/operations/auth.md)",
    )]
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
