//! K9: the index that a member serves from never decreases, even across restarts. Otherwise a client could read an
//! overwritten value, or use a permission that this member had already revoked.

use std::collections::BTreeMap;

use conclave_storage::types::{LogIndex, MemberId};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Monotonic(BTreeMap<MemberId, LogIndex>);

impl Invariant for Monotonic {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        let Observation::Served(member, index) = *observation else { return Ok(()) };
        let before = self.0.insert(member, index).unwrap_or_default();
        must(index >= before, || format!("m{member} serves from index {index} after serving from {before}"))
    }
}
