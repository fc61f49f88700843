//! Rules about `--anonymous-user`, which serves calls without credentials while the clients get their passwords.

use std::collections::BTreeMap;

use conclave_wire::conclave::admin::v1::{AnonymousAccess, AnonymousClient};

use super::{
    super::{ClusterReport, Finding, Severity, name},
    finding,
};

/// A client that has been idle for longer may have got its password since.
const RECENT_SECONDS: u64 = 60;
const MAX_NAMED_CLIENTS: usize = 50;

/// Returns the names of the members whose setting is `selected`. It gets `None` for a member that has not told its own.
fn members(report: &ClusterReport, selected: impl Fn(Option<&AnonymousAccess>) -> bool) -> Option<String> {
    let members = report.members.iter().filter(|member| selected(member.anonymous_access.as_ref()));
    let names: Vec<_> = members.map(|member| name(&member.member)).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns the settings of the members that have the flag.
fn settings(report: &ClusterReport) -> impl Iterator<Item = &AnonymousAccess> {
    let known = report.members.iter().filter_map(|member| member.anonymous_access.as_ref());
    known.filter(|access| !access.user.is_empty())
}

pub(super) fn flag(report: &ClusterReport) -> Vec<Finding> {
    let mut users: Vec<_> = settings(report).map(|access| access.user.as_str()).collect();
    users.sort_unstable();
    users.dedup();

    let describe = |user: &str| {
        let members = members(report, |access| access.is_some_and(|access| access.user == user))?;
        Some(if settings(report).any(|access| access.user == user && access.user_missing) {
            finding(
                "anonymous-access-no-user",
                Severity::Warning,
                format!("--anonymous-user={user} is set on {members}, but that user does not exist"),
                "while authentication is on, calls without credentials fail",
                "create the user, or remove the flag (docs/operations/auth.md)",
            )
        } else {
            finding(
                "anonymous-access",
                Severity::Warning,
                format!("--anonymous-user={user} is set on {members}"),
                "every caller of the client port has that user's rights, without a password",
                "once authentication is on and every client logs in, restart each member without the flag \
                 (docs/operations/auth.md)",
            )
        })
    };
    users.into_iter().filter_map(describe).collect()
}

pub(super) fn members_without_flag(report: &ClusterReport) -> Vec<Finding> {
    let without = members(report, |access| access.is_some_and(|access| access.user.is_empty()));
    let Some(members) = without.filter(|_| settings(report).next().is_some()) else { return Vec::new() };
    vec![finding(
        "anonymous-access-partial",
        Severity::Warning,
        format!("--anonymous-user is not set on {members}, unlike on other members"),
        "while authentication is on, calls without credentials fail there",
        "set it on all members before you enable authentication, or finish removing it. It needs Conclave 0.8",
    )]
}

/// Lists the clients that removing the flag would cut off.
pub(super) fn clients(report: &ClusterReport) -> Vec<Finding> {
    if settings(report).next().is_none() {
        return Vec::new();
    }
    let all = merged_clients(report);
    let (recent, earlier) = all.split_at(all.partition_point(|client| client.idle_seconds < RECENT_SECONDS));

    let mut findings = Vec::new();
    if !recent.is_empty() {
        findings.push(finding(
            "anonymous-clients",
            Severity::Warning,
            format!("clients without credentials in the last minute: {}", list(recent)),
            "removing --anonymous-user would cut them off",
            "give each its credentials once authentication is on, and restart it. A proxy's address stands for its clients",
        ));
    }
    if !earlier.is_empty() {
        findings.push(finding(
            "anonymous-clients-earlier",
            Severity::Note,
            format!("earlier clients without credentials: {}", list(earlier)),
            "removing --anonymous-user would cut off those that only run now and then",
            "check that each has ended, or has got its credentials since",
        ));
    }

    let hides_clients = |access: &AnonymousAccess| {
        !access.user.is_empty() && access.clients.as_ref().is_none_or(|clients| clients.incomplete)
    };
    if let Some(members) = members(report, |access| access.is_none_or(hides_clients)) {
        findings.push(finding(
            "anonymous-clients-unknown",
            Severity::Warning,
            format!("not all clients without credentials are known for {members}"),
            "removing --anonymous-user may cut off clients that are not listed",
            "run `conclavectl doctor` as root, where it reaches each member's client URL. A member that has seen too many \
             clients lists the most recent ones, until it restarts",
        ));
    }
    findings
}

/// Returns each client of any member once, the most recent first.
fn merged_clients(report: &ClusterReport) -> Vec<&AnonymousClient> {
    let mut latest = BTreeMap::new();
    for client in settings(report).filter_map(|access| access.clients.as_ref()).flat_map(|clients| &clients.seen) {
        let known = latest.entry((&client.address, &client.program)).or_insert(client);
        if client.idle_seconds < known.idle_seconds {
            *known = client;
        }
    }

    let mut clients: Vec<_> = latest.into_values().collect();
    clients.sort_by_key(|client| client.idle_seconds);
    clients
}

fn list(clients: &[&AnonymousClient]) -> String {
    let describe = |AnonymousClient { address, program, idle_seconds }: &AnonymousClient| {
        let address = if address.is_empty() { "a Unix socket" } else { address };
        if *idle_seconds < RECENT_SECONDS {
            format!("{address} ({program})")
        } else {
            format!("{address} ({program}) {} min ago", idle_seconds / 60)
        }
    };

    let mut named: Vec<_> = clients.iter().copied().take(MAX_NAMED_CLIENTS).map(describe).collect();
    if clients.len() > named.len() {
        named.push(format!("and {} more", clients.len() - named.len()));
    }
    named.join(", ")
}
