//! A3: a member that has learned of authentication never admits an outsider on its peer port, even after a restart or
//! the loss of its store.

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Outsiders;

impl Invariant for Outsiders {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::OutsiderAdmitted { member, informed } = observation else { return Ok(()) };
        must(!committed.is_guarded(*informed), || {
            format!("m{member} admits an outsider, although it knows that authentication is on at entry {informed}")
        })
    }
}
