//! Raises and clears the alarms that need no administrator.
//!
//! An alarm stops writes on all members, so it must not outlast its cause. The Raft stage calls `update_alarms`
//! periodically, and on the leader that does two things:
//!
//! - It raises [`Alarm::DISKS_FULL`], a NOSPACE alarm, when too few voters have free disk space to form a quorum. It
//!   clears the alarm once enough of them have space again.
//! - It clears an alarm that names a removed member or a member without a vote, because the voters do not depend on
//!   those.
//!
//! Unless `--auto-disarm-nospace` is false, every member also calls `clear_quota_alarm`, whose rules are in `quota_alarms`.

use bytes::Bytes;
use conclave_replica::{
    housekeeping::proposer,
    raft::{
        driver::{Input, Proposal, Replay},
        request::RequestToken,
    },
};
use conclave_state::{
    alarm::{self, Alarm},
    auth,
    error::Error,
    members,
    mvcc::ReadView,
};
use conclave_storage::{fs::LogIo, types::LogIndex};
use conclave_wire::conclave::raft::v1::{self as entry, Caller, command::Kind};
use prost::Message as _;

use super::quota_alarms::ActiveAlarm;
use crate::{handle::Handle, runtime::shared::Shared, stages::raft::RaftStage};

/// How long an alarm that names a learner or read replica lasts. An administrator can raise one, and old data can
/// hold one. The delay lets the named member see it and verify its data.
const NON_VOTER_ALARM_MS: u64 = 1_000;

/// The alarms at an applied index. Scanning their table would be much of the work of a member without writes.
#[derive(Debug, Default)]
pub(crate) struct AlarmCache {
    applied: Option<LogIndex>,
    alarms: Vec<Alarm>,
}

impl AlarmCache {
    fn in_view(&mut self, view: &ReadView) -> Vec<Alarm> {
        if self.applied.replace(view.applied) != Some(view.applied) {
            self.alarms = alarm::all(&view.view);
        }
        self.alarms.clone()
    }
}

/// The command that clears an alarm, and its caller. Only root may clear alarms while authentication is enabled.
fn clear(alarm: Alarm, view: &ReadView) -> (Kind, Option<Caller>) {
    let root = || Caller { user: "root".into(), auth_revision: auth::status(&view.view).revision };
    (
        Kind::Alarm(entry::Alarm { r#type: alarm.kind.0, member: alarm.member.0, raised: false }),
        view.is_auth_enabled.then(root),
    )
}

impl Shared {
    /// An alarm stops writes on all members, so only a voter may raise one.
    pub(crate) fn may_raise_alarms(&self) -> bool {
        let own = members::get(&self.published.load().view, self.identity.member);
        own.is_some_and(|member| member.votes())
    }
}

impl Handle {
    /// Clears an alarm on this member's own authority.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn clear_alarm(&self, alarm: Alarm) -> Result<(), Error> {
        let (command, caller) = clear(alarm, &self.read_view());
        self.propose_for(caller, command, Default::default()).await.map(drop)
    }
}

impl<Io: LogIo> RaftStage<Io> {
    /// Proposes at most one change. Proposing it again before it is applied is harmless.
    pub(crate) fn update_alarms(&mut self, now_ms: u64) -> Option<Input> {
        self.driver.set_low_on_space(self.shared.space.is_low());
        // Only a leader decides, and only once it has applied the entries of earlier terms.
        if !self.driver.has_applied_earlier_terms() {
            self.non_voter_alarm = None;
            return None;
        }

        let view = self.shared.published.load_full();
        let alarms = self.alarms.in_view(&view);
        let is_raised = alarms.contains(&Alarm::DISKS_FULL);
        let (command, caller) = match (self.driver.quorum_has_space(now_ms), is_raised) {
            (Some(false), false) => (proposer::raise(Alarm::DISKS_FULL), None),
            (Some(true), true) => clear(Alarm::DISKS_FULL, &view),
            // `DISKS_FULL` is up to date, or the voters' space is unknown. Clear another alarm if one is obsolete.
            _ => clear(self.obsolete_alarm(&alarms, &view, now_ms)?, &view),
        };

        Some(Input::ProposeAsLeader(vec![self.alarm_entry(command, caller)]))
    }

    /// Proposes to clear a NOSPACE alarm for the quota, if space has returned.
    pub(crate) fn clear_quota_alarm(&mut self, now_ms: u64) -> Option<Input> {
        let quota_alarms = self.quota_alarms.as_mut()?;
        // Read before the view, which then holds every alarm from before the start.
        let has_caught_up = self.shared.readiness.get().replay == Replay::Done;
        let view = self.shared.published.load_full();
        let status = self.driver.raft_status();

        let may_clear = |member| {
            let is_own = member == self.shared.identity.member;
            status.leader.is_some() && (is_own || (status.leading && !self.driver.is_in_contact(member, now_ms)))
        };
        let active: Vec<_> = self
            .alarms
            .in_view(&view)
            .into_iter()
            .filter(|alarm| alarm.kind == alarm::Kind::NO_SPACE && members::get(&view.view, alarm.member).is_some())
            .map(|Alarm { member, .. }| ActiveAlarm { member, may_clear: may_clear(member) })
            .collect();
        let member = quota_alarms.poll(now_ms, &self.shared.quota, &active, has_caught_up)?;

        tracing::info!(target: "conclave", member = %format_args!("{:x}", member.0), "space has returned; disarming the NOSPACE alarm");
        let (command, caller) = clear(Alarm { kind: alarm::Kind::NO_SPACE, member }, &view);
        Some(Input::Propose(vec![Proposal::new(RequestToken::NONE, self.alarm_entry(command, caller))]))
    }

    fn alarm_entry(&self, command: Kind, caller: Option<Caller>) -> Bytes {
        let mut entry = self.shared.entry(self.driver.raft_status().term, Default::default(), command);
        entry.header.get_or_insert_default().caller = caller;
        entry.encode_to_vec().into()
    }

    /// Returns an alarm that must no longer stop the voters.
    fn obsolete_alarm(&mut self, alarms: &[Alarm], view: &ReadView, now_ms: u64) -> Option<Alarm> {
        if let Some(alarm) = alarms.iter().find(|alarm| members::is_removed(&view.view, alarm.member)) {
            return Some(*alarm);
        }

        // Time the first alarm that names a member without a vote. The timer restarts when that is another alarm.
        let earlier = self.non_voter_alarm.take();
        let names_non_voter =
            |alarm: &&Alarm| members::get(&view.view, alarm.member).is_some_and(|named| named.learner);
        let alarm = *alarms.iter().find(names_non_voter)?;
        let since_ms = match earlier {
            Some((seen, since_ms)) if seen == alarm => since_ms,
            _ => now_ms,
        };
        self.non_voter_alarm = Some((alarm, since_ms));
        (now_ms >= since_ms + NON_VOTER_ALARM_MS).then_some(alarm)
    }
}
