//! K1: strict serializability, checked by revision. Each response matches the model at its revision. That revision is
//! at least the highest one returned before the request began, and higher if the request created it. Serializable reads
//! may be stale, but must match their revision.

use std::collections::BTreeMap;

use conclave_storage::types::Revision;

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::{Answer, Call, Op};

#[derive(Default)]
pub(super) struct Serializable {
    /// Pending requests, with the highest revision returned before each began.
    open: BTreeMap<Op, (Call, Revision)>,
    answered: Revision,
}

impl Serializable {
    fn answered(&mut self, op: Op, answer: &Answer, truth: &Truth) -> Verdict {
        let Some((call, floor)) = self.open.remove(&op) else {
            return Err(format!("op {op} got an unrequested or duplicate response"));
        };
        match (answer, &call) {
            (Answer::Write { index, reply, revision }, Call::Write { .. }) => {
                let Some(decided) = truth.at(*index) else {
                    return Err(format!("op {op} returned entry {index}, which no member applied"));
                };
                let expected = &decided.expected;
                must(*reply == expected.reply && *revision == expected.revision, || {
                    format!("op {op}, entry {index}, returned {reply:?} at {revision}, expected {expected:?}")
                })?;
                let late = if expected.made { *revision > floor } else { *revision >= floor };
                must(late, || format!("op {op} took effect at {revision}, but {floor} was returned before it began"))?;
                self.answered = self.answered.max(*revision);
                Ok(())
            }
            (Answer::Read { revision, kvs }, Call::Read { range, linearizable }) => {
                must(*kvs == truth.read(range, *revision), || {
                    format!("op {op} read {range:?} at {revision} and found {kvs:?}")
                })?;
                must(!linearizable || *revision >= floor, || {
                    format!("op {op} read at {revision}, but {floor} was returned before it began")
                })?;
                if *linearizable {
                    self.answered = self.answered.max(*revision);
                }
                Ok(())
            }
            _ => Err(format!("op {op} got the unexpected response {answer:?}")),
        }
    }
}

impl Invariant for Serializable {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        match seen {
            Seen::Called(_, Call::Members) | Seen::Answered(_, Answer::Members { .. }) => Ok(()),
            Seen::Called(op, call) => {
                self.open.insert(*op, (call.clone(), self.answered));
                Ok(())
            }
            Seen::Lost(op) | Seen::Refused(op) => {
                self.open.remove(op);
                Ok(())
            }
            Seen::Answered(op, answer) => self.answered(*op, answer, truth),
            _ => Ok(()),
        }
    }
}
