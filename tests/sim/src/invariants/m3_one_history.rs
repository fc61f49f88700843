//! M3: two histories never serve under one cluster ID.
//!
//! A second history needs a member that has forgotten the first: one whose disk was wiped, or restored again. So only
//! one data directory may ever run Raft under each member ID.
//!
//! The product cannot promise this if such members form a majority that no other member reaches
//! (`docs/internals/peer-protocol.md`). The simulator creates no such majority, and stops a sole initial member that no
//! former peer has called.

use std::collections::BTreeMap;

use conclave_storage::types::MemberId;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct OneHistory {
    incarnations: BTreeMap<MemberId, u64>,
}

impl Invariant for OneHistory {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Started(started) = observation else { return Ok(()) };
        let known = *self.incarnations.entry(started.member).or_insert(started.incarnation);
        must(known == started.incarnation, || format!("a second data directory runs as m{}", started.member))
    }
}
