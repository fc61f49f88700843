//! Reconstructs each member's Raft log from the entries sent to its disk.

use std::collections::BTreeMap;

use conclave_storage::types::{LogIndex, MemberId, Term};

use crate::observation::{Observation, Slot};

/// One member's log. `base` precedes its first entry.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(super) base: (LogIndex, Term),
    pub(super) slots: Vec<Slot>,
}

impl View {
    pub(super) fn last(&self) -> LogIndex {
        self.slots.last().map_or(self.base.0, |slot| slot.index)
    }

    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.0 { Some(self.base.1) } else { self.at(index).map(|slot| slot.term) }
    }

    pub(super) fn at(&self, index: LogIndex) -> Option<&Slot> {
        let slot = index.0.checked_sub(self.base.0.0 + 1)?;
        self.slots.get(usize::try_from(slot).ok()?)
    }

    fn take(&mut self, slots: &[Slot]) {
        let Some(first) = slots.first() else { return };
        let keep = first.index.0.saturating_sub(self.base.0.0 + 1);
        self.slots.truncate(usize::try_from(keep).expect("a log in memory"));
        self.slots.extend_from_slice(slots);
    }
}

#[derive(Debug, Default)]
pub(super) struct Logs(BTreeMap<MemberId, View>);

impl Logs {
    /// Updates the logs. Call after any check that needs their previous state.
    pub(super) fn follow(&mut self, observation: &Observation) {
        match observation {
            Observation::Started(started) => {
                self.0.insert(started.member, View { base: started.base, slots: started.log.clone() });
            }
            Observation::LogBegins(member, base) => {
                self.0.insert(*member, View { base: *base, slots: Vec::new() });
            }
            Observation::Logged(member, slots) => self.0.entry(*member).or_default().take(slots),
            _ => {}
        }
    }

    pub(super) fn of(&self, member: MemberId) -> &View {
        static EMPTY: View = View { base: (LogIndex(0), Term(0)), slots: Vec::new() };
        self.0.get(&member).unwrap_or(&EMPTY)
    }

    pub(super) fn view(&self, member: MemberId) -> Option<&View> {
        self.0.get(&member)
    }
}
