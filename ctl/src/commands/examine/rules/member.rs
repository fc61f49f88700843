//! Rules about individual members.

use super::{
    super::{Finding, Picture, Seen, Weight, name},
    finding,
};
use crate::print::humanize;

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

fn each(picture: &Picture, rule: impl Fn(&Seen, &str) -> Option<Finding>) -> Vec<Finding> {
    picture.members.iter().filter_map(|seen| rule(seen, &name(&seen.member))).collect()
}

pub(super) fn silent(picture: &Picture) -> Vec<Finding> {
    let (voters, up) = (picture.voters().count(), picture.voters().filter(|seen| seen.status.is_ok()).count());
    let spare = match up.checked_sub(voters / 2 + 1) {
        None => "writes fail until more voters respond".to_owned(),
        Some(0) => "the loss of one more voter stops all writes".to_owned(),
        Some(more) => {
            format!("the number of further failures that the cluster tolerates is {more} instead of {}", more + 1)
        }
    };
    each(picture, |seen, who| {
        let why = seen.status.as_ref().err()?;
        let (member, id) = (&seen.member, seen.member.id);
        let spare = if member.is_learner { "the learner is not replicating the log" } else { &spare };
        if member.name.is_empty() {
            let weight = if member.is_learner { Weight::Note } else { Weight::Wrong };
            let what = format!("{who} was registered and has never started ({})", member.peer_ur_ls.join(","));
            let todo = format!("start it, or remove it with `conclavectl member remove {id:x}`");
            return Some(finding("never-started", weight, what, spare, todo));
        }
        let todo = if why.contains("certificate") {
            "give it a certificate that --cacert verifies and that is valid for this address".to_owned()
        } else {
            format!(
                "check its log and start it; if it is permanently lost, run `conclavectl member remove {id:x}` and \
                 add a new member"
            )
        };
        let place = member.client_ur_ls.join(",");
        let place = if place.is_empty() { place } else { format!(" at {place}") };
        let what = format!("{who} does not respond{place}: {why}");
        Some(finding("silent", Weight::Wrong, what, spare, todo))
    })
}

pub(super) fn lag(picture: &Picture) -> Vec<Finding> {
    each(picture, |seen, who| {
        let lag = picture.newest().saturating_sub(seen.status.as_ref().ok()?.raft_applied_index);
        let learner = seen.member.is_learner;
        if lag > LAG {
            return Some(finding(
                "lag",
                if learner { Weight::Note } else { Weight::Wrong },
                format!("{who} is {lag} entries behind"),
                if learner { "it cannot be promoted yet" } else { "its serializable reads return stale data" },
                "wait if it has just started; otherwise check its disk, network and log",
            ));
        }
        learner.then(|| {
            finding(
                "learner",
                Weight::Note,
                format!("{who} is a learner and has caught up"),
                "a learner does not count towards the quorum",
                format!("make it a voter with `conclavectl member promote {:x}`", seen.member.id),
            )
        })
    })
}

pub(super) fn quota(picture: &Picture) -> Vec<Finding> {
    each(picture, |seen, who| {
        let status = seen.status.as_ref().ok()?;
        let percent = |bytes: i64| bytes / (status.db_size_quota / 100).max(1);
        if status.db_size_quota <= 0 || percent(status.db_size) < FULL {
            return None;
        }
        let size = |bytes: i64| humanize(u64::try_from(bytes).unwrap_or_default());
        let what = format!(
            "{who} has used {}% of its quota of {}; {} are in use",
            percent(status.db_size),
            size(status.db_size_quota),
            size(status.db_size_in_use)
        );
        let todo = if percent(status.db_size_in_use) < FULL {
            "`conclavectl defrag --cluster` reclaims unused space".to_owned()
        } else {
            format!(
                "`conclavectl compaction {}`, delete unneeded keys, `conclavectl defrag --cluster`; or raise \
                 --quota-backend-bytes",
                picture.revision()
            )
        };
        Some(finding("quota", Weight::Soon, what, "at 100% all writes are rejected", todo))
    })
}

