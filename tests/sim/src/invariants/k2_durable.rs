//! K2: everything acknowledged is still present once the cluster settles, despite any power loss.

use bytes::Bytes;
use conclave_state::mvcc::KeyRange;
use conclave_storage::types::{LogIndex, Revision};

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};
use crate::observation::ClientResponse;

#[derive(Default)]
pub(super) struct Durable {
    index: LogIndex,
    revision: Revision,
}

impl Invariant for Durable {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Responded(_, ClientResponse::Write { index, revision, .. }) => {
                self.index = self.index.max(*index);
                self.revision = self.revision.max(*revision);
                Ok(())
            }
            Observation::Responded(_, ClientResponse::Read { revision, .. }) => {
                self.revision = self.revision.max(*revision);
                Ok(())
            }
            Observation::Settled(found) => {
                let (member, at) = (found.member, found.position.revision);
                must(found.applied >= self.index && at >= self.revision, || {
                    format!(
                        "m{member} settled at entry {} and revision {at}, but {} and {} were acknowledged",
                        found.applied, self.index, self.revision
                    )
                })?;
                let all_keys = KeyRange::From(Bytes::from_static(b"\0"));
                must(found.kvs == committed.read(&all_keys, at), || format!("m{member} settled with the wrong keys"))
            }
            _ => Ok(()),
        }
    }
}
