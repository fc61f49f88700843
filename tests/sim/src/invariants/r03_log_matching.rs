//! R3: logs with an entry of the same index and term are identical up to it (Raft paper, figure 3). Checked by
//! induction: the entry has the same data and preceding term everywhere.

use std::collections::{BTreeMap, BTreeSet};

use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::{LogIndex, MemberId, Term};

use super::{CheckResult, CommittedHistory, Invariant, Observation, logs::Logs, must};
use crate::observation::{Slot, Started};

#[derive(Default)]
pub(super) struct LogMatching {
    known: BTreeMap<(LogIndex, Term), Known>,
    logs: Logs,
}

struct Known {
    digest: u32,
    /// The preceding entry's term.
    before: Term,
    /// The members whose logs have the entry. Unsynced entries are lost in a crash: a sole voter leads before its vote
    /// is synced, and may lead the same term again.
    holders: BTreeSet<MemberId>,
}

impl LogMatching {
    /// Forgets the entries that a restarted member lost.
    fn forget(&mut self, started: &Started) {
        let has = |index: LogIndex, term| {
            let position =
                index.0.checked_sub(started.base.0.0 + 1).and_then(|position| usize::try_from(position).ok());
            position.and_then(|position| started.log.get(position)).is_some_and(|slot| slot.term == term)
        };
        self.known.retain(|(index, term), known| {
            if *index > started.base.0 && !has(*index, *term) {
                known.holders.remove(&started.member);
            }
            !known.holders.is_empty()
        });
    }

    fn check(&mut self, member: MemberId, before: Option<Term>, slots: &[Slot]) -> CheckResult {
        let mut before = before;
        for slot in slots {
            if let Some(prev) = before {
                let new = || Known { digest: slot.digest, before: prev, holders: BTreeSet::new() };
                let known = self.known.entry((slot.index, slot.term)).or_insert_with(new);
                must((known.digest, known.before) == (slot.digest, prev), || {
                    format!("entry {} of term {} differs on m{member}", slot.index, slot.term)
                })?;
                known.holders.insert(member);
            }
            before = Some(slot.term);
        }
        Ok(())
    }
}

impl Invariant for LogMatching {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Started(started) => {
                self.forget(started);
                self.check(started.member, Some(started.base.1), &started.log)?;
            }
            Observation::Logged(member, slots) => {
                let Some(first) = slots.first() else { return Ok(()) };
                let log = self.logs.of(*member);
                must(first.index <= log.last().next() && first.index > log.base.0, || {
                    format!("m{member} logs entry {} into a log from {} to {}", first.index, log.base.0, log.last())
                })?;
                self.check(*member, log.term(LogIndex(first.index.0 - 1)), slots)?;
            }
            // Entries must directly follow the message's index. This guards against a known raft-rs bug.
            Observation::Sent(message) if message.kind == MessageKind::Append => {
                let follow = (message.index.0 + 1..).zip(&message.entries).all(|(due, entry)| entry.index.0 == due);
                must(follow, || format!("m{} appends non-consecutive entries after {}", message.from, message.index))?;
            }
            _ => {}
        }
        self.logs.follow(observation);
        Ok(())
    }
}
