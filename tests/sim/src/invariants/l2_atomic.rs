//! L2: ending leases deletes exactly their attached keys, in one revision.

use std::collections::BTreeSet;

use conclave_state::mvcc::Kind;

use super::{Invariant, Seen, Truth, Verdict, must};

#[derive(Default)]
pub(super) struct Whole;

impl Invariant for Whole {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        let Seen::Decided(decided) = seen else { return Ok(()) };
        if decided.ended().is_empty() {
            return Ok(());
        }
        let attached: BTreeSet<_> = truth.at(decided.slot.index).expect("just decided").attached.iter().collect();
        let deleted: BTreeSet<_> = decided.changes.iter().map(|change| &change.kv.key).collect();
        let whole = attached == deleted && decided.changes.iter().all(|change| change.kind == Kind::Delete);
        must(whole, || {
            format!("the leases of entry {} had {attached:?}, but {deleted:?} were deleted", decided.slot.index)
        })
    }
}
