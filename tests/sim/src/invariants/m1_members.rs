//! M1: member lists are correct and linearizable, a removed ID never returns, and each ID is only ever used by one data
//! directory.

use std::collections::{BTreeMap, BTreeSet};

use conclave_storage::types::{LogIndex, MemberId};

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Answer, Call, Op};

#[derive(Default)]
pub(super) struct Members {
    /// The highest index in any response.
    told: LogIndex,
    /// The value of `told` when each pending request began.
    open: BTreeMap<Op, LogIndex>,
    removed: BTreeSet<MemberId>,
    folders: BTreeMap<MemberId, u64>,
}

impl Invariant for Members {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        match seen {
            Seen::Called(op, Call::Members) => drop(self.open.insert(*op, self.told)),
            Seen::Lost(op) | Seen::Refused(op) => drop(self.open.remove(op)),
            Seen::Answered(op, Answer::Members { applied, members }) => {
                let Some(floor) = self.open.remove(op) else {
                    return Err(format!("op {op} got an unrequested member list"));
                };
                must(*applied >= floor, || format!("op {op} saw entry {applied} after {floor} had been returned"))?;
                let known = truth.at(*applied).map(|known| known.table.list());
                must(known.is_none_or(|known| known == *members), || {
                    format!("op {op} got the wrong members for entry {applied}: {members:?}")
                })?;
                self.told = self.told.max(*applied);
            }
            Seen::Answered(_, Answer::Write { index, .. }) => self.told = self.told.max(*index),
            Seen::Decided(decided) if decided.slot.change => {
                let table = truth.table();
                let back = self.removed.iter().find(|id| table.members.contains_key(id) || !table.removed.contains(id));
                must(back.is_none(), || format!("entry {} reuses a removed ID", decided.slot.index))?;
                self.removed.clone_from(&table.removed);
            }
            Seen::Started(started) => {
                let (member, incarnation) = (started.member, started.incarnation);
                let known = *self.folders.entry(member).or_insert(incarnation);
                must(known == incarnation, || format!("a second data directory runs as m{member}"))?;
            }
            _ => {}
        }
        Ok(())
    }
}
