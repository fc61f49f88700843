//! K2: everything acknowledged is still present once the cluster settles, despite any power loss.

use bytes::Bytes;
use conclave_state::mvcc::KeyRange;
use conclave_storage::types::{LogIndex, Revision};

use super::{Invariant, Seen, Truth, Verdict, must};
use crate::observation::Answer;

#[derive(Default)]
pub(super) struct Durable {
    index: LogIndex,
    revision: Revision,
}

impl Invariant for Durable {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        match seen {
            Seen::Answered(_, Answer::Write { index, revision, .. }) => {
                self.index = self.index.max(*index);
                self.revision = self.revision.max(*revision);
                Ok(())
            }
            Seen::Answered(_, Answer::Read { revision, .. }) => {
                self.revision = self.revision.max(*revision);
                Ok(())
            }
            Seen::Settled(found) => {
                let (member, at) = (found.member, found.position.revision);
                must(found.applied >= self.index && at >= self.revision, || {
                    format!(
                        "m{member} settled at entry {} and revision {at}, but {} and {} were acknowledged",
                        found.applied, self.index, self.revision
                    )
                })?;
                let everything = KeyRange::From(Bytes::from_static(b"\0"));
                must(found.kvs == truth.read(&everything, at), || format!("m{member} settled with the wrong keys"))
            }
            _ => Ok(()),
        }
    }
}
