//! Rules about individual members.

use super::{
    super::{ClusterReport, Finding, MemberReport, Severity, name},
    finding, free_space, needing_quorum,
};
use crate::text::humanize;

/// Tolerated lag in entries, allowing for a write burst between two responses.
const LAG: u64 = 1_000;
/// Quota usage, in percent, that requires action.
const FULL: i64 = 80;
/// Minimum log syncs for a meaningful 99th percentile.
const WRITES: f64 = 100.0;
/// etcd's recommended p99 sync latency, in seconds. Above `TOO_SLOW`, heartbeats suffer.
const SLOW: f64 = 0.01;
const TOO_SLOW: f64 = 0.1;
/// Minimum free disk space, in percent.
const FREE: f64 = 10.0;
const DAY: i64 = 86_400;

fn each(report: &ClusterReport, rule: impl Fn(&MemberReport, &str) -> Option<Finding>) -> Vec<Finding> {
    report.members.iter().filter_map(|member| rule(member, &name(&member.member))).collect()
}

pub(super) fn silent(report: &ClusterReport) -> Vec<Finding> {
    let (voters, up) =
        (report.voters().count(), report.voters().filter(|member_report| member_report.status.is_ok()).count());
    let spare = match up.checked_sub(voters / 2 + 1) {
        None => "writes fail until more voters respond".to_owned(),
        Some(0) => "the loss of one more voter stops all writes".to_owned(),
        Some(more) => {
            format!("the number of further failures that the cluster tolerates is {more} instead of {}", more + 1)
        }
    };
    each(report, |member_report, actor| {
        let reason = member_report.status.as_ref().err()?;
        let (member, id) = (&member_report.member, member_report.member.id);
        let spare = if report.read_replicas.contains(&id) {
            "the read replica serves no clients"
        } else if member.is_learner {
            "the learner is not replicating the log"
        } else {
            &spare
        };
        if member.name.is_empty() {
            let weight = if member.is_learner { Severity::Note } else { Severity::Wrong };
            let description = format!("{actor} was registered and has never started ({})", member.peer_ur_ls.join(","));
            let todo = if report.has_quorum() {
                format!("start it, or remove it with `conclavectl member remove {id:x}`")
            } else {
                "start it".to_owned()
            };
            return Some(finding("never-started", weight, description, spare, todo));
        }
        let todo = if reason.contains("certificate") {
            "give it a certificate that --cacert verifies and that is valid for this address".to_owned()
        } else if !report.has_quorum() {
            "check its log and start it; a member cannot be removed without a quorum".to_owned()
        } else {
            format!(
                "check its log and start it; if it is permanently lost, run `conclavectl member remove {id:x}` and \
                 add a new member"
            )
        };
        let endpoint = member.client_ur_ls.join(",");
        let endpoint = if endpoint.is_empty() { endpoint } else { format!(" at {endpoint}") };
        let description = format!("{actor} does not respond{endpoint}: {reason}");
        Some(finding("silent", Severity::Wrong, description, spare, todo))
    })
}

