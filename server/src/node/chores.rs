//! What a member proposes by itself, unasked: its name, what it is able to do, its alarm; and as leader what ran out, what
//! may be forgotten and what all agree upon.
//!
//! It is looked at every [`super::keeper::LOOK_MS`] by the raft thread. What is proposed as leader carries the term and
//! counts in no other one; what any member says of itself is true whoever leads, so it goes to the leader like a client's.

use conclave_proto::conclave::raft::v1::{self as entry, command::Kind};

use super::{
    compactor::{AutoCompaction, Compactor},
    publish::Publisher,
    versions::Versions,
};
use crate::{
    alarm::{self, Alarm},
    mvcc::Published,
    types::MemberId,
};

/// An alarm that was proposed may be lost with a leader; and one that was disarmed is raised again while it is true, which
/// an operator should be able to see.
const ALARM_MS: u64 = 1_000;

/// See the top of this file.
pub struct Chores {
    publisher: Publisher,
    versions: Versions,
    compactor: Option<Compactor>,
    alarm_ms: u64,
    /// Who was found to differ, until the alarm stands.
    corrupt: Option<Alarm>,
}

impl Chores {
    /// `level`: the highest feature level that its program understands.
    #[must_use]
    pub fn new(
        member: MemberId,
        level: u32,
        publisher: Publisher,
        compaction: Option<AutoCompaction>,
        downgrade_check_ms: u64,
    ) -> Self {
        let versions = Versions::new(member, level, downgrade_check_ms);
        Self { publisher, versions, compactor: compaction.map(Compactor::new), alarm_ms: 0, corrupt: None }
    }

    pub(super) fn found_corrupt(&mut self, member: MemberId) {
        self.corrupt = Some(Alarm { kind: alarm::Kind::CORRUPT, member });
    }

    /// What this member says of itself.
    pub fn of_member(&mut self, now_ms: u64, published: &Published) -> Vec<Kind> {
        let mut said: Vec<_> = self.publisher.due(now_ms, published).into_iter().collect();
        let view = published.load_full();
        said.extend(self.versions.publish(now_ms, &view.view));
        let is_news = |alarm: &Alarm| !alarm::all(&view.view).contains(alarm);
        self.corrupt = self.corrupt.filter(is_news);
        if let Some(alarm) = self.corrupt.filter(|_| now_ms >= self.alarm_ms) {
            self.alarm_ms = now_ms + ALARM_MS;
            said.push(raise(alarm));
        }
        said
    }

    /// What it says as leader. To be called by every member, for what a leader must know from before.
    pub fn of_leader(&mut self, now_ms: u64, published: &Published, leading: bool) -> Vec<Kind> {
        let view = published.load_full();
        let due = self.compactor.as_mut().and_then(|compactor| compactor.look(now_ms, view.position, leading));
        let mut said = Vec::new();
        if let Some(revision) = due {
            tracing::info!(target: "conclave", revision = revision.0, "compacts by itself");
            said.push(Kind::Compact(entry::Compact { revision: revision.0, automatic: true }));
        }
        if leading {
            said.extend(self.versions.decide(now_ms, &view.view));
        } else {
            self.versions.follow();
        }
        said
    }
}

/// The command that raises an alarm.
pub(super) fn raise(alarm: Alarm) -> Kind {
    Kind::Alarm(entry::Alarm { r#type: alarm.kind.0, member: alarm.member.0, raised: true })
}
