//! L2: ending leases deletes exactly their attached keys, in one revision.

use std::collections::BTreeSet;

use conclave_state::mvcc::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct AtomicLeases;

impl Invariant for AtomicLeases {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        if decided.ended().is_empty() {
            return Ok(());
        }
        let attached: BTreeSet<_> = committed.at(decided.slot.index).expect("just decided").attached.iter().collect();
        let deleted: BTreeSet<_> = decided.changes.iter().map(|change| &change.kv.key).collect();
        let whole = attached == deleted && decided.changes.iter().all(|change| change.kind == Kind::Delete);
        must(whole, || {
            format!("the leases of entry {} had {attached:?}, but {deleted:?} were deleted", decided.slot.index)
        })
    }
}
