//! R11: a member that lost synced log data neither votes nor acknowledges until it recovers, because it may have lost
//! acknowledged entries.

use std::collections::BTreeSet;

use conclave_replica::raft::message::MessageKind;
use conclave_storage::types::MemberId;

use super::{Invariant, Seen, Truth, Verdict, must};

#[derive(Default)]
pub(super) struct RottenIsSilent(BTreeSet<MemberId>);

impl Invariant for RottenIsSilent {
    fn see(&mut self, seen: &Seen, _: &Truth) -> Verdict {
        match seen {
            Seen::Damaged(member) => drop(self.0.insert(*member)),
            Seen::Recovered(member) => drop(self.0.remove(member)),
            Seen::Sent(message) if !message.reject && self.0.contains(&message.from) => {
                let promises = matches!(
                    message.kind,
                    MessageKind::AppendResponse | MessageKind::RequestVote | MessageKind::RequestVoteResponse
                );
                must(!promises, || format!("m{} has a corrupt log but sends {:?}", message.from, message.kind))?;
            }
            _ => {}
        }
        Ok(())
    }
}
