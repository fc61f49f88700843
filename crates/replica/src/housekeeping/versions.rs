//! Schedules version proposals: each member publishes its capabilities, and the leader publishes those common to all.
//! The `version` module makes the decisions.
//!
//! A member's *capabilities* are the etcd version that it serves and the highest
//! [feature level](conclave_state::version) that it supports.

use conclave_state::{
    members,
    version::{self, Capabilities, Decision, ETCD, Version, decide},
};
use conclave_storage::{engine::View, types::MemberId};
use conclave_wire::conclave::raft::v1::{AgreedLevel, ClusterVersion, Downgrade, MemberVersion, command::Kind};

/// Retry interval for a proposal, which may be lost in a leader change.
const RETRY_MS: u64 = 1_000;
/// The leader's polling interval when there is nothing to decide (etcd's `monitorVersionInterval`).
const POLL_INTERVAL_MS: u64 = 5_000;
/// How long a new cluster waits for all members to publish their capabilities before setting its first version.
const FIRST_VERSION_WAIT_MS: u64 = 5_000;

#[derive(Debug)]
pub(crate) struct Versions {
    member: MemberId,
    capabilities: Capabilities,
    published: bool,
    next_publish_ms: u64,
    next_decision_ms: u64,
    /// The level that was proposed last, until it is applied.
    proposed_level: Option<u32>,
    /// When this leader started waiting for members to publish their capabilities.
    waits_since_ms: Option<u64>,
    downgrade_check_ms: u64,
    next_downgrade_check_ms: u64,
}

impl Versions {
    /// `downgrade_check_ms` is the interval between checks for a completed downgrade; 0 disables them.
    pub(crate) fn new(member: MemberId, level: u32, downgrade_check_ms: u64) -> Self {
        Self {
            member,
            capabilities: Capabilities { level, serves: ETCD },
            published: false,
            next_publish_ms: 0,
            next_decision_ms: 0,
            proposed_level: None,
            waits_since_ms: None,
            downgrade_check_ms,
            next_downgrade_check_ms: 0,
        }
    }

    /// Returns a command that publishes this member's capabilities, until the store contains them.
    pub(crate) fn publish(&mut self, now_ms: u64, view: &View) -> Option<Kind> {
        if self.published || now_ms < self.next_publish_ms {
            return None;
        }
        // The proposal would be ignored until this member has been added.
        members::get(view, self.member)?;
        if version::member(view, self.member) == Some(self.capabilities) {
            self.published = true;
            return None;
        }

        self.next_publish_ms = now_ms + RETRY_MS;
        let Version { major, minor, patch } = self.capabilities.serves;
        Some(Kind::MemberVersion(MemberVersion {
            member: self.member.0,
            level: self.capabilities.level,
            major,
            minor,
            patch,
        }))
    }

    /// Resets the leader's timers while this member is not the leader.
    pub(crate) fn follow(&mut self) {
        self.waits_since_ms = None;
        self.next_decision_ms = 0;
    }

    /// Returns the command to propose as leader, if any.
    pub(crate) fn decide(&mut self, now_ms: u64, view: &View) -> Option<Kind> {
        // A new cluster agrees on its level first. Its version must follow without waiting for a retry.
        let level_applied = self.proposed_level.is_some_and(|level| version::cluster(view).level >= level);
        if level_applied {
            self.proposed_level = None;
        }
        if now_ms < self.next_decision_ms && !level_applied {
            return None;
        }

        let agreed = version::cluster(view);
        // This member knows its own capabilities even before it has published them.
        let capabilities = |id| if id == self.member { Some(self.capabilities) } else { version::member(view, id) };
        // For each member: whether the cluster must respect its level, and its capabilities if it has published them.
        let parties: Vec<_> =
            members::all(view).iter().map(|member| (member.limits_level(), capabilities(member.id))).collect();
        // The state machine ignores a level until this member has published too, and the retry would delay the start.
        let have_all_published = version::member(view, self.member).is_some()
            && parties.iter().all(|(_, capabilities)| capabilities.is_some());
        // `agreed.cluster` is etcd's cluster version, which is `None` until the first leader has decided it.
        if agreed.cluster.is_none() && !have_all_published {
            let since_ms = *self.waits_since_ms.get_or_insert(now_ms);
            if now_ms - since_ms < FIRST_VERSION_WAIT_MS {
                return None;
            }
        }

        let decision = decide(&agreed, &parties);
        if decision == Some(Decision::EndDowngrade) {
            if self.downgrade_check_ms == 0 || now_ms < self.next_downgrade_check_ms {
                return None;
            }
            self.next_downgrade_check_ms = now_ms + self.downgrade_check_ms;
        }

        self.next_decision_ms = now_ms + if decision.is_some() { RETRY_MS } else { POLL_INTERVAL_MS };
        Some(match decision? {
            Decision::Cluster(Version { major, minor, .. }) => Kind::ClusterVersion(ClusterVersion { major, minor }),
            Decision::Level(level) => {
                self.proposed_level = Some(level);
                Kind::AgreedLevel(AgreedLevel { level })
            }
            // A `Downgrade` without a target version ends the downgrade.
            Decision::EndDowngrade => Kind::Downgrade(Downgrade::default()),
        })
    }
}
