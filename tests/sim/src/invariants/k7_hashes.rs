//! K7: members with the same revision and compacted revision have the same hash.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Hashes(BTreeMap<(Revision, Revision), u32>);

impl Invariant for Hashes {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Hashed { member, revision, compacted, hash } = observation else { return Ok(()) };
        let known = *self.0.entry((*revision, *compacted)).or_insert(*hash);
        must(known == *hash, || format!("m{member} has a different hash at {revision}, compacted at {compacted}"))
    }
}
