//! Rules about individual members.
//!
//! Each rule returns its findings for a [`ClusterReport`]. The arguments of `finding` are the rule's ID, the severity,
//! the problem, its consequence and the remedy. A member's `page` holds its metrics, if they were collected.

use super::{
    super::{ClusterReport, Finding, MemberReport, Reach, Severity, name},
    finding, free_space, needing_quorum,
};
use crate::text::{humanize, shell_word};

/// Tolerated lag in entries, for etcd, which does not report which entries are due.
const FALLBACK_MAX_LAG: u64 = 1_000;
/// Quota usage, in percent, that requires action.
const QUOTA_WARNING_PERCENT: i64 = 80;
/// Minimum log syncs for a meaningful 99th percentile.
const MIN_SYNCS: f64 = 100.0;
/// etcd's recommended p99 sync latency, in seconds. Above `TOO_SLOW_SYNC_S`, heartbeats suffer.
const SLOW_SYNC_S: f64 = 0.01;
const TOO_SLOW_SYNC_S: f64 = 0.1;
/// Minimum free disk space, in percent.
const MIN_FREE_PERCENT: f64 = 10.0;
const HOUR_S: i64 = 3_600;
const DAY_S: i64 = 24 * HOUR_S;
const CERTIFICATE_REMEDY: &str = "give it a certificate that --cacert verifies and that is valid for this address";

/// Applies `rule` to each member and its display name.
fn per_member(report: &ClusterReport, rule: impl Fn(&MemberReport, &str) -> Option<Finding>) -> Vec<Finding> {
    report.members.iter().filter_map(|member| rule(member, &name(&member.member))).collect()
}

/// Reports the members that are down.
pub(super) fn silent(report: &ClusterReport) -> Vec<Finding> {
    let voters = report.voters().count();
    let responding = report.running_voters();
    let quorum = voters / 2 + 1;
    let voter_consequence = match responding.checked_sub(quorum) {
        None if report.has_quorum() => "the cluster tolerates fewer failures".to_owned(),
        None => "writes fail until more voters respond".to_owned(),
        Some(0) => "the loss of one more voter stops all writes".to_owned(),
        Some(more) => {
            let normally = (voters - 1) / 2;
            format!("the number of further failures that the cluster tolerates is {more} instead of {normally}")
        }
    };

    per_member(report, |member_report, member_name| {
        let reason = member_report.status.as_ref().err().filter(|_| member_report.reach == Reach::Direct)?;
        let member = &member_report.member;
        let id = member.id;
        let consequence = if report.read_replicas.contains(&id) {
            "the read replica serves no clients"
        } else if member.is_learner {
            "the learner is not replicating the log"
        } else {
            &voter_consequence
        };

        // A member has no name until its first start.
        if member.name.is_empty() {
            let severity = if member.is_learner { Severity::Note } else { Severity::Error };
            let description =
                format!("{member_name} was registered and has never started ({})", member.peer_ur_ls.join(","));
            let remedy = if report.has_quorum() {
                format!("start it, or remove it with `conclavectl member remove {id:x}`")
            } else {
                "start it".to_owned()
            };
            return Some(finding("never-started", severity, description, consequence, remedy));
        }

        let remedy = if reason.is_about_certificate() {
            CERTIFICATE_REMEDY.to_owned()
        } else if !report.has_quorum() {
            "check its log and start it; a member cannot be removed without a quorum".to_owned()
        } else {
            // etcd reports no release, and cannot replace a member in place.
            let can_replace = !member.is_learner && report.members.iter().any(|other| other.release.is_some());
            let in_place = if can_replace {
                let word = shell_word(member_name.as_bytes());
                format!(" If it has lost its data, run `conclavectl cluster replace {word}` and let it join again.")
            } else {
                String::new()
            };
            format!(
                "check its log and start it.{in_place} If it is permanently lost, run \
                 `conclavectl member remove {id:x}` and add a new one (docs/operations/replacing-a-member.md)"
            )
        };
        let endpoint = member.client_ur_ls.join(",");
        let endpoint = if endpoint.is_empty() { endpoint } else { format!(" at {endpoint}") };
        let description = format!("{member_name} does not respond{endpoint}: {reason}");
        Some(finding("silent", Severity::Error, description, consequence, remedy))
    })
}

