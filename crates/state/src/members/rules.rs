//! Implements etcd's strict reconfiguration check.
//!
//! A change is rejected if too few of the resulting voters have started (published a name), because the cluster could
//! then stall. The API checks before proposing, and apply checks again because requests may be concurrent.

use conclave_storage::types::MemberId;

use super::{Member, Members};

fn has_started(members: &Members) -> impl Fn(MemberId) -> bool {
    |id| members.get(id).is_some_and(Member::has_started)
}

/// Returns whether an unstarted voter may be added. A sole voter may always add a second, or the cluster could not
/// grow.
#[must_use]
pub fn may_add_voter(members: &Members) -> bool {
    let voters = members.listed_voters();
    let started = voters.count(has_started(members));
    let is_sole_voter = started == 1 && voters.size() == 1;
    let quorum_with_new_voter = voters.quorum_after(1);
    is_sole_voter || started >= quorum_with_new_voter
}

/// Returns whether a majority of the remaining voters has started.
#[must_use]
pub fn may_remove_voter(members: &Members, id: MemberId) -> bool {
    members.listed_voters().without(id).has_quorum(has_started(members))
}

/// Whether a learner, which has started, may become a voter.
#[must_use]
pub fn may_promote(members: &Members) -> bool {
    let voters = members.listed_voters();
    let started_with_learner = voters.count(has_started(members)) + 1;
    started_with_learner >= voters.quorum_after(1)
}

/// Returns whether a member other than `except` uses one of these URLs.
#[must_use]
pub fn is_url_in_use<'a>(
    members: impl IntoIterator<Item = &'a Member>,
    except: MemberId,
    peer_urls: &[String],
) -> bool {
    members
        .into_iter()
        .filter(|member| member.id != except)
        .any(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)))
}
