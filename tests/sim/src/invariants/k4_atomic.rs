//! K4: a transaction applies atomically, in one revision. Its comparisons see the prior state, and its reads see its
//! own writes.

use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Atomic;

impl Invariant for Atomic {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        let index = decided.slot.index;
        let one = |(slot, change): (usize, &conclave_state::mvcc::Change)| {
            change.kv.mod_revision == decided.revision.0 && change.sub.0 as usize == slot
        };
        must(decided.changes.iter().enumerate().all(one), || {
            format!("entry {index} made changes of other revisions than {}, or not in order", decided.revision)
        })?;
        let known = committed.at(index).expect("it was just decided");
        let command = known.entry.as_ref().and_then(|entry| entry.command.as_ref()?.kind.as_ref());
        if !matches!(command, Some(Kind::Txn(_) | Kind::EssentialTxn(_))) {
            return Ok(());
        }
        must(decided.reply == known.expected.reply, || {
            format!(
                "the transaction of entry {index} returned {:?}, expected {:?}",
                decided.reply, known.expected.reply
            )
        })
    }
}