/// Reports the members that do not respond at their client URLs, but are not known to be down.
pub(super) fn unreachable(report: &ClusterReport) -> Vec<Finding> {
    per_member(report, |member, member_name| {
        let (state, reason) = match &member.reach {
            Reach::Direct => return None,
            Reach::Indirect(reason) => ("is running", reason),
            Reach::Unknown => ("may be running", member.status.as_ref().err()?),
        };
        let urls = member.member.client_ur_ls.join(",");
        let (severity, remedy) = if urls.is_empty() {
            (Severity::Note, "wait: a member publishes them soon after it starts, if the cluster has a quorum")
        } else if reason.is_about_certificate() {
            (Severity::Error, CERTIFICATE_REMEDY)
        } else if reason.is_rejection() {
            (Severity::Warning, "check --user, and the member's log")
        } else if !member.is_running() {
            (Severity::Warning, "add an address that reaches it to --endpoints, or check it on its own machine")
        } else if report.is_from_outside() {
            (
                Severity::Note,
                "this is normal behind a forwarded port or a load balancer; otherwise check --advertise-client-urls",
            )
        } else {
            (Severity::Warning, "check its --advertise-client-urls, and any firewall on the way")
        };

        let place = if urls.is_empty() { urls } else { format!(" at {urls}") };
        let description = format!("{member_name} {state}, but is unreachable from here{place}: {reason}");
        Some(finding("unreachable", severity, description, "clients on this machine cannot use that address", remedy))
    })
}

/// Reports the members that know no leader although the cluster has one.
pub(super) fn cut_off(report: &ClusterReport) -> Vec<Finding> {
    per_member(report, |member, member_name| {
        let status = member.status.as_ref().ok()?;
        // A member that does not share its status has no header.
        let is_cut_off = status.header.is_some() && status.leader == 0 && report.leader().is_some();
        is_cut_off.then(|| {
            finding(
                "cut-off",
                Severity::Error,
                format!("{member_name} is cut off from the leader"),
                "it sends its clients to other members, and does not count towards the quorum",
                "wait if it has just started; otherwise check the network to its peers, its peer certificate and its log",
            )
        })
    })
}

pub(super) fn drained(report: &ClusterReport) -> Vec<Finding> {
    per_member(report, |member, member_name| {
        let endpoint = member.member.client_ur_ls.first().map_or("URL", String::as_str);
        member.is_draining.then(|| {
            finding(
                "drained",
                Severity::Warning,
                format!("{member_name} is drained"),
                "it sends its clients to other members, and fails its readiness check",
                format!("restart it, or run `conclavectl cluster drain --undo --endpoints={endpoint}`"),
            )
        })
    })
}

/// Reports lagging members, and learners that can be promoted. A read replica is a learner that is never promoted.
pub(super) fn lag(report: &ClusterReport) -> Vec<Finding> {
    let reported_due = report.members.iter().map(|member| member.due_index).filter(|index| *index > 0).max();
    let due = reported_due.unwrap_or(report.highest_commit_index().saturating_sub(FALLBACK_MAX_LAG));
    per_member(report, |member, member_name| {
        let applied = member.status.as_ref().ok()?.raft_applied_index;
        let lag = report.highest_commit_index().saturating_sub(applied);
        let awaits_promotion = member.member.is_learner && !report.read_replicas.contains(&member.member.id);
        if applied < due {
            return Some(finding(
                "lag",
                if awaits_promotion { Severity::Note } else { Severity::Error },
                format!("{member_name} is {lag} {} behind", if lag == 1 { "entry" } else { "entries" }),
                if awaits_promotion { "it cannot be promoted yet" } else { "its serializable reads return stale data" },
                "wait if it has just started; otherwise check its disk, network and log",
            ));
        }
        awaits_promotion.then(|| {
            finding(
                "learner",
                Severity::Note,
                format!("{member_name} is a learner and has caught up"),
                "a learner does not count towards the quorum",
                needing_quorum(
                    report,
                    format!("make it a voter with `conclavectl member promote {:x}`", member.member.id),
                ),
            )
        })
    })
}

pub(super) fn quota(report: &ClusterReport) -> Vec<Finding> {
    per_member(report, |member, member_name| {
        let status = member.status.as_ref().ok()?;
        let percent = |bytes: i64| bytes / (status.db_size_quota / 100).max(1);
        if status.db_size_quota <= 0 || percent(status.db_size) < QUOTA_WARNING_PERCENT {
            return None;
        }

        let size = |bytes: i64| humanize(u64::try_from(bytes).unwrap_or_default());
        let description = format!(
            "{member_name} has used {}% of its quota of {}; {} are in use",
            percent(status.db_size),
            size(status.db_size_quota),
            size(status.db_size_in_use)
        );
        let remedy = if percent(status.db_size_in_use) < QUOTA_WARNING_PERCENT {
            "`conclavectl defrag --cluster` reclaims unused space".to_owned()
        } else {
            format!(
                "{}; or raise the quota with `conclavectl quota storage SIZE` or --quota-backend-bytes",
                free_space(report)
            )
        };
        Some(finding("quota", Severity::Warning, description, "at 100% all writes are rejected", remedy))
    })
}

/// Reports a member's own errors, except alarms and a missing leader, which are reported once per cluster.
pub(super) fn member_errors(report: &ClusterReport) -> Vec<Finding> {
    let findings_of = |member: &MemberReport| {
        let errors = member.status.as_ref().map(|status| status.errors.clone()).unwrap_or_default();
        let own = errors.into_iter().filter(|error| !error.contains("no leader") && !error.contains("alarm"));
        let member_name = name(&member.member);
        own.map(move |error| {
            let description = format!("{member_name} reports: {error}");
            finding("complaint", Severity::Error, description, "the member may reject requests", "check its log")
        })
    };
    report.members.iter().flat_map(findings_of).collect()
}

