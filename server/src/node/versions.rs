//! A member tells the others what it is able to do, and its leader what all are able to do: `version` decides, this is
//! when.

use conclave_proto::conclave::raft::v1::{AgreedLevel, ClusterVersion, Downgrade, MemberVersion, command::Kind};

use crate::{
    engine::View,
    members,
    types::MemberId,
    version::{self, Able, Decision, ETCD, Version, decide},
};

/// A proposal may be lost with a leader; the next try comes after this.
const RETRY_MS: u64 = 1_000;
/// How often a leader looks when there was nothing to decide: etcd's `monitorVersionInterval`.
const LOOK_MS: u64 = 5_000;
/// A new cluster's first version waits so long for all members to say what they are able to do; all of them were there
/// when it began.
const FIRST_MS: u64 = 5_000;

#[derive(Debug)]
pub(super) struct Versions {
    member: MemberId,
    able: Able,
    published: bool,
    publish_ms: u64,
    decide_ms: u64,
    /// The level that was proposed last, until it is applied.
    proposed_level: Option<u32>,
    /// Since when this leader waits for members that have not said anything.
    waits_since_ms: Option<u64>,
    downgrade_check_ms: u64,
    end_downgrade_ms: u64,
}

impl Versions {
    /// `downgrade_check_ms`: how often it is looked whether a downgrade is done; 0 for never.
    pub(super) fn new(member: MemberId, level: u32, downgrade_check_ms: u64) -> Self {
        Self {
            member,
            able: Able { level, serves: ETCD },
            published: false,
            publish_ms: 0,
            decide_ms: 0,
            proposed_level: None,
            waits_since_ms: None,
            downgrade_check_ms,
            end_downgrade_ms: 0,
        }
    }

    /// What this member has to say, until the table says so.
    pub(super) fn publish(&mut self, now_ms: u64, view: &View) -> Option<Kind> {
        if self.published || now_ms < self.publish_ms {
            return None;
        }
        // Not a member yet: nobody would hear it.
        members::get(view, self.member)?;
        if version::member(view, self.member) == Some(self.able) {
            self.published = true;
            return None;
        }
        self.publish_ms = now_ms + RETRY_MS;
        let Version { major, minor, patch } = self.able.serves;
        Some(Kind::MemberVersion(MemberVersion { member: self.member.0, level: self.able.level, major, minor, patch }))
    }

    /// This member does not lead.
    pub(super) fn follow(&mut self) {
        (self.waits_since_ms, self.decide_ms) = (None, 0);
    }

    /// What this member proposes as leader.
    pub(super) fn decide(&mut self, now_ms: u64, view: &View) -> Option<Kind> {
        // A new cluster agrees on its level first. Its version must follow without waiting for a retry.
        let level_applied = self.proposed_level.take_if(|level| version::cluster(view).level >= *level).is_some();
        if now_ms < self.decide_ms && !level_applied {
            return None;
        }
        let agreed = version::cluster(view);
        // What this member is able to do it need not be told.
        let able = |id| if id == self.member { Some(self.able) } else { version::member(view, id) };
        let parties: Vec<_> = members::all(view).iter().map(|member| (!member.learner, able(member.id))).collect();
        if agreed.cluster.is_none() && parties.iter().any(|(_, able)| able.is_none()) {
            let since_ms = *self.waits_since_ms.get_or_insert(now_ms);
            if now_ms - since_ms < FIRST_MS {
                return None;
            }
        }
        let decision = decide(&agreed, &parties);
        if decision == Some(Decision::EndDowngrade) {
            if self.downgrade_check_ms == 0 || now_ms < self.end_downgrade_ms {
                return None;
            }
            self.end_downgrade_ms = now_ms + self.downgrade_check_ms;
        }
        self.decide_ms = now_ms + if decision.is_some() { RETRY_MS } else { LOOK_MS };
        Some(match decision? {
            Decision::Cluster(Version { major, minor, .. }) => Kind::ClusterVersion(ClusterVersion { major, minor }),
            Decision::Level(level) => {
                self.proposed_level = Some(level);
                Kind::AgreedLevel(AgreedLevel { level })
            }
            Decision::EndDowngrade => Kind::Downgrade(Downgrade::default()),
        })
    }
}
