//! Rules about the cluster as a whole.
//!
//! A report without voters has no member list, so the rules that count voters find nothing in it.

use std::collections::BTreeSet;

use conclave_wire::etcdserverpb as pb;

use super::{
    super::{ClusterReport, Finding, Severity, name},
    finding, free_space, needing_quorum,
};

/// Tolerated clock skew in seconds, as in etcd.
const MAX_SKEW_S: f64 = 1.0;

pub(super) fn leader(report: &ClusterReport) -> Vec<Finding> {
    let voters = report.voters().count();
    let responding = report.running_voters();
    if voters == 0 || report.has_quorum() {
        return Vec::new();
    }

    let remedy = if responding > voters / 2 || report.is_linearizable {
        "check the network between the members, and their logs"
    } else if report.is_from_outside() {
        "the other members may still serve without the ones that respond here. Start any that have stopped, and repeat \
         this command where the members' client URLs are reachable"
    } else {
        "check the members that do not respond on their own machines, because they may still serve behind a network \
         fault. Start any that have stopped. Only if they are permanently lost, stop the others and run \
         `conclavectl recover --new-cluster --data-dir=DATA_DIR` on the one with the newest data, or restore a backup"
    };
    vec![finding(
        "no-leader",
        Severity::Error,
        format!("no leader with a quorum: {responding} of {voters} voters respond, {} are needed", voters / 2 + 1),
        "writes and linearizable reads fail",
        remedy,
    )]
}

pub(super) fn alarms(report: &ClusterReport) -> Vec<Finding> {
    let describe = |alarm: &pb::AlarmMember| {
        let member = report.members.iter().find(|member_report| member_report.member.id == alarm.member_id);
        let member =
            member.map_or_else(|| format!("{:x}", alarm.member_id), |member_report| name(&member_report.member));
        match pb::AlarmType::try_from(alarm.alarm) {
            Ok(pb::AlarmType::Nospace) => finding(
                "alarm-nospace",
                Severity::Error,
                format!("alarm NOSPACE of {member}: writes are rejected"),
                "writes fail until space is freed and the alarm is cleared",
                format!("{}, then `conclavectl alarm disarm`", free_space(report)),
            ),
            Ok(pb::AlarmType::Corrupt) => finding(
                "alarm-corrupt",
                Severity::Error,
                format!("alarm CORRUPT of {member}: its data differs"),
                "members may return different results for the same read",
                "compare `conclavectl endpoint hashkv --cluster`, replace the member that differs, then \
                 `conclavectl alarm disarm`",
            ),
            _ => finding(
                "alarm",
                Severity::Error,
                format!("alarm {} of {member}", alarm.alarm),
                "the cluster may reject requests",
                "see the release notes of the server's version",
            ),
        }
    };
    report.alarms.iter().map(describe).collect()
}

pub(super) fn versions(report: &ClusterReport) -> Vec<Finding> {
    let versions: BTreeSet<&str> = report.responding().map(|(_, status)| status.version.as_str()).collect();
    if versions.len() < 2 {
        return Vec::new();
    }
    let versions = versions.into_iter().collect::<Vec<_>>().join(", ");
    vec![finding(
        "versions",
        Severity::Note,
        format!("members have different versions: {versions}"),
        "only the features of the oldest version are available",
        "finish the upgrade, member by member",
    )]
}

/// A cluster stays at feature level 1 until every voter has said which levels it supports.
pub(super) fn first_start(report: &ClusterReport) -> Vec<Finding> {
    let unstarted = report.voters().filter(|voter| voter.member.client_ur_ls.is_empty() && !voter.is_running());
    let names: Vec<_> = unstarted.map(|voter| name(&voter.member)).collect();
    if report.level != Some(1) || names.is_empty() {
        return Vec::new();
    }
    let names = names.join(", ");
    vec![finding(
        "first-start",
        Severity::Note,
        format!("ZooKeeper sessions, Consul's keys and service registration wait for the first start of {names}"),
        "until then the cluster stays at feature level 1, which also lacks read replicas",
        "start every initial member once, or remove those that will never start",
    )]
}

pub(super) fn finalization(report: &ClusterReport) -> Vec<Finding> {
    let Some(level) = report.finalizable_level else { return Vec::new() };
    vec![finding(
        "upgrade-not-finalized",
        Severity::Note,
        format!("the upgrade to feature level {level} is not finalized"),
        "members can still return to the previous version, and the features of that level are unavailable",
        "when you no longer need to roll back, run `conclavectl upgrade finalize`",
    )]
}

pub(super) fn voters(report: &ClusterReport) -> Vec<Finding> {
    let voters = report.voters().count();
    let is_recommended_size = voters % 2 == 1 && voters > 1;
    if is_recommended_size || voters == 0 {
        return Vec::new();
    }
    let steps =
        "`conclavectl member add NAME --peer-urls=URL --learner`, start it, then `conclavectl member promote ID`";
    vec![if voters == 1 {
        finding(
            "voters",
            Severity::Note,
            "one voter: the cluster is unavailable if it fails",
            "three voters survive the loss of one",
            format!("add two members; for each: {steps}{}", localhost_advice(report)),
        )
    } else {
        finding(
            "voters",
            Severity::Note,
            format!("{voters} voters tolerate no more failures than {}", voters - 1),
            "the extra voter slows writes without adding fault tolerance; use an odd number",
            needing_quorum(report, format!("remove one, or add one: {steps}")),
        )
    }]
}

/// Returns a further step for a single voter that other machines cannot reach, or else an empty string.
///
/// The default peer URL is on `localhost`. The first start stores it, and later changes of the flags leave it as it is.
fn localhost_advice(report: &ClusterReport) -> String {
    let Some(voter) = report.voters().next() else { return String::new() };
    let Some(url) = voter.member.peer_ur_ls.iter().find(|url| url.contains("://localhost:")) else {
        return String::new();
    };
    format!(
        ". Other machines cannot reach {url}, so first set --listen-peer-urls and run \
         `conclavectl member update {:x} --peer-urls=URL`",
        voter.member.id
    )
}

pub(super) fn clocks(report: &ClusterReport) -> Vec<Finding> {
    // Each offset is an interval. The highest lower bound and the lowest upper bound give the skew that is certain.
    let clocks = report.members.iter().filter_map(|member| Some((&member.member, member.clock_offset?)));
    let lower_bounds = clocks.clone().map(|(member, (lower, _))| (member, lower));
    let upper_bounds = clocks.map(|(member, (_, upper))| (member, upper));
    let Some((fastest, highest_lower)) = lower_bounds.max_by(|(_, a), (_, b)| a.total_cmp(b)) else {
        return Vec::new();
    };
    let Some((slowest, lowest_upper)) = upper_bounds.min_by(|(_, a), (_, b)| a.total_cmp(b)) else { return Vec::new() };

    let apart = highest_lower - lowest_upper;
    if apart <= MAX_SKEW_S {
        return Vec::new();
    }
    vec![finding(
        "clocks",
        Severity::Warning,
        format!("the clocks of {} and {} are {apart:.0} s apart, or more", name(fastest), name(slowest)),
        "clock skew affects certificate and token expiry, and makes logs hard to correlate",
        "enable NTP on both machines, and check it with `timedatectl`",
    )]
}