pub(super) fn lag(report: &ClusterReport) -> Vec<Finding> {
    each(report, |member, actor| {
        let lag = report.newest().saturating_sub(member.status.as_ref().ok()?.raft_applied_index);
        let learner = member.member.is_learner && !report.read_replicas.contains(&member.member.id);
        if lag > LAG {
            return Some(finding(
                "lag",
                if learner { Severity::Note } else { Severity::Wrong },
                format!("{actor} is {lag} entries behind"),
                if learner { "it cannot be promoted yet" } else { "its serializable reads return stale data" },
                "wait if it has just started; otherwise check its disk, network and log",
            ));
        }
        learner.then(|| {
            finding(
                "learner",
                Severity::Note,
                format!("{actor} is a learner and has caught up"),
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
    each(report, |member, actor| {
        let status = member.status.as_ref().ok()?;
        let percent = |bytes: i64| bytes / (status.db_size_quota / 100).max(1);
        if status.db_size_quota <= 0 || percent(status.db_size) < FULL {
            return None;
        }
        let size = |bytes: i64| humanize(u64::try_from(bytes).unwrap_or_default());
        let description = format!(
            "{actor} has used {}% of its quota of {}; {} are in use",
            percent(status.db_size),
            size(status.db_size_quota),
            size(status.db_size_in_use)
        );
        let todo = if percent(status.db_size_in_use) < FULL {
            "`conclavectl defrag --cluster` reclaims unused space".to_owned()
        } else {
            format!(
                "{}; or raise the quota with `conclavectl quota storage SIZE` or --quota-backend-bytes",
                free_space(report)
            )
        };
        Some(finding("quota", Severity::Soon, description, "at 100% all writes are rejected", todo))
    })
}

/// Reports a member's own errors, except alarms and a missing leader, which are reported once per cluster.
pub(super) fn member_errors(report: &ClusterReport) -> Vec<Finding> {
    let of = |member: &MemberReport| {
        let errors = member.status.as_ref().map(|status| status.errors.clone()).unwrap_or_default();
        let own = errors.into_iter().filter(|error| !error.contains("no leader") && !error.contains("alarm"));
        let actor = name(&member.member);
        own.map(move |error| {
            let description = format!("{actor} reports: {error}");
            finding("complaint", Severity::Wrong, description, "the member may reject requests", "check its log")
        })
    };
    report.members.iter().flat_map(of).collect()
}

pub(super) fn disk_speed(report: &ClusterReport) -> Vec<Finding> {
    each(report, |member, actor| {
        let syncs = member.page.as_ref()?.histogram("etcd_disk_wal_fsync_duration_seconds", &[])?;
        let slowest = syncs.quantile(0.99).filter(|slowest| *slowest > SLOW && syncs.count() >= WRITES)?;
        Some(finding(
            "slow-disk",
            if slowest > TOO_SLOW { Severity::Soon } else { Severity::Note },
            format!(
                "the disk of {actor} is slow: its 99th percentile log sync latency since startup is up to {:.0} ms",
                slowest * 1e3
            ),
            "every write waits for the disks of a majority, and a leader that waits too long is replaced",
            "put the data directory on a dedicated disk, preferably an SSD; check the disk's load with `iostat -x 1`",
        ))
    })
}

pub(super) fn disk_space(report: &ClusterReport) -> Vec<Finding> {
    each(report, |member, actor| {
        let page = member.page.as_ref()?;
        let (free, all) = (page.value("conclave_disk_free_bytes")?, page.value("conclave_disk_total_bytes")?);
        let low = page.value("conclave_disk_scarce").is_some_and(|low| low > 0.0);
        if !low && free * 100.0 > all * FREE {
            return None;
        }
        let remaining = humanize(free as u64);
        Some(finding(
            "disk-full",
            if low { Severity::Wrong } else { Severity::Soon },
            format!("the disk of {actor} has {remaining} left, {:.0}% of it", free * 100.0 / all.max(1.0)),
            if low {
                "writes that add data are rejected"
            } else {
                "writes that add data will be rejected before the disk is full"
            },
            "free space on the file system of its data directory, or make it larger",
        ))
    })
}

/// Reports expiring certificates. The threshold scales with lifetime, so short-lived ones renewed on time are not
/// reported.
pub(super) fn certificates(report: &ClusterReport) -> Vec<Finding> {
    let now = report.inspection.now;
    let of = |member: &MemberReport| {
        let cert = member.certificate.map(|cert| {
            let lifetime = cert.not_after - cert.not_before;
            ("client".to_owned(), cert.not_after, (lifetime / 4).min(30 * DAY))
        });
        let listeners =
            member.page.iter().flat_map(|page| page.by("conclave_tls_certificate_not_after_seconds", "door"));
        let others = listeners.filter(|(listener, _)| *listener != "client" || cert.is_none());
        let others: Vec<_> = others.map(|(listener, ends)| (listener.to_owned(), ends as i64, 7 * DAY)).collect();
        let actor = name(&member.member);
        let expiring = cert.into_iter().chain(others).filter(move |(_, ends, early)| ends - now < *early);
        expiring.map(move |(listener, ends, _)| {
            let (days, hours) = ((ends - now) / DAY, (ends - now) / 3600);
            let when = match ends - now {
                remaining if remaining <= 0 => "has expired".to_owned(),
                remaining if remaining < 2 * DAY => format!("expires in {hours} hours"),
                _ => format!("expires in {days} days"),
            };
            finding(
                "certificate",
                if ends <= now { Severity::Wrong } else { Severity::Soon },
                format!("the certificate that {actor} presents on its {listener} port {when}"),
                "clients and peers reject an expired certificate",
                "replace the certificate file; `conclavectl cluster certificates` shows its path and whether the new \
                 one is in use",
            )
        })
    };
    report.members.iter().flat_map(of).collect()
}
