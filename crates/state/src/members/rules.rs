//! Implements etcd's strict reconfiguration check.
//!
//! A change is rejected if too few of the resulting voters have started (published a name), because the cluster could
//! then stall. The API checks before proposing, and apply checks again because requests may be concurrent.

use conclave_storage::types::MemberId;

use super::Member;

fn voters(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|member| !member.learner)
}

fn has_quorum(started: usize, voters: usize) -> bool {
    started > voters / 2
}

/// Returns whether an unstarted voter may be added. A sole voter may always add a second, or the cluster could not
/// grow.
#[must_use]
pub fn may_add_voter(members: &[Member]) -> bool {
    let (count, started) = (voters(members).count(), voters(members).filter(|member| member.has_started()).count());
    (started == 1 && count == 1) || has_quorum(started, count + 1)
}

/// Returns whether a majority of the remaining voters has started.
#[must_use]
pub fn may_remove_voter(members: &[Member], id: MemberId) -> bool {
    let others = || voters(members).filter(|member| member.id != id);
    has_quorum(others().filter(|member| member.has_started()).count(), others().count())
}

/// Whether a learner, which has started, may become a voter.
#[must_use]
pub fn may_promote(members: &[Member]) -> bool {
    let (count, started) = (voters(members).count(), voters(members).filter(|member| member.has_started()).count());
    has_quorum(started + 1, count + 1)
}

/// Returns whether a member other than `but` uses one of these URLs.
#[must_use]
pub fn is_url_in_use(members: &[Member], but: MemberId, peer_urls: &[String]) -> bool {
    members
        .iter()
        .filter(|member| member.id != but)
        .any(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)))
}
