//! K5: every reply matches the model, as do the version, revisions, lease, value and previous key-value of every
//! change.

use super::{Invariant, Seen, Truth, Verdict, must};

#[derive(Default)]
pub(super) struct Fields;

impl Invariant for Fields {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        let Seen::Decided(decided) = seen else { return Ok(()) };
        let index = decided.slot.index;
        let expected = &truth.at(index).expect("it was just decided").expected;
        must(decided.changes == expected.changes, || {
            format!("entry {index} changed {:?}, not {:?}", decided.changes, expected.changes)
        })?;
        must(decided.reply == expected.reply, || {
            format!("entry {index} returned {:?}, expected {:?}", decided.reply, expected.reply)
        })
    }
}
