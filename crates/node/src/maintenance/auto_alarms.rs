//! Alarms that need no administrator. The leader keeps [`Alarm::DISKS_FULL`] up to date, and clears the alarms of
//! members that were removed.

use conclave_replica::{housekeeping::proposer, raft::driver::Input};
use conclave_state::{
    alarm::{self, Alarm},
    auth,
    error::Error,
    mvcc::ReadView,
};
use conclave_storage::fs::LogIo;
use conclave_wire::conclave::raft::v1::{self as entry, Caller, command::Kind};
use prost::Message as _;

use crate::{handle::Handle, stages::raft::RaftThread};

/// The command that clears an alarm, and its caller. Only root may clear alarms while authentication is enabled.
fn clear(alarm: Alarm, view: &ReadView) -> (Kind, Option<Caller>) {
    let root = || Caller { user: "root".into(), auth_revision: auth::status(&view.view).revision };
    (Kind::Alarm(entry::Alarm { r#type: alarm.kind.0, member: alarm.member.0, raised: false }), view.guarded.then(root))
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

impl<Io: LogIo> RaftThread<Io> {
    /// Proposes at most one change. Proposing it again before it is applied is harmless.
    pub(crate) fn update_alarms(&mut self, now_ms: u64) -> Option<Input> {
        self.driver.set_low_on_space(self.shared.space.is_low());
        if !self.driver.has_applied_earlier_terms() {
            return None;
        }
        let (view, member_list) = (self.shared.published.load_full(), self.transport.member_list());
        let alarms = alarm::all(&view.view);
        let (command, caller) = match (self.driver.quorum_has_space(now_ms), alarms.contains(&Alarm::DISKS_FULL)) {
            (Some(false), false) => (proposer::raise(Alarm::DISKS_FULL), None),
            (Some(true), true) => clear(Alarm::DISKS_FULL, &view),
            _ => clear(alarms.into_iter().find(|alarm| member_list.borrow().removed.contains(&alarm.member))?, &view),
        };
        let mut entry = self.shared.entry(self.driver.raft_status().term, Default::default(), command);
        entry.header.get_or_insert_default().caller = caller;
        Some(Input::ProposeAsLeader(vec![entry.encode_to_vec().into()]))
    }
}
