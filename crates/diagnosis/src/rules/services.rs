//! Rules about failures that a program may not notice: a refused registration, and a lock that is never granted.

use std::collections::{BTreeMap, BTreeSet};

use conclave_wire::conclave::admin::v1::{BlockedLock, RefusedRegistration};

use super::{
    super::{ClusterReport, Finding, Severity, name},
    finding,
};
use crate::text::quote;

/// An older refusal is only a note, because its program may have ended.
const RECENT_SECONDS: u64 = 3600;
const MAX_DESCRIBED_SERVICES: usize = 20;

/// The refusals of one service that have the same remedy and consequence.
struct Group<'a> {
    latest: &'a RefusedRegistration,
    members: BTreeSet<String>,
    /// The ID and source of each registration.
    registrations: BTreeSet<(&'a str, &'a str)>,
}

pub(super) fn refused_registrations(report: &ClusterReport) -> Vec<Finding> {
    let mut groups = BTreeMap::new();
    let mut is_incomplete = false;
    for member in &report.members {
        let Some(known) = &member.refused_registrations else { continue };
        is_incomplete |= known.incomplete;
        for refused in &known.refused {
            let new = || Group { latest: refused, members: BTreeSet::new(), registrations: BTreeSet::new() };
            let group = groups.entry((&refused.service, &refused.remedy, refused.has_successor)).or_insert_with(new);
            group.members.insert(name(&member.member));
            group.registrations.insert((&refused.id, &refused.source));
            if refused.age_seconds < group.latest.age_seconds {
                group.latest = refused;
            }
        }
    }

    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|group| group.latest.age_seconds);
    let mut findings: Vec<_> = groups.iter().take(MAX_DESCRIBED_SERVICES).map(describe_refusals).collect();
    if is_incomplete || groups.len() > MAX_DESCRIBED_SERVICES {
        findings.push(finding(
            "registrations-refused-more",
            Severity::Note,
            "more registrations were refused than are listed",
            "other services may lack instances too",
            "correct the listed ones, and search the members' logs for \"refused a registration\"",
        ));
    }
    findings
}

fn describe_refusals(Group { latest, members, registrations }: &Group<'_>) -> Finding {
    let RefusedRegistration { service, id, source, reason, remedy, age_seconds, has_successor } = latest;
    let subject = if service.is_empty() { String::new() } else { format!(" of {}", quote(service.as_bytes())) };
    let id = if id.is_empty() { String::new() } else { format!("{} ", quote(id.as_bytes())) };
    let others =
        if registrations.len() > 1 { format!(", and {} more", registrations.len() - 1) } else { String::new() };
    let members = Vec::from_iter(members.iter().map(String::as_str)).join(", ");
    let consequence = if *has_successor {
        "another instance of the service has been registered from there since, so this may be corrected"
    } else {
        "the registration has had no effect, although its program may report success"
    };
    finding(
        "registration-refused",
        if *age_seconds < RECENT_SECONDS && !has_successor { Severity::Warning } else { Severity::Note },
        format!(
            "a registration{subject} was refused {} min ago ({id}from {source}{others}; seen by {members}): {}",
            age_seconds / 60,
            quote(reason.as_bytes())
        ),
        consequence,
        format!("{remedy}. Then restart the program, unless it registers again by itself"),
    )
}

pub(super) fn blocked_locks(report: &ClusterReport) -> Vec<Finding> {
    let describe = |BlockedLock { prefix, key, ahead, behind, has_instance }: &BlockedLock| {
        let lock = quote(prefix.strip_suffix(b"/").unwrap_or(prefix));
        let waiting = match behind {
            0 => "the next candidate will wait".to_owned(),
            1 => "1 candidate waits".to_owned(),
            _ => format!("{behind} candidates wait"),
        };
        let consequence = match (ahead, behind) {
            (0, _) => "no candidate gets the lock while that key exists",
            (_, 0) => "a candidate that starts or restarts never gets the lock while that key exists",
            _ => "once the older candidates have stopped, none takes over while that key exists",
        };
        // Other programs name keys after their leases too, for example to show their presence.
        let (severity, subject) = if *has_instance {
            (Severity::Warning, format!("for the lock or election {lock}"))
        } else {
            (Severity::Note, format!("if {lock} is a lock or election"))
        };
        finding(
            "lock-blocked",
            severity,
            format!("{subject}, {waiting} behind {}, which is no candidate", quote(key)),
            consequence,
            format!(
                "rename the lock in all of its programs at once, or move the other keys out of {}. A service takes \
                 that prefix for its instances, so it needs another name than the lock",
                quote(prefix)
            ),
        )
    };
    report.inspection.blocked_locks.iter().flat_map(|blocked| &blocked.locks).map(describe).collect()
}
