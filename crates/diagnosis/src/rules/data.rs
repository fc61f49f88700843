//! Rules about stored data and access to it.

use super::{
    super::{ClusterReport, Finding, Severity},
    finding, needing_quorum,
};
use crate::text::{humanize, quote, shell_word};

/// Histories with fewer revisions are not reported.
const SHORT_HISTORY: i64 = 10_000;
/// Threshold for a large value, in bytes: a third of the default request limit.
const LARGE_VALUE_BYTES: u64 = 512 << 10;
/// Only this many of the most often changed keys are reported.
const MAX_HOT_KEYS: usize = 3;
const HOT_CHANGES_PER_S: f64 = 50.0;

/// Whether a long history may be one that the cluster will compact by itself.
///
/// Without metrics, that is assumed of Conclave, which does so by default. etcd has no feature level, and does not.
fn may_compact_itself(report: &ClusterReport) -> bool {
    let mut pages = report.voters().filter_map(|voter| voter.page.as_ref()).peekable();
    if pages.peek().is_none() {
        return report.level.is_some();
    }
    pages.any(|page| page.value("conclave_auto_compaction_enabled") == Some(1.0))
}

pub(super) fn history(report: &ClusterReport) -> Vec<Finding> {
    if may_compact_itself(report) {
        return Vec::new();
    }
    let newest = report.revision();
    let Some(old) = report.inspection.old_revision.filter(|old| newest - old >= SHORT_HISTORY) else {
        return Vec::new();
    };
    vec![finding(
        "compaction",
        Severity::Warning,
        format!("revision {old}, from {} changes ago, is still readable: history is not being compacted", newest - old),
        "unless a retention or a client compacts it, the store grows with every write until writes stop",
        needing_quorum(
            report,
            format!("run `conclavectl compaction {newest}`, and start members with --auto-compaction-retention=1h"),
        ),
    )]
}

pub(super) fn large(report: &ClusterReport) -> Vec<Finding> {
    let Some(keys) = &report.inspection.keys else { return Vec::new() };
    let large = keys.largest.iter().filter(|(_, size)| *size >= LARGE_VALUE_BYTES);
    large
        .map(|(key, size)| {
            finding(
                "large-value",
                Severity::Note,
                format!(
                    "the value of {} has {} ({} of {} keys were read)",
                    quote(key),
                    humanize(*size),
                    keys.read,
                    keys.all
                ),
                "every write and read transfers the entire value, including to every member and watcher",
                "store the value elsewhere and keep a reference here, or split it into several keys",
            )
        })
        .collect()
}

pub(super) fn hot(report: &ClusterReport) -> Vec<Finding> {
    let Some(changes) = report.inspection.changes.as_ref().filter(|changes| changes.seconds > 0.0) else {
        return Vec::new();
    };
    let rate = |count: u64| count as f64 / changes.seconds;
    let hot = changes.keys(MAX_HOT_KEYS).into_iter().filter(|(_, count)| rate(*count) >= HOT_CHANGES_PER_S);
    hot.map(|(key, count)| {
        let mut remedy = "write it less often, or spread it over keys".to_owned();
        // Suggest a command only if the key can be its argument. However it is quoted, a leading dash would be read as
        // a flag, and an argument cannot contain a zero byte.
        if !key.starts_with(b"-") && !key.contains(&0) {
            remedy += &format!("; `conclavectl watch {}` shows what is written", shell_word(&key));
        }

        let key = quote(&key);
        finding(
            "hot-key",
            Severity::Note,
            format!(
                "{key} changes {:.0} times a second, which is {}% of all changes",
                rate(count),
                count * 100 / changes.all.max(1)
            ),
            "every change is written to each member's disk, and the key's writers contend with each other",
            remedy,
        )
    })
    .collect()
}

pub(super) fn users(report: &ClusterReport) -> Vec<Finding> {
    let Some(users) = report.inspection.users.as_ref().filter(|users| users.enabled && users.names == ["root"]) else {
        return Vec::new();
    };
    vec![finding(
        "root-only",
        Severity::Note,
        format!("authentication is enabled, but the only user is {}", users.names.join(", ")),
        "every client has full administrative access",
        "`conclavectl user add app`, `conclavectl role add app`, `conclavectl role grant-permission app readwrite /app/ \
         --prefix`, `conclavectl user grant-role app app`, and connect applications as that user",
    )]
}
