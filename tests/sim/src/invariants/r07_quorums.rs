//! R7: quorums of consecutive configurations overlap, and one change is in flight at a time (Raft dissertation, 4.1 and
//! 4.3). The stored configuration matches the changes. A leader proposes a change only after the previous one and an
//! entry of its own term are committed.

use std::collections::{BTreeMap, BTreeSet};

use conclave_replica::raft::core::RaftStatus;
use conclave_storage::types::{LogIndex, MemberId, Term};

use super::{CheckResult, CommittedHistory, Invariant, Observation, logs::Logs, must};
use crate::observation::Slot;

#[derive(Default)]
pub(super) struct Quorums {
    logs: Logs,
    raft_status: BTreeMap<MemberId, RaftStatus>,
    /// Changes that appeared in any log.
    changes: BTreeSet<(LogIndex, Term)>,
    /// Changes whose leader must still report an own-term commit, within the same step.
    unproven: BTreeMap<MemberId, Slot>,
}

impl Quorums {
    /// Checks a change on its first appearance in any log.
    fn check_new_change(&mut self, member: MemberId, slot: Slot, committed: &CommittedHistory) -> CheckResult {
        let log = self.logs.of(member);
        let earlier = log.slots.iter().rev().find(|other| other.change && other.index < slot.index);
        must(earlier.is_none_or(|earlier| earlier.index <= committed.applied()), || {
            let before = earlier.map_or(LogIndex(0), |earlier| earlier.index);
            format!("m{member} makes a change at {} while that at {before} is under way", slot.index)
        })?;
        let status = self.raft_status.get(&member).copied().unwrap_or_default();
        if !(status.leading && status.term == slot.term && status.term_committed) {
            self.unproven.insert(member, slot);
        }
        Ok(())
    }
}

impl Invariant for Quorums {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        self.logs.follow(observation);
        match observation {
            Observation::Started(started) => {
                self.raft_status.remove(&started.member);
                self.unproven.remove(&started.member);
            }
            Observation::Logged(member, slots) => {
                for slot in slots.iter().filter(|slot| slot.change) {
                    if self.changes.insert((slot.index, slot.term)) {
                        self.check_new_change(*member, *slot, committed)?;
                    }
                }
            }
            Observation::RaftStatus(member, status) => {
                self.raft_status.insert(*member, *status);
                if status.leading && status.term_committed {
                    self.unproven.remove(member);
                }
            }
            Observation::Sent(message) => {
                if let Some(slot) = self.unproven.get(&message.from) {
                    return Err(format!(
                        "m{} makes a change at {} before it knows that an entry of term {} is committed",
                        message.from, slot.index, slot.term
                    ));
                }
            }
            Observation::Decided(decided) => {
                let index = decided.slot.index;
                let (now, before) = committed.configs(index);
                must(now.intersects(before), || {
                    format!("entry {index}: quorums of {before:?} and {now:?} do not overlap")
                })?;
                must(decided.config.is_some() == decided.slot.change, || {
                    format!("entry {index} has the wrong Raft entry type")
                })?;
                must(decided.config.as_ref().is_none_or(|config| config == now), || {
                    format!("entry {index} makes {now:?}, and {:?} is stored", decided.config)
                })?;
            }
            _ => {}
        }
        Ok(())
    }
}
