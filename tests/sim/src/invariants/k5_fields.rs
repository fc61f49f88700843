//! K5: every reply matches the model, as do the version, revisions, lease, value and previous key-value of every
//! change.

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Fields;

impl Invariant for Fields {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        let index = decided.slot.index;
        let expected = &committed.at(index).expect("it was just decided").expected;
        must(decided.changes == expected.changes, || {
            format!("entry {index} changed {:?}, not {:?}", decided.changes, expected.changes)
        })?;
        must(decided.reply == expected.reply, || {
            format!("entry {index} returned {:?}, expected {:?}", decided.reply, expected.reply)
        })
    }
}
