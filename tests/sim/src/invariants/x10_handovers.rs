//! X10: a handover stops nobody in vain.
//!
//! Only a holder that a caller has named steps down. A call asks that holder only if, at some revision during the call,
//! the successor was next in the queue. By X5, the successor then follows unless it leaves.

use std::collections::BTreeSet;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::holders;

#[derive(Default)]
pub(super) struct Handovers {
    named_holders: BTreeSet<Revision>,
}

impl Invariant for Handovers {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::HolderNamed(token) => {
                self.named_holders.insert(*token);
                Ok(())
            }
            Observation::SteppedDown(token) => must(self.named_holders.contains(token), || {
                format!("token {token} steps down, but no handover has named it as the holder")
            }),
            Observation::HolderAsked { holder, successor, called } => {
                let was_next = |revision| {
                    let queue = committed.read(&holders::queue_range(), Revision(revision));
                    let tokens: BTreeSet<_> = queue.iter().map(|kv| Revision(kv.create_revision)).collect();
                    tokens.iter().take(2).eq([holder, successor])
                };
                must((called.0..=committed.position().revision.0).any(was_next), || {
                    format!("a handover from token {holder} asked a holder while token {successor} was not next")
                })
            }
            _ => Ok(()),
        }
    }
}