/// Reports a member's own errors, except alarms and a missing leader, which are reported once per cluster.
pub(super) fn complaints(picture: &Picture) -> Vec<Finding> {
    let of = |seen: &Seen| {
        let errors = seen.status.as_ref().map(|status| status.errors.clone()).unwrap_or_default();
        let own = errors.into_iter().filter(|error| !error.contains("no leader") && !error.contains("alarm"));
        let who = name(&seen.member);
        own.map(move |error| {
            let what = format!("{who} reports: {error}");
            finding("complaint", Weight::Wrong, what, "the member may reject requests", "check its log")
        })
    };
    picture.members.iter().flat_map(of).collect()
}

pub(super) fn disk_speed(picture: &Picture) -> Vec<Finding> {
    each(picture, |seen, who| {
        let syncs = seen.page.as_ref()?.histogram("etcd_disk_wal_fsync_duration_seconds", &[])?;
        let slowest = syncs.quantile(0.99).filter(|slowest| *slowest > SLOW && syncs.count() >= WRITES)?;
        Some(finding(
            "slow-disk",
            if slowest > TOO_SLOW { Weight::Soon } else { Weight::Note },
            format!(
                "the disk of {who} is slow: its 99th percentile log sync latency since startup is up to {:.0} ms",
                slowest * 1e3
            ),
            "every write waits for the disks of a majority, and a leader that waits too long is replaced",
            "put the data directory on a dedicated disk, preferably an SSD; check the disk's load with `iostat -x 1`",
        ))
    })
}

pub(super) fn disk_room(picture: &Picture) -> Vec<Finding> {
    each(picture, |seen, who| {
        let page = seen.page.as_ref()?;
        let (free, all) = (page.value("conclave_disk_free_bytes")?, page.value("conclave_disk_total_bytes")?);
        let scarce = page.value("conclave_disk_scarce").is_some_and(|scarce| scarce > 0.0);
        if !scarce && free * 100.0 > all * FREE {
            return None;
        }
        let left = humanize(free as u64);
        Some(finding(
            "disk-full",
            if scarce { Weight::Wrong } else { Weight::Soon },
            format!("the disk of {who} has {left} left, {:.0}% of it", free * 100.0 / all.max(1.0)),
            if scarce {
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
pub(super) fn certificates(picture: &Picture) -> Vec<Finding> {
    let now = picture.closer.now;
    let of = |seen: &Seen| {
        let shown = seen.certificate.map(|shown| {
            let life = shown.not_after - shown.not_before;
            ("client".to_owned(), shown.not_after, (life / 4).min(30 * DAY))
        });
        let doors = seen.page.iter().flat_map(|page| page.by("conclave_tls_certificate_not_after_seconds", "door"));
        let others = doors.filter(|(door, _)| *door != "client" || shown.is_none());
        let others: Vec<_> = others.map(|(door, ends)| (door.to_owned(), ends as i64, 7 * DAY)).collect();
        let who = name(&seen.member);
        let ending = shown.into_iter().chain(others).filter(move |(_, ends, early)| ends - now < *early);
        ending.map(move |(door, ends, _)| {
            let (days, hours) = ((ends - now) / DAY, (ends - now) / 3600);
            let when = match ends - now {
                left if left <= 0 => "has expired".to_owned(),
                left if left < 2 * DAY => format!("expires in {hours} hours"),
                _ => format!("expires in {days} days"),
            };
            finding(
                "certificate",
                if ends <= now { Weight::Wrong } else { Weight::Soon },
                format!("the certificate that {who} presents on its {door} port {when}"),
                "clients and peers reject an expired certificate",
                "replace the certificate file; `conclavectl cluster certificates` shows its path and whether the new \
                 one is in use",
            )
        })
    };
    picture.members.iter().flat_map(of).collect()
}
