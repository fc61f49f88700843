//! Applies commands for member versions, the cluster version and the [feature level](crate::version).

use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1 as entry;

use super::{Reply, work::Work};
use crate::{
    error::Error,
    members,
    version::{self, Capabilities, Version, may_downgrade},
};

pub(super) fn member_version(work: &mut Work<'_>, r: &entry::MemberVersion) -> Result<Reply, Error> {
    let member = MemberId(r.member);
    if members::get(work.read(), member).is_none() {
        return Err(Error::MemberNotFound);
    }
    let serves = Version { major: r.major, minor: r.minor, patch: r.patch };
    version::put_member(work.batch(), member, Capabilities { level: r.level, serves });
    Ok(Reply::Done)
}

/// Repeats the API's check, because another downgrade may have started since.
pub(super) fn downgrade(work: &mut Work<'_>, r: &entry::Downgrade) -> Result<Reply, Error> {
    let mut agreed = version::cluster(work.read());
    if r.enabled {
        let target = Version { major: r.major, minor: r.minor, patch: 0 };
        check_downgrade(&agreed, target)?;
        agreed.downgrade = Some(target);
    } else if agreed.downgrade.take().is_none() {
        return Err(Error::NoInflightDowngrade);
    }
    version::put_cluster(work.batch(), &agreed);
    Ok(Reply::Done)
}

/// Checks that the cluster can downgrade to `target`, with etcd's checks in etcd's order.
pub fn check_downgrade(agreed: &version::AgreedVersions, target: Version) -> Result<(), Error> {
    let cluster = agreed.cluster.ok_or(Error::ClusterVersionUnavailable)?;
    if !may_downgrade(cluster, target) {
        return Err(Error::InvalidDowngradeTargetVersion);
    }
    if agreed.downgrade.is_some() {
        return Err(Error::DowngradeInProcess);
    }
    Ok(())
}

pub(super) fn cluster_version(work: &mut Work<'_>, r: &entry::ClusterVersion) -> Reply {
    let cluster = Some(Version { major: r.major, minor: r.minor, patch: 0 });
    let agreed = version::AgreedVersions { cluster, ..version::cluster(work.read()) };
    version::put_cluster(work.batch(), &agreed);
    Reply::Done
}

/// Raises the feature level. This is irreversible, because the log may then hold entries of that level. Voters are
/// therefore rechecked: since the leader's check, one may have been downgraded, or an older learner promoted.
///
/// Only the leader checks learners. Existing logs were applied without that check, and must replay to the same state.
pub(super) fn level(work: &mut Work<'_>, r: &entry::AgreedLevel) -> Reply {
    let agreed = version::cluster(work.read());
    let is_capable = |id| version::member(work.read(), id).is_some_and(|capabilities| capabilities.level >= r.level);
    let voters_support_level =
        || members::all(work.read()).iter().all(|member| member.learner || is_capable(member.id));
    if r.level > agreed.level && voters_support_level() {
        version::put_cluster(work.batch(), &version::AgreedVersions { level: r.level, ..agreed });
    }
    Reply::Done
}
