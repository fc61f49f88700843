//! R10: a store contains exactly the effects of the entries up to its persisted applied index.

use bytes::Bytes;
use conclave_state::mvcc::KeyRange;
use conclave_storage::types::LogIndex;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct AppliedIsTrue;

impl Invariant for AppliedIsTrue {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Restored(found) = observation else { return Ok(()) };
        let (member, applied) = (found.member, found.applied);
        if applied == LogIndex(0) {
            return Ok(());
        }
        let Some(decided) = committed.at(applied) else {
            return Err(format!("m{member} reports applied index {applied}, which was never committed"));
        };
        must(found.position == decided.position, || {
            format!("m{member} applied {applied} and is at {:?}, expected {:?}", found.position, decided.position)
        })?;
        let all_keys = KeyRange::From(Bytes::from_static(b"\0"));
        must(found.kvs == committed.read(&all_keys, decided.position.revision), || {
            format!("m{member} has the wrong keys for applied index {applied}")
        })?;
        must(found.leases == decided.leases, || format!("m{member} has the wrong leases for applied index {applied}"))
    }
}
