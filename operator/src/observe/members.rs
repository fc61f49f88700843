//! Converts the members' responses into planner input.

use crate::{
    manifest::Names,
    members::{LeaderView, MemberResponses, UnreachableSince},
    plan::{Cluster, ListedMember, MemberId, MemberList, Observed, QuorumRisk},
    resource::ConclaveCluster,
};

/// `responses` must already be recorded in `unreachable`.
#[must_use]
pub fn members(
    cluster: &ConclaveCluster,
    now_s: u64,
    responses: &MemberResponses,
    unreachable: &UnreachableSince,
) -> Cluster {
    if responses.clusters.len() > 1 {
        return Cluster::Split(responses.clusters.iter().copied().collect());
    }
    let Some(leader_view) = &responses.leader_view else {
        let since_s = unreachable.leaderless_since_s().unwrap_or(now_s);
        return match responses.refusal.clone() {
            Some(cause) => Cluster::Unverified { since_s, cause },
            None => Cluster::Silent { since_s },
        };
    };

    let names = Names::of(cluster);
    let members = leader_view.members.iter().map(|member| {
        let id = MemberId(member.id);
        let mut listed = listed(leader_view, id, unreachable);
        // A member that is replaying its log votes but serves no clients, so no other member may be stopped meanwhile.
        // It rejects the operator's queries too, so every member in `infos` is one of the others.
        if responses.replaying && responses.infos.contains_key(&id) {
            listed.stop = Err(QuorumRisk("another member is replaying its log".to_owned()));
        }
        let serial = member.peer_ur_ls.iter().find_map(|url| names.member_with_url(url));
        (id, ListedMember { serial, voter: !member.is_learner, started: !member.name.is_empty(), ..listed })
    });

    let info = responses.infos.get(&leader_view.leader);
    Cluster::HasLeader(MemberList {
        cluster: leader_view.cluster,
        leader: leader_view.leader,
        db_bytes: leader_view.db_bytes,
        revision: info.map_or(0, |info| info.revision),
        compacted: info.map_or(0, |info| info.compacted_revision),
        finalizable: info.is_some_and(|info| info.finalizable_level != 0),
        members: members.collect(),
    })
}

/// Keeps a long silence from counting as a lost quorum while a Pod is ready, because its probe needs a quorum. A short
/// silence proves nothing, because readiness lags behind the members.
pub(super) fn doubt_silence(names: Names<'_>, observed: &mut Observed) {
    let ready = observed.pods.iter().find(|(_, pod)| pod.ready_since_s.is_some() && !pod.node_gone);
    if let Cluster::Silent { since_s } = observed.cluster
        && observed.now_s.saturating_sub(since_s) >= observed.desired.lost_after_s
        && let Some((serial, _)) = ready
    {
        let cause = format!("Pod {} is ready, but no leader responds to the operator", names.member(*serial));
        observed.cluster = Cluster::Unreachable { since_s, cause };
    }
}

/// Returns a member's state without its identity. Values that the leader did not report default to the worst case.
fn listed(leader_view: &LeaderView, id: MemberId, unreachable: &UnreachableSince) -> ListedMember {
    let unconfirmed = || Err(QuorumRisk("the leader has not confirmed it".to_owned()));
    let checks = leader_view.quorum_checks.get(&id);
    let stop = checks.map_or_else(unconfirmed, |checks| checks.stop.clone());
    let remove = checks.map_or_else(unconfirmed, |checks| checks.remove.clone());
    ListedMember {
        serial: None,
        voter: false,
        read_replica: leader_view.read_replicas.contains(&id),
        started: false,
        silent_since_s: unreachable.silent_since_s(id),
        lag: leader_view.progress.get(&id).map_or(u64::MAX, |progress| progress.lag),
        ready: leader_view.progress.get(&id).is_some_and(|progress| progress.ready),
        corrupt: leader_view.corrupt.contains(&id),
        stop,
        remove,
    }
}
