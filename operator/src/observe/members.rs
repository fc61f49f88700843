//! Converts the members' responses into planner input.

use crate::{
    manifest::Names,
    members::{Answers, Led, Silences},
    plan::{Cluster, Listed, MemberId, Roster},
    resource::ConclaveCluster,
};

/// `answers` must already be recorded in `silences`.
#[must_use]
pub fn members(cluster: &ConclaveCluster, now_s: u64, answers: &Answers, silences: &Silences) -> Cluster {
    if answers.clusters.len() > 1 {
        return Cluster::Split(answers.clusters.iter().copied().collect());
    }
    let Some(led) = &answers.led else {
        return Cluster::Silent { since_s: silences.nobody_leads_s().unwrap_or(now_s) };
    };
    let names = Names::of(cluster);
    let members = led.members.iter().map(|member| {
        let id = MemberId(member.id);
        let mut listed = listed(led, id, silences);
        // A replaying member votes but serves no clients, so a rolling restart waits for it.
        if answers.replaying && answers.infos.contains_key(&id) {
            listed.stop = Err("another member is replaying its log".to_owned());
        }
        let serial = member.peer_ur_ls.iter().find_map(|url| names.who(url));
        (id, Listed { serial, voter: !member.is_learner, started: !member.name.is_empty(), ..listed })
    });
    let info = answers.infos.get(&led.leader);
    Cluster::Led(Roster {
        cluster: led.cluster,
        leader: led.leader,
        db_bytes: led.db_bytes,
        revision: info.map_or(0, |info| info.revision),
        compacted: info.map_or(0, |info| info.compacted_revision),
        members: members.collect(),
    })
}

/// Returns a member's state without its identity. Values that the leader did not report default to the worst case.
fn listed(led: &Led, id: MemberId, silences: &Silences) -> Listed {
    let unknown = || Err("the leader has not confirmed it".to_owned());
    let (stop, remove) =
        led.verdicts.get(&id).map_or_else(|| (unknown(), unknown()), |said| (said.stop.clone(), said.remove.clone()));
    Listed {
        serial: None,
        voter: false,
        started: false,
        silent_since_s: silences.silent_since_s(id),
        lag: led.progress.get(&id).map_or(u64::MAX, |progress| progress.lag),
        ready: led.progress.get(&id).is_some_and(|progress| progress.ready),
        corrupt: led.corrupt.contains(&id),
        stop,
        remove,
    }
}
