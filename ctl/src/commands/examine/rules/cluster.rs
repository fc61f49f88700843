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
        format!("no leader that a majority follows: {up} of {voters} voters answer, {} are needed", voters / 2 + 1),
        "no write is possible, and no read that asks a majority",
        "start the members that do not answer, and look at the network between them",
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
                format!("alarm NOSPACE of {who}: writes are refused"),
                "nobody can write until there is space and the alarm is cleared",
                format!(
                    "`conclavectl compaction {}`, delete what is not needed, `conclavectl defrag --cluster`, then \
                     `conclavectl alarm disarm`",
                    picture.revision()
                ),
            ),
            Ok(pb::AlarmType::Corrupt) => finding(
                "alarm-corrupt",
                Weight::Wrong,
                format!("alarm CORRUPT of {who}: its data differs"),
                "members may answer the same question differently",
                "compare `conclavectl endpoint hashkv --cluster`, replace the member that differs, then \
                 `conclavectl alarm disarm`",
            ),
            _ => finding(
                "alarm",
                Weight::Wrong,
                format!("alarm {} of {who}", alarm.alarm),
                "the cluster does not serve as it should",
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
        "the cluster does only what the oldest one knows",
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
            "one voter: its loss is the loss of the service",
            "three voters survive the loss of one",
            format!("twice: {todo}"),
        )
    } else {
        finding(
            "voters",
            Weight::Note,
            format!("{voters} voters survive no more losses than {}", voters - 1),
            "the last one costs time at each write, and gives nothing; an odd number is best",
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
        "certificates and tokens are judged by them, and logs cannot be laid side by side",
        "`timedatectl` on both machines shows whether NTP sets the clock; have it do so",
    )]
}
