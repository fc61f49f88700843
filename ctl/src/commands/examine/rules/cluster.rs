//! Rules about the cluster as a whole.

use std::collections::BTreeSet;

use conclave_proto::etcdserverpb as pb;

use super::{
    super::{Finding, Picture, Weight, name},
    finding,
};

/// Tolerated clock skew in seconds, as in etcd.
const DRIFT: f64 = 1.0;

pub(super) fn leader(picture: &Picture) -> Vec<Finding> {
    let (voters, up) = (picture.voters().count(), picture.voters().filter(|seen| seen.status.is_ok()).count());
    if voters == 0 || (picture.leader().is_some() && picture.agreed) {
        return Vec::new();
    }
    vec![finding(
        "no-leader",
        Weight::Wrong,
        format!("no leader with a quorum: {up} of {voters} voters respond, {} are needed", voters / 2 + 1),
        "writes and linearizable reads fail",
        "start the members that do not respond, and check the network between them",
    )]
}

pub(super) fn alarms(picture: &Picture) -> Vec<Finding> {
    let of = |alarm: &pb::AlarmMember| {
        let who = picture.members.iter().find(|seen| seen.member.id == alarm.member_id);
        let who = who.map_or_else(|| format!("{:x}", alarm.member_id), |seen| name(&seen.member));
        match pb::AlarmType::try_from(alarm.alarm) {
            Ok(pb::AlarmType::Nospace) => finding(
                "alarm-nospace",
                Weight::Wrong,
                format!("alarm NOSPACE of {who}: writes are rejected"),
                "writes fail until space is freed and the alarm is cleared",
                format!(
                    "`conclavectl compaction {}`, delete unneeded keys, `conclavectl defrag --cluster`, then \
                     `conclavectl alarm disarm`",
                    picture.revision()
                ),
            ),
            Ok(pb::AlarmType::Corrupt) => finding(
                "alarm-corrupt",
                Weight::Wrong,
                format!("alarm CORRUPT of {who}: its data differs"),
                "members may return different results for the same read",
                "compare `conclavectl endpoint hashkv --cluster`, replace the member that differs, then \
                 `conclavectl alarm disarm`",
            ),
            _ => finding(
                "alarm",
                Weight::Wrong,
                format!("alarm {} of {who}", alarm.alarm),
                "the cluster may reject requests",
                "see the release notes of the server's version",
            ),
        }
    };
    picture.alarms.iter().map(of).collect()
}

pub(super) fn versions(picture: &Picture) -> Vec<Finding> {
    let versions: BTreeSet<&str> = picture.answered().map(|(_, status)| status.version.as_str()).collect();
    if versions.len() < 2 {
        return Vec::new();
    }
    let versions = versions.into_iter().collect::<Vec<_>>().join(", ");
    vec![finding(
        "versions",
        Weight::Note,
        format!("members have different versions: {versions}"),
        "only the features of the oldest version are available",
        "finish the upgrade, member by member",
    )]
}

pub(super) fn voters(picture: &Picture) -> Vec<Finding> {
    let voters = picture.voters().count();
    if voters % 2 == 1 && voters > 1 || voters == 0 {
        return Vec::new();
    }
    let todo =
        "`conclavectl member add NAME --peer-urls=URL --learner`, start it, then `conclavectl member promote ID`";
    vec![if voters == 1 {
        finding(
            "voters",
            Weight::Note,
            "one voter: the cluster is unavailable if it fails",
            "three voters survive the loss of one",
            format!("add two members; for each: {todo}"),
        )
    } else {
        finding(
            "voters",
            Weight::Note,
            format!("{voters} voters tolerate no more failures than {}", voters - 1),
            "the extra voter slows writes without adding fault tolerance; use an odd number",
            format!("remove one, or add one: {todo}"),
        )
    }]
}

pub(super) fn clocks(picture: &Picture) -> Vec<Finding> {
    let clocks = picture.members.iter().filter_map(|seen| Some((&seen.member, seen.ahead?)));
    let first = clocks.clone().max_by(|(_, (a, _)), (_, (b, _))| a.total_cmp(b));
    let last = clocks.min_by(|(_, (_, a)), (_, (_, b))| a.total_cmp(b));
    let (Some((first, (ahead, _))), Some((last, (_, behind)))) = (first, last) else { return Vec::new() };
    let apart = ahead - behind;
    if apart <= DRIFT {
        return Vec::new();
    }
    vec![finding(
        "clocks",
        Weight::Soon,
        format!("the clocks of {} and {} are {apart:.0} s apart, or more", name(first), name(last)),
        "clock skew affects certificate and token expiry, and makes logs hard to correlate",
        "enable NTP on both machines, and check it with `timedatectl`",
    )]
}
