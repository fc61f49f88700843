//! S1: a snapshot holds the complete state as of its index: keys, leases, members, voters, agreed versions and alarms.
//! The same holds for the store at start-up.

use conclave_storage::types::{LogIndex, MemberId};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Snapshots {
    /// A snapshot that was just installed. Its contents are observed next.
    installed: Option<(MemberId, LogIndex)>,
}

impl Invariant for Snapshots {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Installed(member, index) => self.installed = Some((*member, *index)),
            Observation::Restored(found) => {
                let (member, applied) = (found.member, found.applied);
                if let Some(installed) = self.installed.take() {
                    must(installed == (member, applied), || {
                        format!("m{member} unexpectedly holds the state of entry {applied}")
                    })?;
                }
                let Some(decided) = committed.at(applied) else { return Ok(()) };
                let table = &decided.table;
                let members = found.members == table.list() && found.removed == table.removed;
                must(members, || format!("m{member} has the wrong members for entry {applied}"))?;
                must(found.config == table.config, || {
                    format!("m{member} is at {applied} with {:?}, expected {:?}", found.config, table.config)
                })?;
                must(found.agreed == table.agreed && found.alarms == decided.alarms, || {
                    format!("m{member} is at {applied} with the wrong versions or alarms: {:?}", found.alarms)
                })?;
            }
            _ => {}
        }
        Ok(())
    }
}
