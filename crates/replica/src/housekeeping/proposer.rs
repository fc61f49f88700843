//! Generates housekeeping proposals.
//!
//! Every member publishes its name, capabilities and alarms. The leader also proposes compactions, the release
//! of compacted large values, version decisions, and the revision bump after a restore.
//!
//! The Raft thread polls this periodically. A leader's proposals are valid only in its term. A member's proposals about
//! itself are valid under any leader, and are forwarded like a client's.

use bytes::Bytes;
use conclave_state::{
    alarm::{self, Alarm},
    bump,
    mvcc::{self, Published},
};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};

use super::{
    compactor::{AutoCompaction, Compactor},
    publish::Publisher,
    versions::Versions,
};

/// Minimum interval between alarm proposals. A proposal may be lost with a leader, and an operator should be able to
/// see a disarmed alarm being raised again while its cause persists.
const ALARM_INTERVAL_MS: u64 = 1_000;

/// A release of large values that has had no effect for this long is proposed again.
const RELEASE_RETRY_MS: u64 = 1_000;

/// A revision bump that has had no effect for this long is proposed again.
const BUMP_RETRY_MS: u64 = 1_000;

/// Decides which housekeeping proposals are due.
pub struct Housekeeping {
    publisher: Publisher,
    versions: Versions,
    compactor: Option<Compactor>,
    next_alarm_ms: u64,
    /// The alarm for a diverged member, until it is active.
    corrupt: Option<Alarm>,
    /// The key from which a release was last proposed. Each release deletes some values, and so advances that key.
    last_release_from: Bytes,
    last_release_ms: u64,
    next_bump_ms: u64,
}

impl Housekeeping {
    /// `level` is the highest feature level that this binary supports.
    #[must_use]
    pub fn new(
        member: MemberId,
        level: u32,
        publisher: Publisher,
        compaction: Option<AutoCompaction>,
        downgrade_check_ms: u64,
    ) -> Self {
        let versions = Versions::new(member, level, downgrade_check_ms);
        Self {
            publisher,
            versions,
            compactor: compaction.map(Compactor::new),
            next_alarm_ms: 0,
            corrupt: None,
            last_release_from: Bytes::new(),
            last_release_ms: 0,
            next_bump_ms: 0,
        }
    }

    pub fn found_corrupt(&mut self, member: MemberId) {
        self.corrupt = Some(Alarm { kind: alarm::Kind::CORRUPT, member });
    }

    /// Returns the proposals in which this member publishes its own state.
    pub fn of_member(&mut self, now_ms: u64, published: &Published) -> Vec<Kind> {
        let mut commands: Vec<_> = self.publisher.due(now_ms, published).into_iter().collect();
        let view = published.load_full();
        commands.extend(self.versions.publish(now_ms, &view.view));

        if self.corrupt.is_some_and(|corrupt| alarm::all(&view.view).contains(&corrupt)) {
            self.corrupt = None;
        }
        if let Some(alarm) = self.corrupt
            && now_ms >= self.next_alarm_ms
        {
            self.next_alarm_ms = now_ms + ALARM_INTERVAL_MS;
            commands.push(raise(alarm));
        }
        commands
    }

    /// Returns the leader's proposal that completes a restore or recovery, if that is due.
    pub fn revision_bump(&mut self, now_ms: u64, unix_ms: i64, published: &Published) -> Option<Kind> {
        let view = published.load();
        if now_ms < self.next_bump_ms || !bump::is_pending(&view.view) {
            return None;
        }

        self.next_bump_ms = now_ms + BUMP_RETRY_MS;
        let revision = bump::target(view.position.revision, unix_ms).0;
        tracing::info!(target: "conclave", revision, "raising the revision of the restored or recovered cluster");
        Some(Kind::RevisionBump(entry::RevisionBump { revision }))
    }

    /// Returns the proposals due as leader. Followers must call this too: periodic compaction needs to know which
    /// revision was current at an earlier time, which may be before this member became leader.
    pub fn of_leader(&mut self, now_ms: u64, published: &Published, leading: bool) -> Vec<Kind> {
        let view = published.load_full();
        let due = self.compactor.as_mut().and_then(|compactor| compactor.poll(now_ms, view.position, leading));
        let mut commands = Vec::new();
        if let Some(revision) = due {
            tracing::info!(target: "conclave", revision = revision.0, "starting automatic compaction");
            commands.push(Kind::Compact(entry::Compact { revision: revision.0, automatic: true }));
        }

        if leading {
            commands.extend(self.versions.decide(now_ms, &view.view));
            if let Some(position) = mvcc::pending_release(&view.view)
                && (position != self.last_release_from || now_ms >= self.last_release_ms + RELEASE_RETRY_MS)
            {
                self.last_release_from = position;
                self.last_release_ms = now_ms;
                commands.push(Kind::ReleaseValues(entry::ReleaseValues {}));
            }
        } else {
            // Resets the timers of version decisions, which run only on the leader.
            self.versions.follow();
        }
        commands
    }
}

/// The command that raises an alarm.
pub fn raise(alarm: Alarm) -> Kind {
    Kind::Alarm(entry::Alarm { r#type: alarm.kind.0, member: alarm.member.0, raised: true })
}
