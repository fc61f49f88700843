//! L6: a reported remaining TTL never exceeds the granted TTL.

use std::collections::BTreeMap;

use conclave_state::state::Reply;
use conclave_storage::types::LeaseId;

use super::{Invariant, Seen, Truth, Verdict, must};

#[derive(Default)]
pub(super) struct AsGranted(BTreeMap<LeaseId, i64>);

impl Invariant for AsGranted {
    fn see(&mut self, seen: &Seen, _: &Truth) -> Verdict {
        match seen {
            Seen::Decided(decided) => {
                if let Ok(Reply::LeaseGrant(grant)) = &decided.reply {
                    // IDs are reused, and a response about the previous grant may still be in flight.
                    let most = self.0.entry(LeaseId(grant.id)).or_default();
                    *most = (*most).max(grant.ttl * 1_000);
                }
                Ok(())
            }
            Seen::Renewed(renewed) => {
                let most = self.0.get(&renewed.lease).copied().unwrap_or_default();
                must(renewed.ttl_ms <= most, || {
                    format!("lease {} reports {} ms, above its TTL of {most}", renewed.lease, renewed.ttl_ms)
                })
            }
            _ => Ok(()),
        }
    }
}
