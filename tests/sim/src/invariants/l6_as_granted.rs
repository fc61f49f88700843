//! L6: a reported remaining TTL never exceeds the granted TTL.

use std::collections::BTreeMap;

use conclave_state::state::Reply;
use conclave_storage::types::LeaseId;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct AsGranted(BTreeMap<LeaseId, i64>);

impl Invariant for AsGranted {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Decided(decided) => {
                if let Ok(Reply::LeaseGrant(grant)) = &decided.reply {
                    // IDs are reused, and a response about the previous grant may still be in flight.
                    let max = self.0.entry(LeaseId(grant.id)).or_default();
                    *max = (*max).max(grant.ttl * 1_000);
                }
                Ok(())
            }
            Observation::Renewed(renewed) => {
                let max = self.0.get(&renewed.lease).copied().unwrap_or_default();
                must(renewed.ttl_ms <= max, || {
                    format!("lease {} reports {} ms, above its TTL of {max}", renewed.lease, renewed.ttl_ms)
                })
            }
            _ => Ok(()),
        }
    }
}
