//! R13: a member does not campaign while a membership change that it knows to be committed is unapplied. It would count
//! votes by an old configuration.

use std::collections::BTreeMap;

use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::{LogIndex, MemberId};

use super::{Invariant, Seen, Truth, Verdict, logs::Logs, must};

#[derive(Default)]
pub(super) struct CurrentMembership {
    logs: Logs,
    applied: BTreeMap<MemberId, LogIndex>,
}

impl Invariant for CurrentMembership {
    fn see(&mut self, seen: &Seen, _: &Truth) -> Verdict {
        self.logs.follow(seen);
        match seen {
            Seen::Started(started) => drop(self.applied.insert(started.member, started.applied)),
            Seen::Applied(member, slot, _) => drop(self.applied.insert(*member, slot.index)),
            // A vote request carries the commit index at the start of its campaign.
            Seen::Sent(message) if matches!(message.kind, MessageKind::RequestPreVote | MessageKind::RequestVote) => {
                let (member, log) = (message.from, self.logs.of(message.from));
                let applied = self.applied.get(&member).copied().unwrap_or_default();
                for slot in (applied.0 + 1..=message.commit.0).filter_map(|index| log.at(LogIndex(index))) {
                    must(!slot.change, || format!("m{member} campaigns before applying the change at {}", slot.index))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
