//! X9: a session does not expire while its client relies on a promise. X2 follows from this, but sees an early expiry
//! only if the session holds the lock and another client waits for it.

use std::collections::BTreeMap;

use conclave_state::state::Reply;
use conclave_storage::types::LeaseId;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct PromisesKept {
    /// The end of each session's last promise.
    promised_ms: BTreeMap<LeaseId, u64>,
    /// A promise can reach its client after the expiry.
    expired_ms: BTreeMap<LeaseId, u64>,
}

impl PromisesKept {
    fn check(&self, session: LeaseId) -> CheckResult {
        let Some((promised_ms, expired_ms)) = self.promised_ms.get(&session).zip(self.expired_ms.get(&session)) else {
            return Ok(());
        };
        must(promised_ms <= expired_ms, || {
            format!("session {:x} expires at {expired_ms} ms, but was promised until {promised_ms} ms", session.0)
        })
    }
}

impl Invariant for PromisesKept {
    fn observe(&mut self, observation: &Observation, _: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Promised { session, until_ms } => {
                let promised_ms = self.promised_ms.entry(*session).or_default();
                *promised_ms = (*promised_ms).max(*until_ms);
                self.check(*session)
            }
            Observation::Decided(decided) => {
                // Sessions exist only while every clock shows the true time.
                let (Ok(Reply::Expired(leases)), Some((_, now_ms))) = (&decided.reply, decided.clocks.first()) else {
                    return Ok(());
                };
                self.expired_ms.extend(leases.iter().map(|lease| (*lease, *now_ms)));
                leases.iter().try_for_each(|lease| self.check(*lease))
            }
            _ => Ok(()),
        }
    }
}