pub(super) fn disk_speed(report: &ClusterReport) -> Vec<Finding> {
    per_member(report, |member, member_name| {
        let syncs = member.page.as_ref()?.histogram("etcd_disk_wal_fsync_duration_seconds", &[])?;
        let p99_s = syncs.quantile(0.99)?;
        let is_slow = p99_s > SLOW_SYNC_S && syncs.count() >= MIN_SYNCS;
        if !is_slow {
            return None;
        }

        Some(finding(
            "slow-disk",
            if p99_s > TOO_SLOW_SYNC_S { Severity::Warning } else { Severity::Note },
            format!(
                "the disk of {member_name} is slow: its 99th percentile log sync latency since startup is up to {:.0} ms",
                p99_s * 1e3
            ),
            "every write waits for the disks of a majority, and a leader that waits too long is replaced",
            "put the data directory on a dedicated disk, preferably an SSD; check the disk's load with `iostat -x 1`",
        ))
    })
}

pub(super) fn disk_space(report: &ClusterReport) -> Vec<Finding> {
    per_member(report, |member, member_name| {
        let page = member.page.as_ref()?;
        let free = page.value("conclave_disk_free_bytes")?;
        let total = page.value("conclave_disk_total_bytes")?;
        // The member sets this gauge when its free space falls below its own threshold.
        let is_scarce = page.value("conclave_disk_scarce").is_some_and(|gauge| gauge > 0.0);
        if !is_scarce && free * 100.0 > total * MIN_FREE_PERCENT {
            return None;
        }

        let remaining = humanize(free as u64);
        Some(finding(
            "disk-full",
            if is_scarce { Severity::Error } else { Severity::Warning },
            format!("the disk of {member_name} has {remaining} left, {:.0}% of it", free * 100.0 / total.max(1.0)),
            if is_scarce {
                "it exits when the disk is full, and writes that add data are rejected unless a majority has space"
            } else {
                "writes that add data will be rejected before the disk is full"
            },
            "free space on the file system of its data directory, or make it larger",
        ))
    })
}

/// The end of the certificate on one of a member's ports.
struct Expiry {
    listener: String,
    not_after: i64,
    /// How long before `not_after` the certificate is reported.
    notice_s: i64,
}

fn expiries(member: &MemberReport) -> Vec<Expiry> {
    let mut expiries = Vec::new();
    // The TLS handshake gives the whole lifetime of the client port's certificate.
    if let Some(cert) = member.certificate {
        let lifetime_s = cert.not_after - cert.not_before;
        let notice_s = (lifetime_s / 4).min(30 * DAY_S);
        expiries.push(Expiry { listener: "client".to_owned(), not_after: cert.not_after, notice_s });
    }

    // Metrics give only each port's expiry. The label `door` names the port.
    let Some(page) = &member.page else {
        // Without them, it is known only which certificates have expired, and not when.
        let unlisted =
            member.expired_certificates.iter().filter(|port| *port != "client" || member.certificate.is_none());
        expiries.extend(unlisted.map(|port| Expiry { listener: port.clone(), not_after: 0, notice_s: DAY_S }));
        return expiries;
    };
    for (listener, not_after) in page.by("conclave_tls_certificate_not_after_seconds", "door") {
        let is_known = listener == "client" && member.certificate.is_some();
        if !is_known {
            expiries.push(Expiry { listener: listener.to_owned(), not_after: not_after as i64, notice_s: 7 * DAY_S });
        }
    }
    expiries
}

/// Reports expiring certificates. If a certificate's lifetime is known, the notice scales with it, so a short-lived
/// certificate that is renewed on time is not reported. Otherwise the notice is a week.
pub(super) fn certificates(report: &ClusterReport) -> Vec<Finding> {
    let now = report.inspection.now;
    let findings_of = |member: &MemberReport| {
        let member_name = name(&member.member);
        let expiring = expiries(member).into_iter().filter(move |expiry| expiry.not_after - now < expiry.notice_s);
        expiring.map(move |Expiry { listener, not_after, .. }| {
            let days = (not_after - now) / DAY_S;
            let hours = (not_after - now) / HOUR_S;
            let when = match not_after - now {
                remaining if remaining <= 0 => "has expired".to_owned(),
                remaining if remaining < 2 * DAY_S => format!("expires in {hours} hours"),
                _ => format!("expires in {days} days"),
            };
            finding(
                "certificate",
                if not_after <= now { Severity::Error } else { Severity::Warning },
                format!("the certificate that {member_name} presents on its {listener} port {when}"),
                "clients and peers reject an expired certificate",
                "replace the certificate file; `conclavectl cluster certificates` shows its path and whether the new \
                 one is in use",
            )
        })
    };
    report.members.iter().flat_map(findings_of).collect()
}
