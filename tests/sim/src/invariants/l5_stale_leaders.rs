//! L5: a leader's clock-based decisions (lease expiries and checkpoints) have no effect in another term.

use conclave_state::state::Reply;
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct StaleLeaders;

impl Invariant for StaleLeaders {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        let Some(known) = committed.at(decided.slot.index) else { return Ok(()) };
        let Some(entry) = &known.entry else { return Ok(()) };
        let proposed = entry.header.as_ref().map_or(0, |header| header.proposer_term);
        let by_clock = matches!(known.command(), Some(Kind::LeaseExpire(_)));
        if !by_clock || proposed == decided.slot.term.0 {
            return Ok(());
        }
        must(decided.reply == Ok(Reply::Done) && decided.changes.is_empty(), || {
            let (index, term) = (decided.slot.index, decided.slot.term);
            format!("entry {index} of term {term} applies a lease expiry proposed in term {proposed}")
        })
    }
}
